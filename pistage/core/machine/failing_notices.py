"""Tracks the notification channels and `notify` URLs whose latest notification was not delivered, for monitoring."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction

#: SQL condition: a failure is still relevant. The failure of a channel ("receiver") is relevant while that channel
#: exists. Pistage does not learn when a URL is removed from a pipeline file, so any other failure expires: it is
#: relevant only if it happened after the time ?1.
IS_CURRENT: Final = """(failing_notice.at > ?1 OR EXISTS (
  SELECT 1 FROM receiver WHERE receiver.project = failing_notice.project AND name = failing_notice.receiver))"""
# The first four columns identify the destination: (project, channel, '', 0) for a channel, and (project, '', pipeline,
# index in `notify`) for a URL in a pipeline file.
_RESULT: Final = """
SELECT project, COALESCE(receiver, ''), IIF(receiver IS NULL, pipeline, ''), IIF(receiver IS NULL, notify, 0),
  state = 'delivered', reason
FROM delivery WHERE run_id = ? AND position = ?
"""
_NOTE: Final = """
INSERT OR REPLACE INTO failing_notice (project, receiver, pipeline, notify, reason, at) VALUES (?, ?, ?, ?, ?, ?)
"""
_CLEAR: Final = "DELETE FROM failing_notice WHERE (project, receiver, pipeline, notify) = (?, ?, ?, ?)"


def note_result(tx: Transaction, run_id: str, position: int) -> None:
    """Record whether the destination of a notification is failing, after an attempt to deliver it."""
    if command_version(tx.db) < versions.FAILING_NOTICES_SINCE:
        return
    *destination, is_delivered, reason = tx.db.execute(_RESULT, (run_id, position)).fetchone()
    if is_delivered:
        tx.db.execute(_CLEAR, destination)
    else:
        expired_until = tx.at - limits.NOTICE_AGE_MAX_MS
        tx.db.execute(f"DELETE FROM failing_notice WHERE NOT {IS_CURRENT}", (expired_until,))
        tx.db.execute(_NOTE, (*destination, reason, tx.at))


def clear(tx: Transaction, project: str, receiver: str) -> None:
    """Forget the failure of a channel that was replaced, removed or tested successfully."""
    tx.db.execute(_CLEAR, (project, receiver, "", 0))  # a channel has no pipeline and no index in `notify`
