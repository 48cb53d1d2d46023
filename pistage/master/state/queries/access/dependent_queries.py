"""Queries for the triggers, notification channels and tokens that depend on a user's role."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.machine.access import organizations, owners
from pistage.core.machine.access.owners import DependentKind
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot

# ?1 is a user name, and ?2 is a project. The result is one row:
# - `was_user` is 1 if the name has belonged to a user in the past.
# - `is_editor` is 1 if the user may edit the project, 0 if they may not, and NULL if no user has that name now.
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

    The trigger or channel depends on the users `makers`, such as its owner. If it was set up with an API token, it also
    depends on the creators of that token (`known_by`). Each of these users must still exist and be an editor of the
    project. The result is "" if they all are. The Raft state machine applies the same rule.
    """
    known_by = await snapshot.value(owners.KNOWN_BY[kind], (project, name)) if kind in owners.KNOWN_BY else None
    for maker in (*makers, *json.loads(known_by or "[]")):
        ((was_user, is_editor),) = await snapshot.rows(_STANDING, (maker, project))
        is_user = is_editor is not None
        if not is_user:
            if was_user:  # a name that never belonged to a user, as that of the cluster token, stops nothing
                return displayed(owners.stop_message(kind, name, maker, is_removed=True))
        elif not is_editor and not await _is_kept(snapshot, kind, maker, project, name):
            return displayed(owners.stop_message(kind, name, maker, is_removed=False))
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
    # ?1 is `maker`, both in `HAS_SEEN` and in the condition that leaves out their own tokens.
    sql = f"SELECT id, user, project, role, ends_at, name, scope FROM token WHERE {owners.HAS_SEEN.format('token')}"
    return {row["id"]: row for row in await snapshot.rows(f"{sql} AND user != ?1", (maker,))}


async def _is_kept(snapshot: Snapshot, kind: DependentKind, maker: str, project: str, name: str) -> bool:
    """Return whether `name` is an organization's repository that keeps running without the role of `maker`."""
    if kind is not DependentKind.REPOSITORY:
        return False
    return await snapshot.row(organizations.IS_KEPT, (maker, project, name)) is not None
