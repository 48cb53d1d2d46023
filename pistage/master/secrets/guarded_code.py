"""Restricts bound secrets and identity tokens to code that an admin has reviewed and accepted.

A bound secret is one that only certain repositories, environments or registered actions (reusable pipelines) may use.
Editors can register new versions of an action, so without this check an editor alone could choose the code that runs
with such a secret.

A task therefore gets no bound secret if an action version that no admin has accepted can *influence* it: the task runs
the action's steps, belongs to the action, or receives data from a task that the action influences. For example, an
action in the task `build` influences a task `deploy` that downloads the files of `build`. Nor does such a task get an
identity token that names a repository or an action.

There is one exception. An action is *isolated* if it shares nothing with its caller, so that other tasks can only pass
parameters to it. If such an action requests the secret, and the run's repository plays no part, then the actions of
other tasks are ignored.

Throughout, `use` is a step's request for a secret or token. `use.action` names the action that makes the request if
that action is isolated, and is otherwise "".
"""

from __future__ import annotations

import json
import shlex
from sqlite3 import Row

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.machine.unaccepted_actions import AT_COMMIT, influencing_actions
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import SecretRule
from pistage.errors import Code, PistageError
from pistage.master.secrets.requesting_actions import actions_requesting
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, approval_queries
from pistage.value import Frozen

_NO_ACTION = ""  # in place of an action's name


class _UnacceptedCode(Frozen):
    """A version of an action that no admin has accepted, or a file of another repository.

    Such a file is called by a branch or tag, and can never be accepted.
    """

    name: str
    pin: str | None  # an action's SHA-256, None for its newest version, or `AT_COMMIT` and the commit of a file

    @property
    def is_file_of_other_repository(self) -> bool:
        return self.pin is not None and self.pin.startswith(AT_COMMIT)


async def refuse_unless_guarded(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> None:
    """Raise PistageError `forbidden` if unreviewed action code could get access to a restricted secret.

    A bound secret gets the full check. A secret that only needs approval gets a weaker one, and any other gets none.
    """
    if rule.needs_repository or rule.actions:  # `needs_repository` covers both repositories and environments
        await _refuse_unaccepted_actions(snapshot, attempt, use, rule)
    elif rule.approved_by:
        await _refuse_files_of_other_repositories(snapshot, attempt, use)


async def action_for_token(snapshot: Snapshot, attempt: Row, use: StepSecret) -> str:
    """Return the name of the registered action that a step's identity token (OIDC) may claim, or "".

    The token names no action if the task can be influenced by an action version that no admin has accepted. If the run
    also belongs to a repository, PistageError `forbidden` is raised instead, because the token would still claim a Git
    ref.
    """
    uses_newest_version = await actions_requesting(snapshot, attempt, use)
    requester = next((action for action, is_newest in uses_newest_version.items() if is_newest), _NO_ACTION)
    has_repository = attempt["repository_id"] is not None
    # Also true if both names are "". The token then names no action, whatever the check finds.
    is_isolated = not has_repository and requester == use.action
    code = await _find_unaccepted_code(snapshot, attempt, requester, is_isolated=is_isolated)
    if code is None:
        return requester
    if has_repository:
        raise await _refusal(snapshot, attempt["project"], "an identity token of its repository", code)
    return _NO_ACTION


async def refuse_unless_as_approved(snapshot: Snapshot, attempt: Row) -> None:
    """Ensure that a task gets its secrets only in the state in which they were approved.

    Raises PistageError `forbidden` if one of the secrets has changed since approval for the task was requested.
    """
    if change := await approval_queries.change_since_request(snapshot, attempt["run_id"], attempt["task_name"]):
        hint = "pistage retry RUN --failed asks again"
        raise PistageError(Code.FORBIDDEN, f"{change}, so that approval does not cover it", hint=hint)


def hint_for_code(shared: str) -> str | None:
    """Return the remedy if a task loses a bound secret because a parameter became code, otherwise None.

    A parameter becomes code if a script gets it as shell syntax, or if it selects an image. `shared` is the plan's
    explanation of why an action is not isolated from its caller (`StepSecret.shared`).
    """
    if "shell syntax" not in shared:
        return None
    return "pass a value without shell syntax or an image; or write it as a constant in an action that an admin accepts"


def accept_command(project: str, action: str) -> str:
    """Return the `pistage action accept` command line with which an admin accepts a registered action.

    It is shown in error hints.
    """
    flags = [] if project == DEFAULT_PROJECT else ["--project", project]
    if action.startswith("-"):
        flags.append("--")  # keeps the name from being read as an option
    return shlex.join(["pistage", "action", "accept", *flags, action])


async def _refuse_unaccepted_actions(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> None:
    """Deny a bound secret to a task that an unaccepted version of an action can influence."""
    requester = await _allowed_requester(snapshot, attempt, use, rule) if rule.actions else _NO_ACTION
    is_isolated = not rule.needs_repository and requester == use.action
    code = await _find_unaccepted_code(snapshot, attempt, requester, is_isolated=is_isolated)
    if code is not None:
        raise await _refusal(snapshot, attempt["project"], f"the bound secret {use.name!r}", code)


async def _allowed_requester(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> str:
    """Return an action that the secret is bound to, that requests it, and whose newest version the run uses.

    The request comes from the step's own action, which is preferred, or from an action that is the run's entire
    pipeline. Return `_NO_ACTION` if neither meets the conditions.
    """
    uses_newest_version = await actions_requesting(snapshot, attempt, use)
    candidates = [action for action in rule.actions if uses_newest_version.get(action)]
    if use.action and use.action in candidates:
        return use.action
    return candidates[0] if candidates else _NO_ACTION


async def _refuse_files_of_other_repositories(snapshot: Snapshot, attempt: Row, use: StepSecret) -> None:
    """Deny a secret that needs approval to a task that relies on a branch or tag of another repository.

    The approver might be the person who pushed to that branch, and would then approve their own code.
    """
    for code in await _influencing_code(snapshot, attempt, is_isolated=False):
        if code.is_file_of_other_repository:
            raise await _refusal(snapshot, attempt["project"], f"the secret {use.name!r}", code)


async def _find_unaccepted_code(
    snapshot: Snapshot, attempt: Row, requester: str, *, is_isolated: bool
) -> _UnacceptedCode | None:
    """Return unaccepted code that can influence the task, or None if there is none."""
    if influencing := await _influencing_code(snapshot, attempt, is_isolated=is_isolated):
        return min(influencing, key=lambda code: code.name)  # any of them is a reason to refuse
    # The requesting action may be the run's entire pipeline. Nothing calls it then, so it needs a check of its own.
    if requester and not await action_queries.is_accepted(snapshot, attempt["project"], requester):
        return _UnacceptedCode(name=requester, pin=None)
    return None


async def _influencing_code(snapshot: Snapshot, attempt: Row, *, is_isolated: bool) -> list[_UnacceptedCode]:
    """Return the unaccepted actions and files that the run calls, and that can influence the attempt's task."""
    unaccepted = await action_queries.unaccepted_in(snapshot, attempt["run_id"])
    task = json.loads(attempt["spec"])["name"] if unaccepted else ""  # for a matrix job, the name of its matrix
    pins = influencing_actions(unaccepted, task or "", is_isolated=is_isolated)
    return [_UnacceptedCode(name=name, pin=pin) for name, pin in pins.items()]


async def _refusal(snapshot: Snapshot, project: str, what: str, code: _UnacceptedCode) -> PistageError:
    """Build the error that denies `what`, a secret or a token, because of `code`."""
    name = code.name
    if code.is_file_of_other_repository:
        message = f"this task does not get {what}: it relies on {name}, which a push to that repository can change"
        return PistageError(Code.FORBIDDEN, message, hint=f"review {code.pin}, and write its ID in the call's 'ref'")
    message = f"this task does not get {what}: it relies on a version of the action {name!r} that no admin accepted"
    if await _is_newest_version(snapshot, project, code):
        hint = f"an admin must review and accept it: {accept_command(project, name)}; then pistage retry"
    else:
        hint = "that version was replaced or removed since: start a new run"
    return PistageError(Code.FORBIDDEN, message, hint=hint)


async def _is_newest_version(snapshot: Snapshot, project: str, action: _UnacceptedCode) -> bool:
    newest = await action_queries.newest_mark(snapshot, project, action.name)
    if newest is None:  # the action was removed
        return False
    _, newest_sha256 = newest
    return action.pin is None or action.pin == newest_sha256
