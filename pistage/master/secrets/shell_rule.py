"""Prevents users from reading secrets through a debug shell if they could not use those secrets in their own runs.

A shell is denied if it could reach such a secret. Conversely, once a user has opened a shell, the run is denied any
secret that this user may not use.

A shell can reach every secret of its task, in any step, and those of tasks that share a volume or a network with it.
Files that the shell leaves behind may affect any later task, so the whole run is marked as debugged.

Credentials for pulls and checkouts are not a concern, because they stay on the agent and never enter a container. A
login for pushes counts as a secret of every task that may push with it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.debug_marks import mark_in
from pistage.core.plans.build_options import push_logins_of
from pistage.core.plans.plan import PROVIDER_TOKEN, StepSecret, Task
from pistage.core.plans.secrets import ID_TOKEN, SECRET_GIVEN, SecretRule, secret_uses_of, stored_name_of
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.secrets.requesting_actions import actions_requesting
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import secret_queries
from pistage.master.state.queries.access import shell_queries

_SHARES: Final = "shares a volume or a network with it"
_RETRY_HINT: Final = (
    "pistage retry starts a new run that is not marked as debugged, unless the run has "
    "checkpoints or was started by another run"
)


async def refuse_shell(snapshot: Snapshot, attempt: Row, person: str) -> None:
    """Prevent a user from reading secrets through a debug shell that they could not otherwise use.

    Raises PistageError `forbidden` if a shell in `attempt` could reach a secret that the user `person` may not use.
    """
    stored = await secret_queries.rules(snapshot, attempt["project"])
    for task in await shell_queries.reachable_tasks(snapshot, attempt["run_id"], attempt["position"]):
        logins = push_logins_of(codec.from_json(Task, task["spec"]), stored)
        pushes = [StepSecret(variable="", name=name) for name in logins]  # these are in no environment variable
        step_secrets = secret_uses_of(json.loads(task["spec"]), task["late"])
        for use in (*step_secrets, *pushes):
            what = await _description_if_forbidden(snapshot, attempt, use, person, given_since=task["began_at"])
            if what:
                has = "it has" if task["name"] == attempt["task_name"] else f"{task['name']} {_SHARES}, and has"
                raise PistageError(
                    Code.FORBIDDEN,
                    f"cannot open a shell in the task {attempt['task_name']}: {has} {what}",
                    hint="move the steps that need it to a task of their own, or debug a run of your own without it",
                )


async def refuse_if_debugged(snapshot: Snapshot, attempt: Row, uses: Sequence[StepSecret]) -> None:
    """Deny secrets to a run that someone without access to them has entered with a debug shell.

    Raises PistageError `forbidden` if any user who opened a shell in the run may not use one of the secrets in `uses`.
    """
    mark = mark_in(attempt["debugged"])
    if mark is None:
        return
    for use in uses:
        for person in mark.by:
            what = await _description_if_forbidden(snapshot, attempt, use, person)
            if what:
                message = f"{displayed(mark.text)}, so this run does not get {what}"
                raise PistageError(Code.FORBIDDEN, message, hint=_RETRY_HINT)


async def _description_if_forbidden(
    snapshot: Snapshot, run: Row, use: StepSecret, person: str, *, given_since: int | None = None
) -> str | None:
    """Describe a secret that the user `person` must not see in a debug shell, or return None if they may.

    The description is for an error message. A user may see a secret if they could obtain it in a run of their own,
    assuming that they have the editor role. A restriction to an agent label is no obstacle, since any task can request
    such an agent.

    `given_since` is the time at which a task received the secret. A secret that was changed after that time must not be
    seen, because the access rule of its old value is unknown.
    """
    if use.name.startswith((ID_TOKEN, PROVIDER_TOKEN)) and run["repository_id"] is not None:
        return f"{'an identity' if use.name.startswith(ID_TOKEN) else 'a provider'} token of its repository"
    if use.name.startswith(ID_TOKEN):
        is_of_action = use.action or await actions_requesting(snapshot, run, use)
        return "an identity token of a registered action" if is_of_action else None
    name = stored_name_of(use.name)
    known = await secret_queries.rule_and_owner(snapshot, run["project"], name)
    if name.startswith(SECRET_GIVEN):  # a value that someone submitted with the run
        is_own = known is not None and known["owner"] == person
        return None if is_own else f"the secret input in ${use.variable}, which {person} has not given"
    return _description_if_changed(name, known, given_since) or _description_if_bound(name, known)


def _description_if_changed(name: str, known: Row | None, given_since: int | None) -> str | None:
    """Describe a secret if it was removed or changed after a task received it at the time `given_since`.

    `known` is the secret's current row, or None if the secret does not exist.
    """
    if given_since is None:  # the secret has not been handed out yet
        return None
    if known is None:
        return f"the secret {name!r}, which was removed"
    if known["at"] > given_since:
        return f"the secret {name!r} as it was before a change"
    return None


def _description_if_bound(name: str, known: Row | None) -> str | None:
    """Describe a secret if its access rule keeps it from the runs that any editor can start."""
    if known is None:
        return None
    rule: SecretRule = codec.from_json(SecretRule, known["rule"])
    restrictions = {
        "an action": rule.actions,
        "a repository": rule.repositories,
        "an approval": rule.approved_by,
        "an environment": rule.environments,
    }
    bound_to = " and ".join(kind for kind, names in restrictions.items() if names)
    return f"the secret {name!r}, which is bound to {bound_to}" if bound_to else None
