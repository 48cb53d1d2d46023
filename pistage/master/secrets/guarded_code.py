"""Restricts bound secrets and identity tokens to code that an admin has reviewed and accepted.

A bound secret is one that only certain repositories or registered actions (reusable pipelines) may use. A task gets no
such secret if it can be influenced by an action version that no admin has accepted. Nor does that task get an identity
token that names a repository or an action.

An action can *influence* a task if the task runs its steps, belongs to it, or receives data from a task that it
influences. For example, an action in the task `build` influences a task `deploy` that downloads the files of `build`.

A *pin* identifies the version that a run uses. It is the SHA-256 of an action's text. For a file that is called by a
branch or tag of another repository, it is `AT_COMMIT` and a commit. Such a file cannot be accepted.

An action is *isolated* if it shares nothing with its caller. Other tasks can then only pass parameters to it, so the
check ignores their actions. This exception does not apply if the secret or token depends on the run's repository.

`use` is a step's request for a secret or token. `use.action` names the action that makes the request, but only if that
action is isolated, and is otherwise "".

An *asker* is an action on whose behalf the request is made: `use.action`, or an action that is the run's entire
pipeline. An asker counts only if the run uses its newest version.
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

_NO_ACTION = ""  # in place of an action's name


async def refuse_unless_guarded(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> None:
    """Raise PistageError `forbidden` if unreviewed action code could get access to a restricted secret.

    An action is a reusable pipeline. Editors can register new versions of it, and an admin accepts a version after
    review. A task is denied the secret if a version that no admin has accepted can influence the task. Without this
    check, an editor alone could choose the code that runs with the secret.

    That check applies to secrets that are restricted to certain repositories, environments or actions. A secret that
    only needs approval gets a weaker check, and any other secret gets none.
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
    is_newest_by_asker = await actions_requesting(snapshot, attempt, use)
    asker = next((name for name, is_newest in is_newest_by_asker.items() if is_newest), _NO_ACTION)
    has_repository = attempt["repository_id"] is not None
    # Also true if both names are "". The token then names no action, whatever the check finds.
    is_isolated = not has_repository and asker == use.action
    unaccepted = await _unaccepted(snapshot, attempt, asker, is_isolated=is_isolated)
    if unaccepted is None:
        return asker
    if has_repository:
        action, pin = unaccepted
        raise await _refusal(snapshot, attempt["project"], "an identity token of its repository", action, pin)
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
    asker = await _bound_asker(snapshot, attempt, use, rule) if rule.actions else _NO_ACTION
    is_isolated = not rule.needs_repository and asker == use.action
    if unaccepted := await _unaccepted(snapshot, attempt, asker, is_isolated=is_isolated):
        action, pin = unaccepted
        raise await _refusal(snapshot, attempt["project"], f"the bound secret {use.name!r}", action, pin)


async def _bound_asker(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> str:
    """Return an action that the secret is bound to, that requests it, and whose newest version the run uses.

    The step's own action is preferred. Return `_NO_ACTION` if no action meets these conditions.
    """
    is_newest_by_asker = await actions_requesting(snapshot, attempt, use)
    candidates = [action for action in rule.actions if is_newest_by_asker.get(action)]
    if use.action and use.action in candidates:
        return use.action
    return candidates[0] if candidates else _NO_ACTION


async def _refuse_files_of_other_repositories(snapshot: Snapshot, attempt: Row, use: StepSecret) -> None:
    """Deny a secret that needs approval to a task that relies on a branch or tag of another repository.

    The approver might be the person who pushed to that branch, and would then approve their own code.
    """
    for file, pin in (await _influences(snapshot, attempt)).items():
        if pin.startswith(AT_COMMIT):
            raise await _refusal(snapshot, attempt["project"], f"the secret {use.name!r}", file, pin)


async def _unaccepted(
    snapshot: Snapshot, attempt: Row, asker: str, *, is_isolated: bool
) -> tuple[str, str | None] | None:
    """Find an action (a reusable pipeline) that can influence the task but that no admin has accepted.

    There are three results:

    - `(name, pin)`: the run calls this unaccepted action or file.
    - `(asker, None)`: the newest version of `asker` is not accepted. It is checked separately, because it may be the
      run's entire pipeline instead of being called.
    - None: everything that can influence the task is accepted.
    """
    if found := await _influences(snapshot, attempt, is_isolated=is_isolated):
        return min(found.items())  # any of them is a reason to refuse; report the first by name
    if asker and not await action_queries.is_accepted(snapshot, attempt["project"], asker):
        return asker, None
    return None


async def _influences(snapshot: Snapshot, attempt: Row, *, is_isolated: bool = False) -> dict[str, str]:
    """Return the pin of each unaccepted action that can influence the attempt's task, by the action's name."""
    unaccepted = await action_queries.unaccepted_in(snapshot, attempt["run_id"])
    task = json.loads(attempt["spec"])["name"] if unaccepted else ""  # for a matrix job, the name of its matrix
    return influencing_actions(unaccepted, task or "", is_isolated=is_isolated)


async def _refusal(snapshot: Snapshot, project: str, what: str, action: str, sha256: str | None) -> PistageError:
    """Build the error that denies `what` because of `action`, which is an action or a file of another repository.

    `sha256` is its pin, so for a file it holds a commit. None stands for an action's newest version.
    """
    if sha256 and sha256.startswith(AT_COMMIT):
        message = f"this task does not get {what}: it relies on {action}, which a push to that repository can change"
        return PistageError(Code.FORBIDDEN, message, hint=f"review {sha256}, and write its ID in the call's 'ref'")
    message = f"this task does not get {what}: it relies on a version of the action {action!r} that no admin accepted"
    newest = await action_queries.newest_mark(snapshot, project, action)
    hint = f"an admin must review and accept it: {accept_command(project, action)}; then pistage retry"
    if _is_replaced_or_removed(sha256, newest):
        hint = "that version was replaced or removed since: start a new run"
    return PistageError(Code.FORBIDDEN, message, hint=hint)


def _is_replaced_or_removed(sha256: str | None, newest: tuple[int, str] | None) -> bool:
    """Return whether the version `sha256` is gone. `newest` has the newest one's number and SHA-256, if any."""
    if newest is None:
        return True
    _, newest_sha256 = newest
    return sha256 is not None and sha256 != newest_sha256
