"""Handles attempts that an agent gives back ("returns") before any step has started.

The task is queued again, and the attempt does not count as a failure.
"""

from __future__ import annotations

from typing import Final

from pistage.core.changes import AttemptReturned, GangBound
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.placement import colocation
from pistage.core.model import Result
from pistage.core.plans.plan import FailureClass

#: How often agents may give back the same task, by failure class. After that, it counts as a failure. The limit is
#: needed because the task is requeued without backoff, and most rejections would recur on every agent.
RETURNS_MAX: Final[dict[FailureClass | None, int]] = {FailureClass.LOST: 20, FailureClass.REFUSED: 2}
# The delay before a task with co-located tasks (a "gang") is rescheduled. Without it, the task would go straight back
# to the same agent, until that agent has given back the other tasks too.
_GANG_WAIT_MS: Final = 3_000
_AT_ONCE: Final = 0  # as the earliest time for rescheduling: no delay

# ?1 is the run's id, ?2 the task's position, and ?3 a failure class. The two subqueries count how often the task was
# returned with that failure class, and check whether its current attempt has started a step.
_RETURNED: Final = """
SELECT gang, ready_at,
  (SELECT COUNT(*) FROM attempt WHERE run_id = ?1 AND position = ?2 AND is_returned AND failure = ?3),
  EXISTS (SELECT 1 FROM step WHERE attempt_id = task.attempt_id AND started_at IS NOT NULL)
FROM task WHERE run_id = ?1 AND position = ?2
"""


def mark_returned(tx: Transaction, key: TaskKey, attempt_id: str, result: Result) -> tuple[int, int] | None:
    """Record that an agent gave back an attempt without starting it, so that the task can be queued again.

    Return two times. The first is when the task originally became ready, so that the `queue_timeout` does not restart.
    The second is the earliest time at which the task may be scheduled again.

    If a step has already started, or the task was given back too often, record nothing and return None.
    """
    run_id, position = key.id
    gang, ready_at, count, has_begun = tx.db.execute(_RETURNED, (run_id, position, result.failure)).fetchone()
    if has_begun or count >= RETURNS_MAX.get(result.failure, 0):
        return None
    is_still_bound = release(tx, key, attempt_id, gang)
    not_before = tx.at + _GANG_WAIT_MS if is_still_bound else _AT_ONCE
    return ready_at, not_before


def release(tx: Transaction, key: TaskKey, attempt_id: str, gang: str | None) -> bool:
    """Mark an attempt as returned, and return whether co-located tasks still bind its task to an agent."""
    tx.db.execute("UPDATE attempt SET is_returned = 1 WHERE id = ?", (attempt_id,))
    tx.changes.append(AttemptReturned(key.run_id, attempt_id))
    if gang is None:
        return False
    agent_id = colocation.agent_of(tx.db, key.run_id, gang)
    tx.changes.append(GangBound(key.run_id, gang, agent_id))
    return agent_id is not None
