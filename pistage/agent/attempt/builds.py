"""Prepares a `build` step: decides whether it pushes, fetches its stored logins, and explains its failures."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.attempt.build_script import CLIENT_VARIABLES, build_script, secret_files
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin, StepCommand
from pistage.agent.runtimes.common.registry.logins import auth_of
from pistage.config.addresses import is_loopback
from pistage.core.plans.build_options import BuildOptions, build_options, without_incomplete_names
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.plans.registries import registry_of
from pistage.core.plans.secrets import PUSH_LOGIN
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden, replace
from pistage.wire import Assign

#: How much of the end of a build's log is searched for hints. BuildKit quotes a failed command after its output.
BUILD_TAIL_BYTES: Final = 32_768
#: Captures the cause in a line such as "ERROR: failed to build: failed to solve: CAUSE".
_ERROR: Final = re.compile(r"^ERROR: (?:failed to build: )?(?:failed to solve: )?(.+)", re.MULTILINE)
_ERROR_CHARS_MAX: Final = 400
#: Matches a cause which says that a registry refused the upload of an image or a cache.
_DENIED: Final = re.compile(
    r"(?:failed to push|error writing) .*(?:denied|unauthorized|forbidden|authorization failed|no basic auth)",
    re.IGNORECASE,
)
_NO_EMULATION: Final = (
    "the agent's machine has no emulator for a platform that RUN needs: install QEMU there (on Debian, the package "
    "qemu-user-static), or require an agent of that architecture"
)


class PreparedBuild(Frozen):
    """A build that is ready to run, with all its logins."""

    options: BuildOptions
    script: Hidden[str]
    agent_env: Hidden[Mapping[str, str]]

    def command(self, key: str, *, has_secrets: bool, image_owner: str = "") -> StepCommand:
        """Return the command of one try, which `key` identifies.

        `has_secrets` tells whether the step or the agent's variables have any secrets. `image_owner` is a digest of the
        project and the run's trust. It limits who may use an image that is not pushed.
        """
        files = secret_files(self.options)
        env = {**self.agent_env, **CLIENT_VARIABLES, "IMAGE_OWNER": image_owner}
        return StepCommand(
            key=key, script=self.script, env=env, user="0", has_secrets=has_secrets or bool(files), secret_files=files
        )

    @property
    def passwords(self) -> list[str]:
        """Return the strings to mask for the logins, including the pairs that HTTP Basic authentication encodes."""
        logins = self.options.logins.values()
        return [text for one in logins for text in (one.password, f"{one.username}:{one.password}")]

    def hint(self, last_words: str) -> str:
        """Return the cause of a failure, and its remedy if one is known, from the end of the step's stderr."""
        errors = _ERROR.findall(last_words)
        error = errors[-1] if errors else ""
        if self.options.platforms and "exec format error" in last_words:
            return _NO_EMULATION
        if found := re.match(r"(\S+): failed to resolve source .*no match for platform", error):
            return f"the base image {found[1]} lacks a platform of this build: change FROM or 'platforms'"
        registries = [registry_of(name) for name in self.options.pushed_names]
        is_push_refused = registries and _DENIED.match(error)
        if not is_push_refused:
            return truncate_end(error, _ERROR_CHARS_MAX)
        named_in_error = [one for one in registries if one in error]
        registry = named_in_error[0] if named_in_error else registries[0]
        if registry in self.options.logins:
            return f"{registry} refused the push: check the password, and that the user may write to the repository"
        return f"{registry} refused the push without a login: store one with `{_login_command(registry)}`"


async def prepare_build(
    assign: Assign,
    step: Step,
    step_env: Mapping[str, str],
    agent_env: Mapping[str, str],
    *,
    fetch_login: FetchLogin,
    masks: Masks,
    is_open: bool = False,
) -> PreparedBuild:
    """Prepare the build of `step`, whose variables and secrets are `step_env`.

    `is_open` means that the checkout is world-writable, which the files in the image must not be.

    Raises ExecutionError if an option is invalid, or if the run may not use a stored login that the push needs.
    """
    options, repository, note = await resolve_push(assign, step, step_env, fetch_login, masks)
    script = build_script(options, agent_env, repository=repository, note=note, is_open=is_open)
    return PreparedBuild(options=options, script=script, agent_env=agent_env)


async def resolve_push(
    assign: Assign, step: Step, step_env: Mapping[str, str], fetch_login: FetchLogin, masks: Masks
) -> tuple[BuildOptions, str, str]:
    """Decide whether a `build` or `publish` step pushes, and return three values.

    They are the step's options with all logins, the repository that its output `image` names, and a note for its log
    that explains what was left out. The last two may be empty.
    """
    options, note = _options_and_note(assign, step, step_env)
    if options.pushes and _is_remote_run(assign):
        # Even a registry that needs no login can hold a tag that other runs rely on.
        options = replace(options, pushes=False)
        note = "not pushed: a remote run publishes no image"
    options = await _with_stored_logins(options, assign, fetch_login)
    if _is_of_working_tree(assign) and (registry := _without_login(options)):
        options = replace(options, pushes=False)
        note = _not_pushed(registry)
    # Outputs are not confidential, and a tag may contain a user name that is stored as a secret.
    repository = next((name for name in map(_repository, options.tags) if not masks.secret_in(name)), "")
    if options.pushes and not repository:
        note = "the output 'image' is empty, because every tag contains a secret"
    return options, repository, note


def _options_and_note(assign: Assign, step: Step, step_env: Mapping[str, str]) -> tuple[BuildOptions, str]:
    """Return the step's options, and a note about the image names that a run of a working tree had to skip, or ""."""
    build = step.as_build
    note = ""
    assert build is not None
    try:
        if _is_of_working_tree(assign):
            # Here, `password` is the name of a variable. Drop each login whose variable is unset, because the step that
            # sets it may have been skipped.
            build = replace(build, logins=tuple(one for one in build.logins if one.password in step_env))
            build, removed = without_incomplete_names(build, step_env)
            why = "a working tree has no repository name or Git tag, so nothing is pushed"
            note = f"skipped the incomplete name {', '.join(removed)}: {why}" if removed else ""
        options = build_options(build, step.workdir, step_env)
    except PistageError as error:
        raise ExecutionError(FailureClass.FAILURE, str(error)) from None
    return options, note


async def _with_stored_logins(options: BuildOptions, assign: Assign, fetch_login: FetchLogin) -> BuildOptions:
    logins = dict(options.logins)
    for registry in sorted(set(map(registry_of, options.pushed_names)) - logins.keys()):
        try:
            if (login := await fetch_login(assign, PUSH_LOGIN + registry)) is not None:
                logins[registry] = auth_of(registry, login)
        except PistageError as refusal:
            if refusal.code is Code.FORBIDDEN and _is_of_working_tree(assign):
                continue  # for example, the login is only for a repository's branch
            is_attempt_outdated = refusal.code is Code.STALE_FENCE  # it is no longer the task's current attempt
            failure = FailureClass.LOST if is_attempt_outdated else FailureClass.REFUSED
            raise ExecutionError(failure, f"cannot push to {registry}: {refusal}") from None
    return replace(options, logins=logins)


def _is_of_working_tree(assign: Assign) -> bool:
    """Return whether the run uses the files of a user's own checkout, instead of a pushed commit."""
    return assign.git is not None and assign.git.event is GitEvent.LOCAL


def _is_remote_run(assign: Assign) -> bool:
    """Return whether the run uses a user's working tree, but executes on another machine."""
    return assign.git is not None and assign.git.remote is not None


def _not_pushed(registry: str) -> str:
    remedy = f"to push from here, run `{_login_command(registry)} --server ''`"
    return f"not pushed: this is a run of a working tree, and it has no login for {registry}; {remedy}"


def _without_login(options: BuildOptions) -> str:
    """Return a registry on another machine that the build pushes to without a login, or ""."""
    registries = (one for one in map(registry_of, options.pushed_names) if one not in options.logins)
    return next((one for one in registries if not is_loopback(_host_of(one))), "")


def _host_of(registry: str) -> str:
    """Remove the port and the brackets of an IPv6 address: "[::1]:5000" becomes "::1"."""
    return re.sub(r":\d+$", "", registry).strip("[]")


def _repository(tag: str) -> str:
    """Remove the tag from an image name: "host:5000/app:v1" becomes "host:5000/app"."""
    return re.sub(r":[^:/]*$", "", tag)


def _login_command(registry: str) -> str:
    return f"pistage registry login {registry} --push"
