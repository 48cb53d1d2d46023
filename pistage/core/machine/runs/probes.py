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

_SLEEP: Final = """
UPDATE task SET state = 'pending', failures = '{}' WHERE run_id = ? AND position = ? RETURNING attempts, wait_until
"""
_IS_OVERDUE: Final = """
SELECT 1 FROM task WHERE run_id = ? AND position = ? AND wait_due_at IS NOT NULL AND wait_until <= ?
"""
# Selects the "not yet" attempts of a task that can be deleted. The parameters are:
#   ?1  the run's id
#   ?2  the task's position
#   ?3  the highest attempt number to consider
# Each row has the attempt's id, its fence and the next attempt's fence. A fence is the Raft log index at which an
# attempt was assigned, so the attempt's events lie between the two fences.
# An attempt is selected only if both of these hold:
# 1. It has no artifacts (NOT EXISTS).
# 2. Its agent also ran a later attempt (EXISTS), or the run has no volumes or networks (json_array_length). An agent
#    removes a run's volumes and networks only if one of its attempts in that run is still recorded.
# The unary `+` keeps SQLite from using an index on `agent_id`.
_OLD: Final = f"""
SELECT id, fence, (SELECT MIN(fence) FROM attempt WHERE run_id = ?1 AND position = ?2 AND number > old.number)
FROM attempt AS old WHERE run_id = ?1 AND position = ?2 AND number <= ?3 AND exit_code = {NOT_YET}
AND NOT EXISTS (SELECT 1 FROM artifact WHERE run_id = ?1 AND position = ?2 AND attempt_id = old.id)
AND (EXISTS (SELECT 1 FROM attempt WHERE run_id = ?1 AND position = ?2 AND number > old.number
             AND +agent_id = old.agent_id)
  OR (SELECT json_array_length(plan, '$.volumes') + json_array_length(plan, '$.networks') = 0 FROM run
      WHERE id = ?1 AND json_valid(plan)))
ORDER BY number
"""
# The statements that delete one probe. The first adds the size of its logs to the run, because the files remain.
_FORGET: Final = (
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
    [(attempts, until)] = tx.db.execute(_SLEEP, key.id).fetchall()
    waits.set_due(tx, key, min(until, tx.at + round(1000 * wait.every_s)))
    tx.has_due_waits = True
    about = {"attempts": attempts, "every_s": wait.every_s, "until": waits.time_text(until)}
    waits.explain(tx, key, ReasonCode.WAITS_FOR_PROBE.of(**about))
    _forget_probes(tx, key, attempts - limits.PROBES_KEPT)
    waits.park_if_idle(tx, key.run_id)
    return True


def is_overdue(tx: Transaction, key: TaskKey) -> bool:
    """Return whether a task is a probe whose deadline has passed, so that it gets no further attempt."""
    return tx.db.execute(_IS_OVERDUE, (*key.id, tx.at)).fetchone() is not None


def _forget_probes(tx: Transaction, key: TaskKey, last_number: int) -> None:
    for attempt_id, fence, next_fence in tx.db.execute(_OLD, (*key.id, last_number)).fetchall():
        about = {"id": attempt_id, "run_id": key.run_id, "position": key.position, "task": key.name}
        for sql in _FORGET:
            tx.db.execute(sql, about | {"first": first_event_id(fence), "end": first_event_id(next_fence)})
