"""Stores the Markdown summary of each task's latest attempt, within the limit for a run."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.attempt_events import WrittenSummary
from pistage.core.machine.outcome import Transaction

# Every summary counts as at least 1 KiB, which bounds the number of rows that this reads.
_USED: Final = f"""
SELECT TOTAL(MAX(size, {limits.KIB})) FROM task_summary INDEXED BY task_summary_sizes
WHERE run_id = ? AND size > 0 AND position != ?
"""
_STORE: Final = """
INSERT OR REPLACE INTO task_summary (run_id, position, attempt_id, size, is_truncated, markdown)
VALUES (?, ?, ?, ?, ?, ?)
"""


def store(tx: Transaction, attempt_id: str, summary: WrittenSummary) -> None:
    """Replace the summary of the attempt's task. Text beyond the limit for the task or its run is dropped."""
    task = tx.db.execute("SELECT run_id, position FROM attempt WHERE id = ?", (attempt_id,)).fetchone()
    (used,) = tx.db.execute(_USED, tuple(task)).fetchone()
    kept = summary.within(min(limits.SUMMARY_BYTES_MAX, max(0, limits.RUN_SUMMARIES_BYTES_MAX - int(used))))
    tx.db.execute(_STORE, (*task, attempt_id, len(kept.markdown.encode()), kept.is_truncated, kept.markdown))
