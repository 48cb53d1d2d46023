"""Makes a task with `wait.every` wait for its next probe, and deletes the records of its older probes.

A "probe" is one attempt of such a task. It checks a condition, and exits with the code `NOT_YET` if the task should be
tried again later.
"""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.limits import NOT_YET
from pistage.core.machine.outcome import TaskKey, Transaction, first_event_id
from pistage.core.machine.runs import waits
from pistage.core.machine.runs.logs import STEP_LOG_BYTES
from pistage.core.model import Result, State, check_transition
from pistage.core.plans.plan import FailureClass
from pistage.core.reasons import ReasonCode

_MAKE_PENDING: Final = """
UPDATE task SET state = 'pending', failures = '{}' WHERE run_id = ? AND position = ? RETURNING attempts, wait_until
"""
_IS_OVERDUE: Final = """
SELECT 1 FROM task WHERE run_id = ? AND position = ? AND wait_due_at IS NOT NULL AND wait_until <= ?
"""
# Parts of `_DELETABLE_PROBES`, in which `old` is the probe.
_LATER_ATTEMPTS: Final = "FROM attempt WHERE run_id = :run_id AND position = :position AND number > old.number"
_HAS_ARTIFACTS: Final = """
EXISTS (SELECT 1 FROM artifact WHERE run_id = :run_id AND position = :position AND attempt_id = old.id)
"""
# An agent removes a run's volumes and networks only if one of its attempts in that run is still recorded. So one of
# these two must hold. The unary `+` keeps SQLite from using an index on `agent_id`.
_AGENT_HAS_LATER_ATTEMPT: Final = f"EXISTS (SELECT 1 {_LATER_ATTEMPTS} AND +agent_id = old.agent_id)"
_RUN_HAS_NO_STORAGE: Final = """
(SELECT json_array_length(plan, '$.volumes') + json_array_length(plan, '$.networks') = 0 FROM run
 WHERE id = :run_id AND json_valid(plan))
"""
# Selects the probes of the task (:run_id, :position) up to the attempt :last_number that can be deleted. A fence is the
# Raft log index at which an attempt was assigned, so a probe's events lie between its own fence and the next one.
_DELETABLE_PROBES: Final = f"""
SELECT id, fence, (SELECT MIN(fence) {_LATER_ATTEMPTS}) AS next_fence
FROM attempt AS old WHERE run_id = :run_id AND position = :position AND number <= :last_number AND exit_code = {NOT_YET}
AND NOT {_HAS_ARTIFACTS} AND ({_AGENT_HAS_LATER_ATTEMPT} OR {_RUN_HAS_NO_STORAGE})
ORDER BY number
"""
# The statements that delete one probe. The first adds the size of its logs to the run, because the files remain.
_DELETE_PROBE: Final = (
    f"""UPDATE run SET probe_log_bytes = COALESCE(probe_log_bytes, 0)
      + (SELECT {STEP_LOG_BYTES} FROM step WHERE attempt_id = :id) WHERE id = :run_id""",
    "DELETE FROM step WHERE attempt_id = :id",
    "DELETE FROM test_report WHERE attempt_id = :id",
    "DELETE FROM task_summary WHERE run_id = :run_id AND position = :position AND attempt_id = :id",
    "DELETE FROM attempt WHERE id = :id",
    """DELETE FROM event WHERE run_id = :run_id AND id >= :first AND id < :end
      AND json_extract(fields, '$.task') = :task""",
)


def wait_again(tx: Transaction, key: TaskKey, result: Result) -> bool:
    """If the result of an attempt is a probe's "not yet", make its task pending again and return True."""
    is_not_yet = result.failure is FailureClass.FAILURE and result.exit_code == NOT_YET
    if not is_not_yet:
        return False
    wait = waits.load_wait(tx.db, key)
    if wait is None or not wait.every_s:
        return False
    check_transition(str(key), State.RUNNING, State.PENDING)
    [(attempts, until)] = tx.db.execute(_MAKE_PENDING, key.id).fetchall()
    waits.set_due(tx, key, min(until, tx.at + round(1000 * wait.every_s)))
    tx.has_due_waits = True
    reason = ReasonCode.WAITS_FOR_PROBE.of(attempts=attempts, every_s=wait.every_s, until=waits.time_text(until))
    waits.explain(tx, key, reason)
    _forget_probes(tx, key, attempts - limits.PROBES_KEPT)
    waits.park_if_idle(tx, key.run_id)
    return True


def is_overdue(tx: Transaction, key: TaskKey) -> bool:
    """Return whether a task is a probe whose deadline has passed, so that it gets no further attempt."""
    return tx.db.execute(_IS_OVERDUE, (*key.id, tx.at)).fetchone() is not None


def _forget_probes(tx: Transaction, key: TaskKey, last_number: int) -> None:
    """Delete the records of the task's probes up to the attempt `last_number`, except those that are still needed."""
    task = {"run_id": key.run_id, "position": key.position, "task": key.name}
    probes = tx.db.execute(_DELETABLE_PROBES, task | {"last_number": last_number}).fetchall()
    for attempt_id, fence, next_fence in probes:
        for sql in _DELETE_PROBE:
            probe = {"id": attempt_id, "first": first_event_id(fence), "end": first_event_id(next_fence)}
            tx.db.execute(sql, task | probe)
