"""Builds the commands of steps, hooks and debug shells, with their variables and secrets.

`AttemptDefaults.under(own, files)` returns the variables `own`, plus the defaults that they do not override, such as
proxy settings. `checkout.users_in` says who runs steps besides the workspace's owner: `NOBODY`, only `ROOT`, or
`OTHERS`, who need wider file permissions.
"""

from __future__ import annotations

from pistage.agent.attempt import checkout, env_vars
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
    """Describes to the runtime what to start for a step."""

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
        # Whether the workspace has world-writable files, whose permissions must not end up in the image.
        is_open = checkout.users_in(self._entry) is StepUsers.OTHERS or has_opened_artifacts(self._entry)
        return await prepare_build(
            self._assign, step, env, defaults, fetch_login=self._secrets.login, masks=masks, is_open=is_open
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
        has_secrets = bool(step.secrets or self._defaults.secrets) or self._variables.has_secrets
        # `variables_of` names the step whose $PISTAGE_ENV directory the command gets. Steps use these directories to
        # pass variables to later steps.
        variables_of = step.id if self._assign.task.hands_on_variables else _NO_STEP
        if step.build is not None:
            # `script` is ignored. A build's container can reach the task's private Docker engine, so it runs nothing
            # but the build.
            assert build is not None, "a build is prepared before its first command"
            command = build.command(key, has_secrets=has_secrets, image_owner=self._assign.image_owner)
            return replace(command, is_resumed=step.id in self._progress.resumed, variables_of=variables_of)
        env = self._environment_of(step)
        files = self._secrets.files(step)
        # A step with the key `shell` or `compat` is "wrapped": its script is first written to a temporary file. If the
        # step has secrets, that file is kept in memory. This requires `reuses_script_file`, which leaves the runtime's
        # own script file open for the wrapper.
        is_in_memory = has_secrets and script is None and is_wrapped(step)
        command = StepCommand(
            key=key,
            script=script if script is not None else script_of(step, is_in_memory=is_in_memory),
            reuses_script_file=is_in_memory,
            program=None if script is not None else step.program,
            entrypoint=None if script is not None else step.entrypoint,
            command=None if script is not None else step.command,
            env=self._defaults.under(env, files),
            has_secrets=has_secrets,
            secret_files=files,
            workdir=step.workdir,
            user=step.user,
            is_resumed=self._is_resumed(step),
            variables_of=variables_of,
            summary_of=step.id,
        )
        # Only the first step in a container that runs with `tools` has a note. Its first try logs the tools' versions.
        is_first_try = key == step.id
        logs_versions = is_first_try and bool(tools_note(self._entry, step))
        command = with_tools(step, command, logs_versions=logs_versions, paths=tools_paths(self._entry, step))
        return with_client(self._assign.task, command)  # with `docker: true`, adds the Docker client and engine address

    def _is_resumed(self, step: Step) -> bool:
        """Return whether the step's command was reported as started before the agent restarted."""
        if step.id not in self._progress.resumed:
            return False
        # Once a failed step has been paused for debugging, its further commands are not reported as started.
        was_paused = self._holds.last_of(step) is not None
        return not was_paused

    def _environment_of(self, step: Step) -> dict[str, str]:
        env = env_vars.step_environment(
            self._assign,
            step,
            self._agent_name,
            now_ms=now_ms(),
            has_failed=bool(self._progress.failures),
            handed=self._variables.for_step(step),
            has_several_users=checkout.users_in(self._entry) is not StepUsers.NOBODY,
        )
        env = {**env, **share_variables(self._entry, step), **cache_variables(self._entry, step)}
        env |= self._secrets.variables(step)
        # A variable may hold a list or mapping that contains secrets, as a plugin's settings do. Insert their values.
        return dict(with_inner_secrets(env, is_plugin=step.is_plugin))
