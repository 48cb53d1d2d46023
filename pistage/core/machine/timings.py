"""Collects metrics on how long attempts wait for an agent, and how long they then occupy that agent.

An attempt is measured only once its first step starts. Until then, the attempt can still move to another agent, so its
task counts as waiting.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from pistage.core.commands import AttemptWaits, versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import AttemptTiming, Transaction

#: The columns that `note_step` and `note_end` need. Callers add them to an existing query. They are: whether a step of
#: the attempt has started, when the task became ready, when the attempt got its place on an agent, and three labels
#: for the metrics.
COLUMNS: Final = """
EXISTS (SELECT 1 FROM step WHERE step.attempt_id = attempt.id AND step.started_at IS NOT NULL), task.ready_at,
COALESCE(attempt.placed_at, attempt.started_at, attempt.assigned_at), run.queue, run.project, task.demand
"""


def note_wait(tx: Transaction, event: AttemptWaits) -> None:
    """Record when an attempt stopped waiting for capacity on its agent, such as a pod waiting for a node."""
    is_wait_over = not event.reason  # while the attempt waits, `reason` says what it waits for
    if is_wait_over and not event.is_pull and command_version(tx.db) >= versions.METRICS_SINCE:
        tx.db.execute("UPDATE attempt SET placed_at = ? WHERE id = ?", (event.at, event.attempt_id))


def note_step(tx: Transaction, columns: Sequence[Any]) -> None:
    """Record for metrics how long an attempt waited for an agent, if the step that is starting is its first.

    `columns` holds the attempt's times and metric labels. The caller must read them before it marks the step as
    started.
    """
    has_begun, ready_at, placed_at, *labels = columns
    if not has_begun:
        tx.timings.append(AttemptTiming("wait", max(0, placed_at - ready_at), *labels))


def note_end(tx: Transaction, columns: Sequence[Any], at: int) -> None:
    """Record for metrics how long a finished attempt occupied its agent, unless none of its steps started."""
    has_begun, _, placed_at, *labels = columns
    if has_begun:
        tx.timings.append(AttemptTiming("duration", max(0, at - placed_at), *labels))
