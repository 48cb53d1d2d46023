"""Measures how long attempts wait for a place, and how long they hold it, for the metrics.

An attempt counts from the start of its first step: until then it may still move, and its task goes on waiting.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from pistage.core.commands import AttemptWaits, versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import AttemptTiming, Transaction

#: What `note_step` and `note_end` need of attempt, task and run. Callers add it to a query that they make anyway.
COLUMNS: Final = """
EXISTS (SELECT 1 FROM step WHERE step.attempt_id = attempt.id AND step.started_at IS NOT NULL), task.ready_at,
COALESCE(attempt.placed_at, attempt.started_at, attempt.assigned_at), run.queue, run.project, task.demand
"""


def note_wait(tx: Transaction, event: AttemptWaits) -> None:
    """An attempt that waited on its agent, as a pod does for a node, has its place when that wait ends."""
    if not event.reason and not event.is_pull and command_version(tx.db) >= versions.METRICS_SINCE:
        tx.db.execute("UPDATE attempt SET placed_at = ? WHERE id = ?", (event.at, event.attempt_id))


def note_step(tx: Transaction, columns: Sequence[Any]) -> None:
    """A step starts. `columns` were read before that."""
    has_begun, ready_at, placed_at, *labels = columns
    if not has_begun:
        tx.timings.append(AttemptTiming("wait", max(0, placed_at - ready_at), *labels))


def note_end(tx: Transaction, columns: Sequence[Any], at: int) -> None:
    """An attempt ends."""
    has_begun, _, placed_at, *labels = columns
    if has_begun:
        tx.timings.append(AttemptTiming("duration", max(0, at - placed_at), *labels))
