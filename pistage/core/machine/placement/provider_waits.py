"""Decides how long a task waits during an outage of its Git provider.

If an attempt cannot reach the provider before its first step, the attempt is "returned": the task is queued again and
tried later. That does not count against the task's retries, and the agent is free for other work meanwhile.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.plans.plan import Backoff

#: Every try is an attempt that starts containers, so half an hour should take no more than about twenty.
BACKOFF: Final = Backoff(initial_s=5.0, max_s=120.0, jitter=0.2)

# ?1 is the run's id, ?2 the task's position, and ?3 the id of the task's current attempt.
#
# The query reads the attempts that were returned during the current outage. They have the failure `pull`. The subquery
# finds the last earlier attempt that was not returned, and only the attempts after that one belong to this outage.
#
# The columns are: when the first of those attempts ended (NULL if there are none), their number, and whether the
# current attempt has started a step.
_OUTAGE: Final = """
SELECT MIN(finished_at), COUNT(*),
  EXISTS (SELECT 1 FROM step WHERE attempt_id = ?3 AND started_at IS NOT NULL)
FROM attempt WHERE run_id = ?1 AND position = ?2 AND is_returned AND failure = 'pull' AND number > (
  SELECT COALESCE(MAX(number), 0) FROM attempt
  WHERE run_id = ?1 AND position = ?2 AND is_returned IS NULL AND id != ?3)
"""


def deadline_and_tries(tx: Transaction, key: TaskKey, attempt_id: str, wait_ms: int) -> tuple[int, int] | None:
    """Return when a task stops waiting, and the number of its earlier tries. Return None if a step has started."""
    run_id, position = key.id
    first_return_at, tries, has_begun = tx.db.execute(_OUTAGE, (run_id, position, attempt_id)).fetchone()
    if has_begun:
        return None
    outage_began_at = min(first_return_at, tx.at) if first_return_at else tx.at
    return outage_began_at + wait_ms, tries
