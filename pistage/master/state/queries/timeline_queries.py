"""Loads a schedule's `Timeline` from the table `time_result`.

Each row of that table is one `Period`: the interval (`since`, `nominal`] and the date `day` that a scheduled run
covered, with the cron settings at that time and the run's result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import date
from sqlite3 import Row
from typing import Final

from pistage.core.cron import Schedule
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.timeline import Period, Recurrence, Timeline, inferred_period
from pistage.master.state.database import Snapshot
from pistage.value import replace

_ROWS_INLINE_MAX: Final = 100
# The results of a schedule in a time range. ?1 is the schedule's id, ?2 and ?3 are the start and end of the range, and
# ?4 is the most rows to return, or -1 for no limit.
#
# The two COALESCE clauses widen the range to the nearest result on each side, if there is one. The LEFT JOIN adds the
# schedule's own columns to each row, so that they agree with the results without a transaction. A schedule without
# results yields one row whose result columns are NULL.
_RESULTS_IN_RANGE: Final = """
SELECT retimed_at, forgotten_until, nominal, since, day, cron, timezone, run_id, state FROM schedule LEFT JOIN (
  SELECT nominal, since, day, cron, timezone, run_id, state FROM time_result WHERE schedule_id = ?1
  AND nominal >= COALESCE((SELECT MAX(nominal) FROM time_result WHERE schedule_id = ?1 AND nominal <= ?2), ?2)
  AND nominal <= COALESCE((SELECT MIN(nominal) FROM time_result WHERE schedule_id = ?1 AND nominal > ?3), ?3)
  ORDER BY nominal LIMIT ?4)
WHERE id = ?1
"""


async def load(
    snapshot: Snapshot, schedule_id: str, schedule: Schedule, *, after: int, until: int, count: int
) -> Timeline:
    """Load the periods in (`after`, `until`] and the nearest one on each side: at most `count`, or all if it is -1."""
    rows = await snapshot.rows(_RESULTS_IN_RANGE, (schedule_id, after, until, count))
    if len(rows) > _ROWS_INLINE_MAX:  # inferring thousands of intervals would block the event loop for a second
        return await asyncio.to_thread(_timeline_in, rows, schedule)
    return _timeline_in(rows, schedule)


def _timeline_in(rows: Sequence[Row], schedule: Schedule) -> Timeline:
    stored: list[Period] = []
    results = [row for row in rows if row["nominal"] is not None]
    for row in sorted(results, key=lambda row: row["nominal"]):
        stored.append(_period_in(row, schedule, stored))
    # Every row repeats these columns of the schedule. There are no rows if the schedule does not exist.
    retimed_at = rows[0]["retimed_at"] if rows else 0
    forgotten_until = rows[0]["forgotten_until"] if rows else 0
    return Timeline(schedule, stored, retimed_at=retimed_at, forgotten_until=forgotten_until)


def _period_in(row: Row, schedule: Schedule, earlier: Sequence[Period]) -> Period:
    """Convert a row of `time_result`. Rows of earlier releases may lack the cron settings or the period's start."""
    recurrence = Recurrence(row["cron"] or schedule.cron, row["timezone"] or schedule.timezone)
    state = TimeState(row["state"])
    run_id = row["run_id"]
    if row["since"] is None:
        return replace(inferred_period(row["nominal"], recurrence, earlier), state=state, run_id=run_id)
    return Period(row["since"], row["nominal"], date.fromisoformat(row["day"]), recurrence, state, run_id)
