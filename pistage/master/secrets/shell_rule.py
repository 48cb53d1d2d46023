"""A shell never meets a secret that its person could not use in a run of their own.

Whichever comes first keeps the other out. A shell reaches all that its task has, in any step, and what the tasks have
that share a volume or a network with it. What it leaves behind may reach any later task, so the whole run is marked.
Logins of registries and the credentials of a checkout stay with the agent, and are in no container.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.debug_marks import mark_in
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import ID_TOKEN, SECRET_GIVEN, SecretRule, secret_uses_of
from pistage.errors import Code, PistageError
from pistage.master.secrets.requesting_actions import askers_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import secret_queries
from pistage.master.state.queries.access import shell_queries

_SHARES: Final = "shares a volume or a network with it"
_ANEW: Final = (
    "pistage retry starts a new run that is not marked as debugged, unless the run has "
    "checkpoints or was started by another run"
)


async def refuse_shell(snapshot: Snapshot, attempt: Row, person: str) -> None:
    """PistageError `forbidden` if a shell of this person beside the attempt could reach such a secret."""
    for task in await shell_queries.begun_within_reach(snapshot, attempt["run_id"], attempt["position"]):
        for use in secret_uses_of(json.loads(task["spec"]), task["late"]):
            if what := await _closed_to(snapshot, attempt, use, person, given_since=task["began_at"]):
                has = "it has" if task["name"] == attempt["task_name"] else f"{task['name']} {_SHARES}, and has"
                raise PistageError(
                    Code.FORBIDDEN,
                    f"no shell is opened in the task {attempt['task_name']}: {has} {what}",
                    hint="move the steps that need it to a task of their own, or debug a run of your own without it",
                )


async def refuse_if_debugged(snapshot: Snapshot, attempt: Row, uses: Sequence[StepSecret]) -> None:
    """PistageError `forbidden` if an attempt asks for such a secret after somebody had a shell in its run."""
    if (mark := mark_in(attempt["debugged"])) is None:
        return
    for use in uses:
        for person in mark.by:
            if what := await _closed_to(snapshot, attempt, use, person):
                raise PistageError(Code.FORBIDDEN, f"{mark.text}, so this run does not get {what}", hint=_ANEW)


async def _closed_to(
    snapshot: Snapshot, run: Row, use: StepSecret, person: str, *, given_since: int | None = None
) -> str:
    """The secret in words, if a run that this editor submits would not get it; else "".

    A label of agents closes nothing: any task may ask for such an agent. If a task has had the secret since
    `given_since`, a later change closes it: the rule of the value that the task got is not known any more.
    """
    if use.name.startswith(ID_TOKEN):
        if run["repository_id"] is not None:
            return "an identity token of its repository"
        return "an identity token of a registered action" if use.action or await askers_of(snapshot, run, use) else ""
    known = await secret_queries.rule_and_owner(snapshot, run["project"], use.name)
    if use.name.startswith(SECRET_GIVEN):
        is_own = known is not None and known["owner"] == person
        return "" if is_own else f"the secret input in ${use.variable}, which {person} has not given"
    if known is None:
        return f"the secret {use.name!r}, which was removed" if given_since is not None else ""
    if given_since is not None and known["at"] > given_since:
        return f"the secret {use.name!r} as it was before a change"
    rule: SecretRule = codec.from_json(SecretRule, known["rule"])
    bonds = {"an action": rule.actions, "a repository": rule.repositories, "an approval": rule.approved_by}
    bound_to = " and ".join(name for name, bond in bonds.items() if bond)
    return bound_to and f"the secret {use.name!r}, which is bound to {bound_to}"
