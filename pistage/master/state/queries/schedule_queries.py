"""Queries for cron schedules, their past occurrences and their backfills.

An "occurrence" is one scheduled time, which the tables call `nominal`. A backfill is a request to run a schedule for
past dates. The table `fire` records what happened when a schedule was due, and `time_result` has the latest run of each
occurrence with its result. Results up to a schedule's `forgotten_until` may have been deleted.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterable, Iterator
from datetime import date, timedelta
from sqlite3 import Row
from typing import Any, Final

from pistage.core import codec
from pistage.core.cron import Schedule
from pistage.core.cron.backfills import Backfill
from pistage.core.cron.days import FIRST_DAY
from pistage.core.cron.timeline import BEGINNING, DRIFT_MS, END, Recurrence, Timeline
from pistage.core.machine.schedule_history.backfill_rows import BACKFILL, backfill_in
from pistage.core.repositories.commits import Commit, StoredCommit
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import timeline_queries
from pistage.master.state.queries.upgrade_queries import exempt_files_of
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

END_OF_TIME: Final = 1 << 62  # later than any scheduled time, but still a valid SQLite integer
_PAGE_ROWS: Final = 1_000


class EnabledSchedule(Frozen, kw_only=False):
    """An active (not paused) schedule, with what the leader needs to start its runs. Times are in milliseconds UTC."""

    id: str
    project: str
    name: str
    fence: int  # the Raft log index of the schedule's last change; a decision made for another fence is rejected
    decided_until: int  # all occurrences up to this time have been processed
    schedule: Schedule
    action: str | None
    start_node: str | None  # `--from`: the task at which its runs start
    sha256: str  # hash of the pipeline file
    file: str | None = None  # path of the pipeline file, for a repository's schedule
    repository_id: str | None = None


class DueBackfill(Frozen, kw_only=False):
    """A backfill for which the leader can now start another run. The fields after `record` describe its schedule."""

    record: Backfill
    project: str
    name: str
    fence: int
    schedule: Schedule


_ENABLED: Final = """
SELECT id, project, name, fence, decided_until, spec, action, start_node, sha256, file, repository_id FROM schedule
WHERE is_enabled = 1
"""


async def enabled(snapshot: Snapshot) -> list[EnabledSchedule]:
    """Return all schedules that are not paused."""
    active: list[EnabledSchedule] = []
    last_id = ""  # sorts before every id
    while rows := await snapshot.rows(f"{_ENABLED} AND id > ? ORDER BY id LIMIT {_PAGE_ROWS}", (last_id,)):
        active.extend(_decode_schedules(rows))
        last_id = rows[-1]["id"]
    return active


async def enabled_among(snapshot: Snapshot, schedule_ids: Collection[str]) -> list[EnabledSchedule]:
    """Return the schedules with these ids that exist and are not paused."""
    sql = f"{_ENABLED} AND id IN (SELECT value FROM json_each(?))"
    return list(_decode_schedules(await snapshot.rows(sql, (json.dumps(sorted(schedule_ids)),))))


async def source_of(snapshot: Snapshot, schedule_id: str) -> str:
    """Return the pipeline file that a schedule runs, or "" if it runs an action or was deleted."""
    return str(await snapshot.value("SELECT source FROM schedule WHERE id = ?", (schedule_id,)) or "")


_COMMIT: Final = """
SELECT scheduled_commit.spec, schedule.file, schedule.project
FROM schedule JOIN scheduled_commit USING (repository_id) WHERE id = ?
"""


async def commit_of(snapshot: Snapshot, schedule_id: str) -> Commit | None:
    """Return the commit that a repository's schedule runs, or None if the schedule is deleted or has no repository."""
    row = await snapshot.row(_COMMIT, (schedule_id,))
    if row is None:
        return None
    stored: StoredCommit = codec.from_json(StoredCommit, row["spec"])
    return replace(stored.for_file(row["file"]), exempt_files=await exempt_files_of(snapshot, row["project"], stored))


_REPOSITORY: Final = """
SELECT repository.id, repository.name, is_lost, problem FROM schedule JOIN repository ON repository.id = repository_id
WHERE schedule.id = ?
"""


async def repository_of(snapshot: Snapshot, schedule_id: str) -> Row | None:
    """Return the repository that declares a schedule, or None if no repository does.

    The row has the columns `id`, `name`, `is_lost` and `problem`.
    """
    return await snapshot.row(_REPOSITORY, (schedule_id,))


async def files_with_schedules(snapshot: Snapshot, repository_id: str) -> set[str]:
    """Return the paths of a repository's pipeline files that declare schedules."""
    rows = await snapshot.rows("SELECT file FROM schedule WHERE repository_id = ?", (repository_id,))
    return {row["file"] for row in rows}


# COUNT skips NULL, so this counts the runs that are not running yet, and those whose plan has `concurrency`.
_COUNT_WAITING_AND_EXPLICIT: Final = """
SELECT COUNT(NULLIF(state, 'running')), COUNT(json_extract(plan, '$.concurrency')) FROM run
WHERE concurrency = ? AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL AND NOT is_backfill
"""


async def queue_of(snapshot: Snapshot, group: str) -> tuple[int, bool]:
    """Return how many runs are waiting in a concurrency group, and whether the group is explicit.

    A group is explicit if any of its unfinished runs has the key `concurrency` in its pipeline.
    """
    ((waiting_runs, explicit_runs),) = await snapshot.rows(_COUNT_WAITING_AND_EXPLICIT, (group,))
    return waiting_runs, explicit_runs > 0


_COLUMNS: Final = """
id, project, name, definition, owner, fence, is_enabled, paused_reason, decided_until, created_at, at, spec, action,
start_node, file, (SELECT name FROM repository WHERE repository.id = schedule.repository_id) AS repository
"""


async def schedules(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's schedules, ordered by name."""
    sql = f"SELECT {_COLUMNS} FROM schedule WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def schedule(snapshot: Snapshot, project: str, name: str, *, with_source: bool = False) -> Row:
    """Return the named schedule, or raise PistageError `not_found`."""
    sql = f"SELECT {_COLUMNS}{', source' if with_source else ''} FROM schedule WHERE project = ? AND name = ?"
    row = await snapshot.row(sql, (project, name))
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no schedule {name[:100]!r}", hint="pistage schedule ls lists them")
    return row


async def has_schedules(snapshot: Snapshot, project: str, definition: str) -> bool:
    """Return whether the named pipeline has any schedules."""
    sql = "SELECT 1 FROM schedule WHERE project = ? AND definition = ? LIMIT 1"
    return await snapshot.row(sql, (project, definition)) is not None


async def of_definition(snapshot: Snapshot, project: str, definition: str) -> list[Row]:
    """Return the schedules of the pipeline named `definition`. `source` has the text of each one's pipeline file."""
    sql = f"SELECT {_COLUMNS}, source FROM schedule WHERE project = ? AND definition = ? ORDER BY name"
    return await snapshot.rows(sql, (project, definition))


_FIRES: Final = """
SELECT fire.nominal, fire.until, fire.count, fire.outcome, fire.run_id, fire.at, fire.reason, run.name, run.number,
  run.state
FROM fire LEFT JOIN run ON run.id = fire.run_id
WHERE fire.schedule_id = ? AND fire.nominal < ? ORDER BY fire.nominal DESC LIMIT ?
"""


async def fires(snapshot: Snapshot, schedule_id: str, count: int, *, before: int = END_OF_TIME) -> list[Row]:
    """Return a schedule's past occurrences with their runs, latest first."""
    return await snapshot.rows(_FIRES, (schedule_id, before, count))


_LATEST_RUNS: Final = """
SELECT result.nominal, result.run_id, run.name, run.number, run.state
FROM time_result AS result LEFT JOIN run ON run.id = result.run_id
WHERE result.schedule_id = ? AND result.nominal < ? ORDER BY result.nominal DESC LIMIT ?
"""


async def latest_runs(snapshot: Snapshot, schedule_id: str, count: int, *, before: int) -> list[Row]:
    """Return the latest run for each scheduled time that has had one, latest time first. A removed run has no name."""
    return await snapshot.rows(_LATEST_RUNS, (schedule_id, before, count))


# The COALESCE is NULL for a task that is neither a matrix job nor a member of a call.
_TASK_STATES: Final = """
SELECT name, state FROM task WHERE run_id = ? AND COALESCE(leg_of, call_of) IS NULL ORDER BY position LIMIT ?
"""


async def task_states(snapshot: Snapshot, run_id: str, count: int) -> list[Row]:
    """Return the name and state of a run's first `count` tasks, without those within matrices and calls."""
    return await (await snapshot.of_runs([run_id])).rows(_TASK_STATES, (run_id, count))


async def backfill_of(snapshot: Snapshot, schedule_id: str) -> Backfill | None:
    """Return a schedule's latest backfill, or None if it has had none."""
    row = await snapshot.row(BACKFILL, (schedule_id,))
    return None if row is None else backfill_in(*row)


# Counts the scheduled times of a backfill that still have not succeeded. The parameters are:
#
# - ?1: the schedule's id.
# - ?2 and ?3: the start and end of the time range. The start is excluded.
# - ?4: the backfill's first date. Rows of earlier releases may have no `day`, and the COALESCE lets them count.
# - ?5: a JSON list of the runs that are still running. Their times do not count.
#
# The query returns no row if results in the range may have been deleted, that is, if `forgotten_until` is after ?2.
# `forgotten_until` is 0 if nothing was ever deleted. `MAX(?2, 0)` keeps that 0 from counting as after a negative ?2.
_COUNT_STILL_FAILED: Final = """
SELECT (SELECT COUNT(*) FROM time_result WHERE schedule_id = ?1 AND nominal > ?2 AND nominal <= ?3
        AND COALESCE(day, ?4) >= ?4 AND state != 'succeeded' AND run_id NOT IN (SELECT value FROM json_each(?5)))
FROM schedule WHERE id = ?1 AND forgotten_until <= MAX(?2, 0)
"""


async def backfill_progress(snapshot: Snapshot, schedule_id: str) -> Backfill | None:
    """Return a schedule's latest backfill for display. A failed time that a later run has fixed counts as succeeded."""
    record = await backfill_of(snapshot, schedule_id)
    if record is None or not record.failed:
        return record
    first_day_ms = (date.fromisoformat(record.first_day) - FIRST_DAY) // timedelta(milliseconds=1)  # since 1970
    range_start = first_day_ms - DRIFT_MS  # `DRIFT_MS` allows for a change of the time zone
    range_end = record.cursor  # the backfill has processed the times up to here
    running_ids = json.dumps(record.running)
    still_failed = await snapshot.value(
        _COUNT_STILL_FAILED, (schedule_id, range_start, range_end, record.first_day, running_ids)
    )
    if still_failed is None:  # some results have expired, so the stored count cannot be corrected
        return record
    return replace(record, failed=min(record.failed, still_failed))


# `has_room` says that a backfill may start another run. CROSS JOIN makes SQLite read `backfill` first.
_DUE_BACKFILLS: Final = """
SELECT backfill.spec, backfill.owner, project, name, fence, schedule.spec
FROM backfill CROSS JOIN schedule ON schedule.id = schedule_id WHERE has_room = 1 ORDER BY schedule_id
"""


async def due_backfills(snapshot: Snapshot) -> list[DueBackfill]:
    """Return the backfills for which the leader should start another run."""
    due = []
    for spec, owner, project, name, fence, schedule_json in await snapshot.rows(_DUE_BACKFILLS):
        record = backfill_in(spec, owner)
        if not record:
            continue
        schedule = codec.from_json_or_none(Schedule, schedule_json)
        if schedule:
            due.append(DueBackfill(record, project, name, fence, schedule))
    return due


async def load_timeline(
    snapshot: Snapshot,
    schedule_id: str,
    schedule: Schedule,
    after: int = BEGINNING,
    until: int = END,
    *,
    count: int = -1,
) -> Timeline:
    """Load the history of a schedule's results for the time range (`after`, `until`].

    The history is stored as a list of time periods, each with the result of the scheduled runs in that period. At most
    `count` periods are loaded, or all if it is -1. They include the nearest period before the range and the nearest
    period after the range.
    """
    return await timeline_queries.load(snapshot, schedule_id, schedule, after=after, until=until, count=count)


async def load_dates(snapshot: Snapshot, schedule_id: str, schedule: Schedule, first: date, last: date) -> Timeline:
    """Load when a schedule was due on the dates from `first` to `last`, and the result each time.

    The dates are in the schedule's time zone.
    """
    after, until = Recurrence(schedule.cron, schedule.timezone).bounds(first, last)
    return await load_timeline(snapshot, schedule_id, schedule, after - DRIFT_MS, until + DRIFT_MS)


def _decode_schedules(rows: Iterable[Row]) -> Iterator[EnabledSchedule]:
    for row in rows:
        fields: dict[str, Any] = dict(row)
        try:
            schedule = codec.from_json(Schedule, fields.pop("spec"))
        except PistageError as error:  # one unreadable row must not block the other schedules
            log.error("schedule=%s cannot be read and will not run: %s", row["name"], error)
        else:
            yield EnabledSchedule(schedule=schedule, **fields)
