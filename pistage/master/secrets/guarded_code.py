"""A bound secret or an identity goes only to code that is guarded as well: no action in reach that is not accepted."""

from __future__ import annotations

import json
import shlex
from sqlite3 import Row

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.machine.unaccepted_actions import reaching
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import SecretRule
from pistage.errors import Code, PistageError
from pistage.master.secrets.requesting_actions import askers_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, approval_queries


async def refuse_unless_guarded(snapshot: Snapshot, attempt: Row, use: StepSecret, rule: SecretRule) -> None:
    """PistageError `forbidden` if the secret is bound, and an editor alone could have chosen what runs with it."""
    if not rule.repositories and not rule.actions:
        return
    askers = await askers_of(snapshot, attempt, use) if rule.actions else {}
    name = use.action if use.action in rule.actions and askers.get(use.action) else ""
    name = name or next((one for one in rule.actions if askers.get(one)), "")
    if action := await _unaccepted(snapshot, attempt, name, is_isolated=not rule.repositories and name == use.action):
        raise await _refusal(snapshot, attempt["project"], f"the bound secret {use.name!r}", *action)


async def action_for_token(snapshot: Snapshot, attempt: Row, use: StepSecret) -> str:
    """The action that an identity token may name; "" if none. PistageError `forbidden` if it may not name its ref."""
    name = next((name for name, is_present in (await askers_of(snapshot, attempt, use)).items() if is_present), "")
    is_of_ref = attempt["repository_id"] is not None
    action = await _unaccepted(snapshot, attempt, name, is_isolated=not is_of_ref and name == use.action)
    if action and is_of_ref:
        raise await _refusal(snapshot, attempt["project"], "an identity token of its repository", *action)
    return "" if action else name


async def refuse_unless_as_approved(snapshot: Snapshot, attempt: Row) -> None:
    """PistageError `forbidden` if the task has an approval, and one of its secrets is not the one that it was for."""
    if change := await approval_queries.change_since_request(snapshot, attempt["run_id"], attempt["task_name"]):
        hint = "pistage retry --failed asks again"
        raise PistageError(Code.FORBIDDEN, f"{change}, so that approval does not cover it", hint=hint)


def accept_command(project: str, action: str) -> str:
    """What to type to accept an action."""
    flags = [] if project == DEFAULT_PROJECT else ["--project", project]
    return shlex.join(["pistage", "action", "accept", *flags, *(["--"] if action.startswith("-") else []), action])


async def _unaccepted(
    snapshot: Snapshot, attempt: Row, asker: str, *, is_isolated: bool
) -> tuple[str, str | None] | None:
    """Name and SHA-256 of such an action in reach. The `asker` counts in its newest version: the run may be it."""
    unaccepted = await action_queries.unaccepted_in(snapshot, attempt["run_id"])
    task = unaccepted and json.loads(attempt["spec"])["name"]  # of a leg, its matrix
    if found := reaching(unaccepted, task or "", is_isolated=is_isolated):
        return min(found.items())
    if asker and not await action_queries.is_accepted(snapshot, attempt["project"], asker):
        return asker, None
    return None


async def _refusal(snapshot: Snapshot, project: str, what: str, action: str, sha256: str | None) -> PistageError:
    message = f"this task does not get {what}: it relies on a version of the action {action!r} that no admin accepted"
    newest = await action_queries.newest_mark(snapshot, project, action)
    hint = f"an admin reads and accepts it: {accept_command(project, action)}; then pistage retry"
    if newest is None or sha256 not in {None, newest[1]}:
        hint = "that version was replaced or removed since: start a new run"
    return PistageError(Code.FORBIDDEN, message, hint=hint)
