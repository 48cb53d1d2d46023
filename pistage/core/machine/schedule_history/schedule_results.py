"""Stores the data interval and result of each schedule occurrence, even after its runs are deleted.

An "occurrence" is one scheduled time of a schedule, such as Monday at 02:00. Its result combines the latest run for the
occurrence with the downstream runs that `after` triggers started. A "backfill" runs a range of past occurrences.

An occurrence is a row of `time_result`, identified by its schedule's id and its scheduled time, `nominal`. Its interval
runs from `since` to `nominal`, and never changes once it is stored. `since` is NULL if no interval was recorded.

In identifiers, "time" means an occurrence. A `ScheduledTime` is the logical date in a run's plan. It belongs to an
occurrence only if its `schedule_id` and `nominal` are set. Its `cron` is the expression from which the interval was
computed, and is "" in the plans of older masters. The `adopt_*` functions migrate the data of older masters.

Two other modules must hear of changes. `schedule_followers` tracks each occurrence's downstream runs, its "followers".
`waiting_tasks.wake` makes the leader check the tasks whose key `wait` refers to runs of the schedule.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import codec, limits
from pistage.core.cron.backfills import BackfillState, TimeState
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.schedule_history import backfill_rows, schedule_followers, waiting_tasks
from pistage.core.model import State
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.errors import Code, PistageError
from pistage.value import replace

_REPLACE_RUN: Final = "UPDATE time_result SET run_id = ?, state = ? WHERE schedule_id = ? AND nominal = ?"
_COUNT_NEW_RESULT: Final = "UPDATE schedule SET results = results + 1 WHERE id = ? RETURNING results"
_INSERT: Final = "INSERT INTO time_result (run_id, state, schedule_id, nominal) VALUES (?, ?, ?, ?)"
_OLDEST: Final = "SELECT nominal FROM time_result WHERE schedule_id = ? AND state != ? ORDER BY nominal LIMIT 1"
# `forgotten_until` is the time up to which a schedule's results may have been deleted.
_COUNT_DELETED_RESULT: Final = (
    "UPDATE schedule SET results = results - 1, forgotten_until = MAX(forgotten_until, ?) WHERE id = ?"
)
# Selects the schedule of a run, if the run belongs to a backfill.
_SCHEDULE_OF_BACKFILL_RUN: Final = """
SELECT json_extract(plan, '$.scheduled.schedule_id') FROM run WHERE id = ? AND is_backfill AND json_valid(plan)
"""
# Selects the unfinished run of an occurrence, if it blocks a new run. It does so only if at least one of the two runs
# belongs to a backfill. The third parameter says whether the new run does.
_BLOCKING_RUN: Final = """
SELECT run.name, run.number FROM time_result JOIN run ON run.id = run_id
WHERE time_result.schedule_id = ? AND time_result.nominal = ? AND run.finished_at IS NULL AND (? OR run.is_backfill)
"""
_SET_STATE: Final = "UPDATE time_result SET state = ? WHERE schedule_id = ? AND nominal = ? RETURNING run_id"
# Stores the interval of an occurrence that has none yet. ?1 is the schedule and ?2 the scheduled time. ?3 is the start
# of the interval, ?4 its date and ?5 the time zone. `cron` becomes the first of these that exists:
# 1. ?6, the expression in the run's plan, which is '' in the plans of older masters;
# 2. the occurrence's stored expression;
# 3. the schedule's current expression.
_SET_INTERVAL: Final = """
UPDATE time_result SET since = ?3, day = ?4, timezone = ?5,
  cron = COALESCE(NULLIF(?6, ''), cron, (
    SELECT json_extract(spec, '$.cron') FROM schedule WHERE id = ?1 AND json_valid(spec)))
WHERE schedule_id = ?1 AND nominal = ?2 AND since IS NULL
"""
_FIRST_AFTER: Final = """
SELECT nominal, since FROM time_result WHERE schedule_id = ? AND nominal > ? ORDER BY nominal LIMIT 1
"""
_OCCURRENCE: Final = "SELECT state, since, run_id FROM time_result WHERE schedule_id = ? AND nominal = ?"


def refuse_if_running(tx: Transaction, time: ScheduledTime | None) -> None:
    """Raise PistageError `conflict` if a new run for a past scheduled time would duplicate another run's work.

    Each scheduled run processes the data of one time interval, such as a day. Two runs whose intervals overlap could
    write the same data concurrently.
    """
    if reason := reason_to_wait(tx, time):
        raise PistageError(Code.CONFLICT, reason, hint="wait for it, or cancel it")


def reason_to_wait(tx: Transaction, time: ScheduledTime | None) -> str:
    """Return why a new run for the scheduled time `time` must not start yet, or "" if the run may start.

    There are three reasons, of which the first two apply only if the new or the earlier run belongs to a backfill:

    1. An earlier run for the same occurrence is unfinished.
    2. A downstream run of that earlier run is unfinished.
    3. The new run's interval overlaps another one, as `reason_to_replan` describes.
    """
    if time is None:
        return ""
    occurrence = (time.schedule_id, time.nominal)
    if row := tx.db.execute(_BLOCKING_RUN, (*occurrence, time.is_backfill)).fetchone():
        name, number = row
        return f"{name}#{number} is for the same scheduled time, and has not ended"
    if row := tx.db.execute(_OCCURRENCE, occurrence).fetchone():
        state, _since, earlier_run_id = row
        # An occurrence stays `running` until its downstream runs have ended too.
        if state == TimeState.RUNNING and _must_await_downstream(tx, time, earlier_run_id):
            return "a run that follows the run for the same scheduled time has not ended"
    return reason_to_replan(tx, time)


def reason_to_replan(tx: Transaction, time: ScheduledTime | None) -> str:
    """Return why a new run must be planned again, or "" if its plan is still valid.

    The plan is outdated if another run has covered part of its data interval since the leader read the schedule's
    history.
    """
    if time is None or not time.cron or time.nominal is None:
        return ""
    if _overlaps_stored_interval(tx, time, time.nominal):
        return "another run has covered a part of this interval in the meantime"
    return ""


def note_run(tx: Transaction, run_id: str, plan: Plan, *, retry_of: str | None = None) -> None:
    """If a new run is for a schedule occurrence, record it as the run whose result counts for that occurrence.

    It replaces any earlier run for the occurrence. Nothing is recorded if the schedule no longer exists.
    """
    if retry_of is not None:
        # If the original run is a follower of an occurrence, the retry takes its place in that occurrence's result.
        schedule_followers.hand_over(tx, retry_of, run_id)
    if (time := plan.scheduled) is None:
        if retry_of is not None:
            _note_retry_of_older_run(tx, run_id, retry_of)
        return
    if not time.schedule_id or time.nominal is None:
        return
    occurrence = (time.schedule_id, time.nominal)
    waiting_tasks.wake(tx, time.schedule_id)
    has_run_before = tx.db.execute(_REPLACE_RUN, (run_id, TimeState.RUNNING, *occurrence)).rowcount > 0
    if has_run_before:
        schedule_followers.clear(tx, occurrence)
    else:
        _add_occurrence(tx, run_id, occurrence)
    if backfill_rows.has_intervals(tx.db):
        _set_interval(tx, occurrence, time)


def _overlaps_stored_interval(tx: Transaction, time: ScheduledTime, new_end: int) -> bool:
    """Return whether the interval from `time.since` to `new_end` overlaps a different one in the schedule's history."""
    if same_occurrence := tx.db.execute(_OCCURRENCE, (time.schedule_id, new_end)).fetchone():
        # The occurrence has run before. If that recorded an interval, the new run must have the same one.
        _state, stored_since, _run_id = same_occurrence
        return stored_since not in {None, time.since}
    next_occurrence = tx.db.execute(_FIRST_AFTER, (time.schedule_id, time.since)).fetchone()
    if next_occurrence is None:
        return False
    # The first occurrence after the start of the new interval must not begin before the new interval ends.
    next_end, next_since = next_occurrence
    next_start: int = next_end if next_since is None else next_since
    return next_start < new_end


def _must_await_downstream(tx: Transaction, time: ScheduledTime, earlier_run_id: str) -> bool:
    """Return whether a new run for `time` must wait for the downstream runs of the occurrence's earlier run.

    It must wait if the new run or the earlier run belongs to a backfill.
    """
    if not backfill_rows.has_intervals(tx.db):  # some master is too old to track downstream runs
        return False
    backfill = backfill_rows.load(tx.db, time.schedule_id)
    earlier_is_backfill = backfill is not None and earlier_run_id in backfill.running
    return time.is_backfill or earlier_is_backfill


def _note_retry_of_older_run(tx: Transaction, run_id: str, retry_of: str) -> None:
    """Let a retry take over the occurrence of its original run, if that has one.

    This is for runs from before plans had `scheduled`, whose occurrence can only be found by the run's id.
    """
    sql = "UPDATE time_result SET run_id = ?, state = ? WHERE run_id = ? RETURNING schedule_id, nominal"
    for occurrence in tx.db.execute(sql, (run_id, TimeState.RUNNING, retry_of)).fetchall():
        schedule_followers.clear(tx, occurrence)


def _add_occurrence(tx: Transaction, run_id: str, occurrence: schedule_followers.TimeKey) -> None:
    """Add the result of a new occurrence, and keep the number of results within the limit."""
    schedule_id, _ = occurrence
    new_counts = tx.db.execute(_COUNT_NEW_RESULT, (schedule_id,)).fetchall()
    if not new_counts:  # the schedule was deleted
        return
    [(count,)] = new_counts
    tx.db.execute(_INSERT, (run_id, TimeState.RUNNING, *occurrence))
    if count > limits.TIME_RESULTS_KEPT:
        _delete_oldest(tx, schedule_id)


def _delete_oldest(tx: Transaction, schedule_id: str) -> None:
    """Delete the stored result of a schedule's oldest occurrence.

    Occurrences that are still running are spared, because a backfill needs their records to track downstream runs.
    """
    # While some master is too old to track downstream runs, nothing is spared: no occurrence has the state "".
    spared = TimeState.RUNNING if backfill_rows.has_intervals(tx.db) else ""
    for (oldest,) in tx.db.execute(_OLDEST, (schedule_id, spared)).fetchall():
        tx.db.execute("DELETE FROM time_result WHERE schedule_id = ? AND nominal = ?", (schedule_id, oldest))
        tx.db.execute(_COUNT_DELETED_RESULT, (oldest, schedule_id))
        schedule_followers.clear(tx, (schedule_id, oldest))


def _set_interval(tx: Transaction, occurrence: schedule_followers.TimeKey, time: ScheduledTime) -> None:
    tx.db.execute(_SET_INTERVAL, (*occurrence, time.since, time.date, time.timezone, time.cron))


def run_ended(tx: Transaction, run_id: str, state: State, afters: Sequence[tuple[str, bool]] = ()) -> None:
    """Update the result of an occurrence after its run, or a downstream run, has finished.

    A downstream run that is due but does not exist yet is tracked under a placeholder id. If that run will never be
    created, pass the placeholder as `run_id`.

    `afters` has a pair for each `after` trigger that the finished run activated: the trigger's id, and True if the
    trigger will start a run or False if the trigger failed.

    If the scheduled run is part of a backfill, the backfill counts that run once all downstream runs have finished too.
    The backfill can then start its next run.
    """
    if afters and not backfill_rows.has_intervals(tx.db):  # some master is too old to track downstream runs
        afters = ()
    # `note_end` records the run's state, and combines the states of all runs of its occurrence into one result.
    occurrence_and_result = schedule_followers.note_end(tx, run_id, state, afters)
    if occurrence_and_result is None:
        # The run has no occurrence, or its result was deleted. A backfill must still count its run.
        for (schedule_id,) in tx.db.execute(_SCHEDULE_OF_BACKFILL_RUN, (run_id,)).fetchall():
            if schedule_id:
                _count_in_backfill(tx, schedule_id, run_id, state)
        return
    (schedule_id, nominal), result = occurrence_and_result
    waiting_tasks.wake(tx, schedule_id)
    if result != TimeState.RUNNING:
        ((scheduled_run,),) = tx.db.execute(_SET_STATE, (result, schedule_id, nominal)).fetchall()
        _count_in_backfill(tx, schedule_id, scheduled_run, result)


def _count_in_backfill(tx: Transaction, schedule_id: str, run_id: str, result: str) -> None:
    """Tell the schedule's backfill, if it has one, that the occurrence of the run `run_id` has ended with `result`."""
    if (backfill := backfill_rows.load(tx.db, schedule_id)) is None:
        return
    # A backfill that has room for another run may be waiting for this occurrence to end. Have the leader read the
    # schedule again.
    if backfill.has_room:
        tx.schedules += [schedule_id]
    if run_id in backfill.running:  # the backfill has started this run, and has not counted its result yet
        has_failed = result != TimeState.SUCCEEDED
        if has_failed and backfill.stops_on_failure and backfill.state is BackfillState.RUNNING:
            backfill = replace(backfill, state=BackfillState.STOPPED, reason="a run did not succeed")
        running = tuple(one for one in backfill.running if one != run_id)
        backfill_rows.save(tx, replace(backfill, running=running, failed=backfill.failed + int(has_failed)))


# --- migrations of the data of older masters ---

# Copies each schedule's current cron expression and time zone to its occurrences.
_PIN_EXPRESSION: Final = """
UPDATE time_result SET (cron, timezone) = (
  SELECT json_extract(spec, '$.cron'), json_extract(spec, '$.timezone') FROM schedule
  WHERE id = schedule_id AND json_valid(spec))
"""
# Selects each occurrence whose run still exists, with the `ScheduledTime` in that run's plan.
_PLANNED_TIMES: Final = """
SELECT time_result.schedule_id, time_result.nominal, json_extract(plan, '$.scheduled')
FROM time_result CROSS JOIN run ON run.id = run_id WHERE json_valid(plan) ORDER BY 1, 2
"""
# The statements of `adopt_earlier`. They start from the table `fire`, which lists only each schedule's latest
# occurrences and whether they started a run.
_ADOPT_STATEMENTS: Final = (
    # Add each occurrence that had a run. Its state is `REMOVED`, which stays only if that run has been deleted.
    f"""
    INSERT INTO time_result (schedule_id, nominal, run_id, state)
    SELECT schedule_id, nominal, run_id, '{TimeState.REMOVED}' FROM fire WHERE run_id IS NOT NULL AND outcome = 'ran'
    """,
    # Replace that with the state of each run that still exists. `tried` has the scheduled runs and all their retries.
    # They are inserted in the order of creation, so the latest one wins.
    f"""
    WITH RECURSIVE tried (id, schedule_id) AS (
      SELECT run.id, schedule.id FROM run JOIN schedule ON schedule.id = run.schedule_id
      UNION ALL SELECT run.id, tried.schedule_id FROM tried JOIN run ON run.retry_of = tried.id)
    INSERT OR REPLACE INTO time_result (schedule_id, nominal, run_id, state)
    SELECT tried.schedule_id, nominal, id, IIF(finished_at IS NULL, '{TimeState.RUNNING}', state)
    FROM tried JOIN run USING (id) ORDER BY id
    """,
    # Count each schedule's results. If `fire` is at its limit, older rows may have been deleted, so the results before
    # its first row count as forgotten.
    f"""
    UPDATE schedule SET results = (SELECT COUNT(*) FROM time_result WHERE schedule_id = schedule.id),
      forgotten_until = (SELECT IIF(COUNT(*) < {limits.FIRES_KEPT}, 0, MIN(nominal) - 1) FROM fire
                         WHERE schedule_id = schedule.id)
    """,
)


def adopt_intervals(tx: Transaction) -> None:
    """Upgrade the stored results of schedule occurrences by adding the time interval that each one covered.

    This runs when the cluster starts to store intervals. Each interval is copied from the plan of the occurrence's run.
    If that run was deleted, the result gets only the current cron expression, from which readers infer the interval.
    """
    tx.db.execute(_PIN_EXPRESSION)
    for schedule_id, nominal, text in tx.db.execute(_PLANNED_TIMES).fetchall():
        if text and (time := codec.from_json_or_none(ScheduledTime, text)):
            _set_interval(tx, (schedule_id, nominal), time)


def adopt_earlier(tx: Transaction) -> None:
    """Migrate the history of schedules: derive the result of each past occurrence from the existing runs and records.

    This runs once, when the cluster is upgraded to a release that stores these results.
    """
    for statement in _ADOPT_STATEMENTS:
        tx.db.execute(statement)
