"""Decides how long a task waits during an outage of its Git provider.

An attempt that meets the outage is returned before its first step. It spends no retry, and frees its agent.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.plans.plan import Backoff

#: Every try is an attempt that starts containers, so half an hour should take no more than about twenty.
BACKOFF: Final = Backoff(initial_s=5.0, max_s=120.0, jitter=0.2)

# For the task ?1, ?2 (its run and position) and its current attempt ?3, selects when the outage began, how many
# attempts it has returned, and whether the current attempt has started a step. Those attempts have the failure `pull`.
# They count only since the last attempt that was not returned, which got past the provider or spent a retry.
_OUTAGE: Final = """
SELECT MIN(finished_at), COUNT(*),
  EXISTS (SELECT 1 FROM step WHERE attempt_id = ?3 AND started_at IS NOT NULL)
FROM attempt WHERE run_id = ?1 AND position = ?2 AND is_returned AND failure = 'pull' AND number > (
  SELECT COALESCE(MAX(number), 0) FROM attempt
  WHERE run_id = ?1 AND position = ?2 AND is_returned IS NULL AND id != ?3)
"""


def deadline_and_tries(tx: Transaction, key: TaskKey, attempt_id: str, wait_ms: int) -> tuple[int, int] | None:
    """Return when a task stops waiting, and the number of its earlier tries. Return None if a step has started."""
    since, tries, has_begun = tx.db.execute(_OUTAGE, (*key.id, attempt_id)).fetchone()
    if has_begun:
        return None
    outage_began_at = min(since, tx.at) if since else tx.at
    return outage_began_at + wait_ms, tries
