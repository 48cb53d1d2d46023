"""Begins the waits of tasks, and parks the runs that do nothing but wait.

A task with the key `wait` waits for one of three things: a time, the runs of other pipelines (`runs`), or the success
of its own steps, which are repeated at an interval (`every_s`). A parked run does not count towards the limits of its
queue and its project.

A task waits in the state `pending`. Its deadline, `wait_until`, is written once. The leader checks the task again at
`wait_due_at`, and the module `due_waits` applies the result. `wait_schedules` lists the schedules whose results make
the leader check the task earlier.
"""

from __future__ import annotations

import sqlite3
from datetime import UTC, datetime
from typing import Final

from pistage.core import codec
from pistage.core.changes import RunActivated, RunParked
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.runs.untrusted import STARTED_RUNS
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.plans.waits import Wait
from pistage.core.reasons import Reason, ReasonCode

_DUE_AT_ONCE: Final = 0  # a `wait_due_at` that has always passed
_ANY_SCHEDULE: Final = "[]"  # the `wait_schedules` of a task that the results of every schedule may concern
#: SQL expression for queries on `task`: the JSON of its `Wait`, or NULL. `SPEC` is the JSON of the whole task. The text
#: search with `instr` avoids parsing that JSON for the many tasks that have no wait.
WAIT: Final = f"""IIF(instr({SPEC}, '"wait":{{') AND json_valid({SPEC}), json_extract({SPEC}, '$.wait'), NULL)"""
#: SQL expression for queries on `run`: whether its plan has a `run_timeout`.
HAS_DEADLINE: Final = "IIF(json_valid(plan), json_extract(plan, '$.run_timeout_s'), NULL) NOT NULL"
#: Selects the running runs that have a `run_timeout`, each with its `deadline` in ms. `reason = ''` leaves out a run
#: that has timed out already, but is still running so that its deployment can finish.
RUN_DEADLINES: Final = f"""
SELECT id, started_at, started_at + CAST(1000 * json_extract(plan, '$.run_timeout_s') AS INTEGER) AS deadline
FROM run INDEXED BY run_by_deadline
WHERE state = 'running' AND cancel_reason IS NULL AND {HAS_DEADLINE} AND reason = ''
"""
_BEGIN: Final = """
UPDATE task SET wait_since = ?, wait_until = ?, wait_due_at = ?, wait_schedules = ?, wait_version = 0
WHERE run_id = ? AND position = ? AND wait_until IS NULL
"""
# Stores the reason ?1 in the task at position ?3 of the run ?2. It changes no row if the reason is the same.
_EXPLAIN: Final = "UPDATE task SET reason = ?1 WHERE run_id = ?2 AND position = ?3 AND reason != ?1"
# Parks the run ?1 if it has a waiting task, no queued or running task, and no deployment. A run that deploys must keep
# its slot in the queue. Otherwise a second run could take the slot and wait for an environment that the parked run has
# locked, and neither run could continue.
_PARK: Final = """
UPDATE run SET is_parked = 1 WHERE id = ?1 AND state = 'running' AND is_parked IS NULL
AND NOT EXISTS (SELECT 1 FROM task WHERE state IN ('queued', 'running') AND run_id = ?1)
AND EXISTS (SELECT 1 FROM task WHERE state = 'pending' AND run_id = ?1 AND wait_until IS NOT NULL)
AND NOT EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1)
"""


def hold_back(tx: Transaction, key: TaskKey) -> bool:
    """Begin the wait of a task that is otherwise ready. Return whether the task must stay pending."""
    if (wait := load_wait(tx.db, key)) is None:
        return False
    until = tx.at + round(1000 * wait.duration_s) if wait.until is None else wait.until
    due_at = _DUE_AT_ONCE if wait.runs else until  # the awaited runs may have finished already
    schedules = _ANY_SCHEDULE if wait.runs else None
    tx.db.execute(_BEGIN, (tx.at, until, due_at, schedules, *key.id))
    tx.has_due_waits = True
    waits_for_time = not wait.runs and not wait.every_s
    if waits_for_time:
        explain(tx, key, ReasonCode.WAITS_FOR_TIME.of(until=time_text(until)))
    return not wait.every_s  # with `every`, the task's steps do the checking, so it is queued now


def load_wait(db: sqlite3.Connection, key: TaskKey) -> Wait | None:
    """Return what a task waits for, or None if it has no `wait` or the stored JSON is corrupt."""
    (text,) = db.execute(f"SELECT {WAIT} FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    wait: Wait | None = text and codec.from_json_or_none(Wait, text)
    return wait


def set_due(tx: Transaction, key: TaskKey, at: int | None) -> None:
    """Set when the leader reads a waiting task again. None ends the wait."""
    tx.db.execute("UPDATE task SET wait_due_at = ? WHERE run_id = ? AND position = ?", (at, *key.id))


def explain(tx: Transaction, key: TaskKey, reason: Reason) -> None:
    """Record what a task waits for."""
    stored = stored_reason(tx, reason)
    if tx.db.execute(_EXPLAIN, (stored, *key.id)).rowcount:
        tx.record(key.run_id, "task_waits", task=key.name, reason=stored)


def time_text(at: int) -> str:
    return f"{datetime.fromtimestamp(at // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def park_if_idle(tx: Transaction, run_id: str) -> None:
    """Free a run's slot in its queue and its project if the run only waits. An awaited run may need that slot."""
    if tx.db.execute(_PARK, (run_id,)).rowcount:
        tx.changes.append(RunParked(run_id))


def unpark(tx: Transaction, run_id: str) -> None:
    """Give a parked run a slot in its queue and its project again. The caller has checked that a slot is free."""
    tx.db.execute("UPDATE run SET is_parked = NULL WHERE id = ?", (run_id,))
    tx.changes.append(RunActivated(*tx.db.execute(f"{STARTED_RUNS} WHERE id = ?", (run_id,)).fetchone()))
