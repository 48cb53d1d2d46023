"""Builds the commands of steps, hooks and debug shells, with their variables and secrets.

A hook is an extra command that runs as part of a step, and writes to the step's log. Hooks and debug shells run their
own script in the step's environment.
"""

from __future__ import annotations

from pistage.agent.attempt import checkout, env_vars, pipefail
from pistage.agent.attempt.builds import PreparedBuild, prepare_build
from pistage.agent.attempt.caches import cache_variables
from pistage.agent.attempt.compat import is_wrapped, script_of
from pistage.agent.attempt.env_files import ExportedVariables
from pistage.agent.attempt.holds import AttemptHolds
from pistage.agent.attempt.received_files import has_opened_artifacts
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.attempt.shares import share_variables
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.attempt.step_progress import StepProgress
from pistage.agent.attempt.tools import tools_note, tools_paths
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.runtimes.common.private_engine import with_client
from pistage.agent.runtimes.common.step_users import StepUsers
from pistage.agent.tools.activation import with_tools
from pistage.core.nested_secrets import with_inner_secrets
from pistage.core.plans.plan import Step
from pistage.value import replace
from pistage.wire import now_ms

_NO_STEP = ""


class StepCommands:
    """Describes to the runtime what to start for a step.

    - `entry` is the attempt's record on the agent's disk. `entry.assign` is the assignment, with the task's plan.
    - `progress` knows which steps have failed, and which were `resumed` after a restart of the agent.
    - `holds` knows which steps have been paused for debugging.
    - `variables` has the variables that earlier steps exported through $PISTAGE_ENV.
    - `defaults` has the agent's default variables, such as proxy settings.
    """

    def __init__(
        self,
        entry: JournalEntry,
        progress: StepProgress,
        holds: AttemptHolds,
        *,
        variables: ExportedVariables,
        secrets: AttemptSecrets,
        defaults: AttemptDefaults,
        agent_name: str,
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._progress = progress
        self._holds = holds
        self._variables = variables
        self._secrets = secrets
        self._defaults = defaults
        self._agent_name = agent_name

    async def prepare_build(self, step: Step, masks: Masks) -> PreparedBuild:
        """Resolve the options of a `build` step, and fetch its registry logins."""
        env = self.values_of(step)
        defaults = self._defaults.under(own={}, files={})
        # Files are made world-writable for steps that run as other users. That mode must not end up in the image.
        has_other_users = checkout.users_in(self._entry) is StepUsers.OTHERS
        is_world_writable = has_other_users or has_opened_artifacts(self._entry)
        return await prepare_build(
            self._assign, step, env, defaults, fetch_login=self._secrets.login, masks=masks, is_open=is_world_writable
        )

    def values_of(self, step: Step) -> dict[str, str]:
        """Return the variables and secrets that the options of a `build` or `publish` step can name with `from_env`."""
        return self._environment_of(step) | self._secrets.files(step)

    def command_of(
        self, step: Step, key: str, build: PreparedBuild | None = None, *, script: str | None = None
    ) -> StepCommand:
        """Return the step's own command, or one that runs `script` in the step's environment.

        `key` identifies the command within the attempt. It is the step's id for the first try, and has a suffix for
        other commands, such as `-retry1`. A `build` step needs `build`, the result of `prepare_build`.
        """
        if step.build is not None:
            # `script` is ignored. A build's container can reach the task's private Docker engine, so it runs nothing
            # but the build.
            assert build is not None, "a build is prepared before its first command"
            return self._build_command(step, key, build)
        command = self._plain_command(step, key, script)
        command = self._with_tools(step, command, is_first_try=key == step.id)
        return with_client(self._assign.task, command)  # with `docker: true`, adds the Docker client and engine address

    def _build_command(self, step: Step, key: str, build: PreparedBuild) -> StepCommand:
        command = build.command(key, has_secrets=self._has_secrets(step), image_owner=self._assign.image_owner)
        return replace(command, is_resumed=step.id in self._progress.resumed, variables_of=self._exporting_step(step))

    def _plain_command(self, step: Step, key: str, other_script: str | None) -> StepCommand:
        """Return a command in the step's environment, which runs `other_script`, or else what the step itself runs."""
        has_secrets = self._has_secrets(step)
        env = self._environment_of(step)
        secret_files = self._secrets.files(step)
        is_own_command = other_script is None
        # A step with the key `shell` or `compat` is "wrapped": its script is first written to a temporary file. If the
        # step has secrets, that file is kept in memory. This requires `reuses_script_file`, which leaves the runtime's
        # own script file open for the wrapper.
        is_in_memory = has_secrets and is_own_command and is_wrapped(step)
        script = script_of(step, is_in_memory=is_in_memory) if is_own_command else other_script
        needs_prelude = step.has_pipefail and not (is_own_command and is_wrapped(step))
        return StepCommand(
            key=key,
            script=script,
            prelude=pipefail.prelude_of(script or "") if needs_prelude else "",
            reuses_script_file=is_in_memory,
            program=step.program if is_own_command else None,
            entrypoint=step.entrypoint if is_own_command else None,
            command=step.command if is_own_command else None,
            env=self._defaults.under(env, secret_files),  # adds the defaults that neither of them overrides
            has_secrets=has_secrets,
            secret_files=secret_files,
            workdir=step.workdir,
            user=step.user,
            is_resumed=self._is_resumed(step),
            variables_of=self._exporting_step(step),
            summary_of=step.id,
        )

    def _with_tools(self, step: Step, command: StepCommand, *, is_first_try: bool) -> StepCommand:
        """Activate the task's `tools`. Their versions are logged once per container."""
        # Only the first step that uses the tools in a container has a note on how they were provided.
        logs_versions = is_first_try and bool(tools_note(self._entry, step))
        return with_tools(step, command, logs_versions=logs_versions, paths=tools_paths(self._entry, step))

    def _has_secrets(self, step: Step) -> bool:
        return bool(step.secrets or self._defaults.secrets) or self._variables.has_secrets

    def _exporting_step(self, step: Step) -> str:
        """Return the id of the step whose $PISTAGE_ENV directory a command gets, to pass variables to later steps."""
        return step.id if self._assign.task.hands_on_variables else _NO_STEP

    def _is_resumed(self, step: Step) -> bool:
        """Return whether the step's command was reported as started before the agent restarted."""
        if step.id not in self._progress.resumed:
            return False
        # Once a failed step has been paused for debugging, its further commands are not reported as started.
        was_paused = self._holds.last_of(step) is not None
        return not was_paused

    def _environment_of(self, step: Step) -> dict[str, str]:
        """Return a step's environment variables, including secret ones, but without the agent's defaults."""
        env = env_vars.step_environment(
            self._assign,
            step,
            self._agent_name,
            now_ms=now_ms(),
            has_failed=bool(self._progress.failures),
            handed=self._variables.for_step(step),
            has_several_users=checkout.users_in(self._entry) is not StepUsers.NOBODY,  # besides the workspace's owner
        )
        split_variables = share_variables(self._entry, step)  # locate this job's share of the tests, with `split`
        env = {**env, **split_variables, **cache_variables(self._entry, step)}
        env |= self._secrets.variables(step)
        # A variable may hold a list or mapping that contains secrets, as a plugin's settings do. Insert their values.
        return dict(with_inner_secrets(env, is_plugin=step.is_plugin))
