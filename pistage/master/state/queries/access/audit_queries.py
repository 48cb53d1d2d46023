"""Queries for the audit log."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Final

from pistage.core.commands import AuditOutcome
from pistage.master.state.database import Snapshot
from pistage.value import Frozen

_PROBED_MAX: Final = 20_000  # index entries to count when estimating an index's selectivity
_COLUMNS: Final = "id, at, first_at, count, outcome, user, project, action, credential, address, target, details"


class AuditFilter(Frozen):
    """The criteria for an audit log query. A field that is None matches everything.

    `since` is the earliest time to include. `before` is an exclusive upper bound, as a pair of time and entry id.
    """

    since: int
    before: tuple[int, int]
    user: str | None = None
    action: str | None = None
    project: str | None = None
    outcome: AuditOutcome | None = None


async def newest_rows(snapshot: Snapshot, wanted: AuditFilter, count: int) -> list[Row]:
    """Return the audit log entries that match a filter, newest first."""
    named = {"user": wanted.user, "action": wanted.action, "project": wanted.project, "outcome": wanted.outcome}
    values = {column: str(value) for column, value in named.items() if value is not None}
    index = await _most_selective_index(snapshot, wanted, values)
    return await snapshot.rows(*_query(_COLUMNS, wanted, values, index, count))


async def _most_selective_index(snapshot: Snapshot, wanted: AuditFilter, values: Mapping[str, str]) -> str:
    """Return the column of `values` whose index has the fewest matching entries, or "time" if no index applies.

    Without statistics, SQLite cannot know which index that is, so the entries are counted here.
    """
    # The index on `outcome` is partial: it omits the entries that are `done`.
    indexed = [column for column, value in values.items() if (column, value) != ("outcome", "done")]
    if not indexed:
        return "time"
    if len(indexed) == 1:
        return indexed[0]
    sizes: dict[str, int] = {}
    for column in indexed:
        sql, parameters = _query("1", wanted, {column: values[column]}, index=column, count=_PROBED_MAX)
        sizes[column] = await snapshot.value(f"SELECT COUNT(*) FROM ({sql})", parameters) or 0
    return min(sizes, key=lambda name: sizes[name])


def _query(
    columns: str, wanted: AuditFilter, values: Mapping[str, str], index: str, count: int
) -> tuple[str, Sequence[object]]:
    """Build the SQL and parameters that select up to `count` entries in the period of `wanted`, newest first.

    `values` maps columns to their required values, such as `{"user": "ann"}`. `index` names the index that SQLite must
    use: "user" stands for `audit_by_user`, and "time" for `audit_by_time`.
    """
    terms = "".join(f" AND {column} = ?" for column in values)
    if index == "outcome":  # SQLite uses a partial index only if the query repeats its condition
        terms += " AND outcome != 'done'"
    sql = f"""
    SELECT {columns} FROM audit INDEXED BY audit_by_{index}
    WHERE at >= ? AND (at, id) < (?, ?){terms} ORDER BY at DESC, id DESC LIMIT ?
    """
    before_at, before_id = wanted.before
    return sql, (wanted.since, before_at, before_id, *values.values(), count)


async def last_done(snapshot: Snapshot, action: str, target: str) -> int | None:
    """Return the time of the latest successful audit log entry with this `action` and `target`, or None."""
    at: int | None = await snapshot.value(
        """
        SELECT at FROM audit INDEXED BY audit_by_action
        WHERE action = ? AND target = ? AND outcome = 'done' ORDER BY at DESC LIMIT 1
        """,
        (action, target),
    )
    return at


async def has_rows_before(snapshot: Snapshot, at: int) -> bool:
    """Return whether any audit log entry is older than `at`."""
    return await snapshot.row("SELECT 1 FROM audit WHERE at < ? LIMIT 1", (at,)) is not None
