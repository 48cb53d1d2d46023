"""Queries for the triggers, notification channels and tokens that depend on a user's role."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.machine.access import organizations, owners
from pistage.core.machine.access.owners import DependentKind
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot

# `was_user`: whether ?1 is a former user name. `is_editor`: 1 or 0 for whether the user ?1 may edit the project ?2, or
# NULL if there is no such user.
_STANDING: Final = """
SELECT EXISTS (SELECT 1 FROM former_user WHERE name = ?1) AS was_user,
  (SELECT is_operator OR is_operator_by_group OR EXISTS (
     SELECT 1 FROM member WHERE member.user = ?1 AND project = ?2 AND role IN ('editor', 'admin'))
   FROM user WHERE name = ?1) AS is_editor
"""


async def of_user(snapshot: Snapshot, name: str, now: int) -> list[Row]:
    """Return the resources that depend on the user `name` having access, such as the user's schedules.

    Repositories that the user owns are another example. Pass the rows to `owners.stopped_dependents` to find the
    resources that a change of roles would disable.
    """
    return await snapshot.rows(owners.DEPENDENTS, (name, now))


async def stop_reason(snapshot: Snapshot, kind: DependentKind, project: str, name: str, *makers: str) -> str:
    """Return a message if a trigger or notification channel is disabled because a user lost access.

    `makers` are the users that the trigger or channel depends on, besides the creators of the API token that set it up.
    Each must still exist and be an editor of the project, and the result is "" if they all are. The Raft state machine
    applies the same rule.
    """
    known_by = await snapshot.value(owners.KNOWN_BY[kind], (project, name)) if kind in owners.KNOWN_BY else None
    for maker in (*makers, *json.loads(known_by or "[]")):
        ((was_user, is_editor),) = await snapshot.rows(_STANDING, (maker, project))
        lacks_role = is_editor == 0
        if lacks_role and await _is_kept(snapshot, kind, maker, project, name):
            continue
        # A name that never belonged to a user, as that of the cluster token, stops nothing.
        is_removed = is_editor is None and was_user
        if lacks_role or is_removed:
            return displayed(owners.stop_message(kind, name, maker, is_removed=is_editor is None))
    return ""


async def stop_reason_of_schedule(snapshot: Snapshot, row: Row) -> str:
    """Return a message if a schedule is disabled because its owner lost access to the project, or else "".

    For a schedule that is declared in a repository, the message names the repository instead of the schedule, because a
    new owner must take over the whole repository.
    """
    kind = DependentKind.REPOSITORY if row["repository"] else DependentKind.SCHEDULE
    return await stop_reason(snapshot, kind, row["project"], row["repository"] or row["name"], row["owner"])


async def tokens_of_others(snapshot: Snapshot, maker: str) -> dict[str, Row]:
    """Return the API tokens of other users whose secret the user `maker` has seen, keyed by token id.

    For example, `maker` has seen the secret of a token that they created for a service account.
    """
    sql = f"SELECT id, user, project, role, ends_at, name, scope FROM token WHERE {owners.HAS_SEEN.format('token')}"
    return {row["id"]: row for row in await snapshot.rows(f"{sql} AND user != ?1", (maker,))}


async def _is_kept(snapshot: Snapshot, kind: DependentKind, maker: str, project: str, name: str) -> bool:
    """Return whether `name` is an organization's repository that keeps running without the role of `maker`."""
    if kind is not DependentKind.REPOSITORY:
        return False
    return await snapshot.row(organizations.IS_KEPT, (maker, project, name)) is not None
