"""Queries for the triggers, notification channels and tokens that depend on a user's role."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.machine.access import owners
from pistage.core.machine.access.owners import DependentKind
from pistage.core.wording import displayed
from pistage.master.state.database import Snapshot

_STANDING: Final = """
SELECT EXISTS (SELECT 1 FROM former_user WHERE name = ?1) AS was_user,
  (SELECT is_operator OR is_operator_by_group OR EXISTS (
     SELECT 1 FROM member WHERE member.user = ?1 AND project = ?2 AND role IN ('editor', 'admin'))
   FROM user WHERE name = ?1) AS is_editor
"""


async def of_user(snapshot: Snapshot, name: str, now: int) -> list[Row]:
    """Return the resources that work only as long as the user `name` keeps their role, such as the user's webhooks and
    API tokens.

    The rows are the input of `owners.stopped_dependents`.
    """
    return await snapshot.rows(owners.DEPENDENTS, (name, now))


async def stop_reason(snapshot: Snapshot, kind: DependentKind, project: str, name: str, *makers: str) -> str:
    """Return the reason why a trigger or notification channel has stopped, or "" if it has not.

    This applies the same rule as the state machine.
    """
    for maker in makers:
        ((was_user, is_editor),) = await snapshot.rows(_STANDING, (maker, project))
        if is_editor == 0 or (is_editor is None and was_user):
            return displayed(owners.stop_message(kind, name, maker, is_removed=is_editor is None))
    return ""


async def stop_reason_of_schedule(snapshot: Snapshot, row: Row) -> str:
    """Return the reason why a schedule has stopped because of its owner's lost role, or "" if it has not.

    A schedule that a repository declares gets the reason for the repository, because a new owner must take over the
    whole repository.
    """
    kind = DependentKind.REPOSITORY if row["repository"] else DependentKind.SCHEDULE
    return await stop_reason(snapshot, kind, row["project"], row["repository"] or row["name"], row["owner"])


async def tokens_of_others(snapshot: Snapshot, maker: str) -> dict[str, Row]:
    """Return the tokens of other users that this user created or has seen, keyed by id."""
    sql = f"SELECT id, user, project, role, ends_at, name FROM token WHERE {owners.HAS_SEEN.format('token')}"
    return {row["id"]: row for row in await snapshot.rows(f"{sql} AND user != ?1", (maker,))}
