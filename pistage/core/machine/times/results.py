"""Keeps the result of each scheduled time: the state of the newest run for it, also after that run is removed."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.cron.backfills import TimeState
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.times import backfill_rows
from pistage.core.model import State
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.errors import Code, PistageError
from pistage.value import replace

_REPLACE: Final = "UPDATE time_result SET run_id = ?, state = ? WHERE schedule_id = ? AND nominal = ?"
_COUNT: Final = "UPDATE schedule SET results = results + 1 WHERE id = ? RETURNING results"
_INSERT: Final = "INSERT INTO time_result (run_id, state, schedule_id, nominal) VALUES (?, ?, ?, ?)"
_FORGET: Final = """
DELETE FROM time_result WHERE schedule_id = ?1
AND nominal = (SELECT MIN(nominal) FROM time_result WHERE schedule_id = ?1) RETURNING nominal
"""
_FORGOTTEN: Final = "UPDATE schedule SET results = results - 1, forgotten_until = MAX(forgotten_until, ?) WHERE id = ?"
_END: Final = "UPDATE time_result SET state = ? WHERE run_id = ?"
_OF_BACKFILL: Final = """
SELECT json_extract(plan, '$.scheduled.schedule_id') FROM run WHERE id = ? AND is_backfill AND json_valid(plan)
"""
_UNFINISHED: Final = """
SELECT run.name, run.number FROM time_result JOIN run ON run.id = run_id
WHERE time_result.schedule_id = ? AND time_result.nominal = ? AND run.finished_at IS NULL AND (? OR run.is_backfill)
"""
_ADOPT: Final = (
    f"""
    INSERT INTO time_result (schedule_id, nominal, run_id, state)
    SELECT schedule_id, nominal, run_id, '{TimeState.REMOVED}' FROM fire WHERE run_id IS NOT NULL AND outcome = 'ran'
    """,
    f"""
    WITH RECURSIVE tried (id, schedule_id) AS (
      SELECT run.id, schedule.id FROM run JOIN schedule ON schedule.id = run.schedule_id
      UNION ALL SELECT run.id, tried.schedule_id FROM tried JOIN run ON run.retry_of = tried.id)
    INSERT OR REPLACE INTO time_result (schedule_id, nominal, run_id, state)
    SELECT tried.schedule_id, nominal, id, IIF(finished_at IS NULL, '{TimeState.RUNNING}', state)
    FROM tried JOIN run USING (id) ORDER BY id
    """,
    f"""
    UPDATE schedule SET results = (SELECT COUNT(*) FROM time_result WHERE schedule_id = schedule.id),
      forgotten_until = (SELECT IIF(COUNT(*) < {limits.FIRES_KEPT}, 0, MIN(nominal) - 1) FROM fire
                         WHERE schedule_id = schedule.id)
    """,
)


def refuse_if_running(tx: Transaction, time: ScheduledTime | None) -> None:
    """PistageError `conflict` if a run for a past time would write the same data as another one at the same moment."""
    if reason := reason_to_wait(tx, time):
        raise PistageError(Code.CONFLICT, reason, hint="wait for it, or cancel it")


def reason_to_wait(tx: Transaction, time: ScheduledTime | None) -> str:
    """Names the unfinished run that a new one for this time would overlap; "" if there is none."""
    row = time and tx.db.execute(_UNFINISHED, (time.schedule_id, time.nominal, time.is_backfill)).fetchone()
    return f"{row[0]}#{row[1]} is for the same scheduled time, and has not ended" if row else ""


def note_run(tx: Transaction, run_id: str, plan: Plan, *, retry_of: str | None = None) -> None:
    """Let a new run decide the result of its scheduled time, if it has one and the schedule still exists."""
    if (time := plan.scheduled) is None:
        if retry_of is not None:  # of a run from before the upgrade
            sql = "UPDATE time_result SET run_id = ?, state = ? WHERE run_id = ?"
            tx.db.execute(sql, (run_id, TimeState.RUNNING, retry_of))
        return
    row = (run_id, TimeState.RUNNING, time.schedule_id, time.nominal)
    if not time.schedule_id or tx.db.execute(_REPLACE, row).rowcount:
        return
    for (count,) in tx.db.execute(_COUNT, (time.schedule_id,)).fetchall():
        tx.db.execute(_INSERT, row)
        if count > limits.TIME_RESULTS_KEPT:
            ((oldest,),) = tx.db.execute(_FORGET, (time.schedule_id,)).fetchall()
            tx.db.execute(_FORGOTTEN, (oldest, time.schedule_id))


def run_ended(tx: Transaction, run_id: str, state: State) -> None:
    """Call this once for each run with a scheduled time. Its backfill counts it, and has room for the next."""
    tx.db.execute(_END, (state, run_id))
    for (schedule_id,) in tx.db.execute(_OF_BACKFILL, (run_id,)).fetchall():
        tx.schedules += [schedule_id] if schedule_id else []  # a backfill may wait for this time
        record = backfill_rows.load(tx.db, schedule_id)
        if record is not None and run_id in record.running:
            running = tuple(one for one in record.running if one != run_id)
            backfill_rows.save(tx, replace(record, running=running, failed=record.failed + (state != State.SUCCEEDED)))


def adopt_earlier(tx: Transaction) -> None:
    """Take the results of earlier times from the runs and the history, when the cluster begins to keep them."""
    for statement in _ADOPT:
        tx.db.execute(statement)
