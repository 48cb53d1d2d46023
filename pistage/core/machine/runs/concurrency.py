"""Enforces the limits of concurrency groups when runs are submitted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import cancellation
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.errors import Code, PistageError

# The runs that count for `overflow`. None does while they may be waiting for a backfill, so the group then queues.
_ACTIVE = """
SELECT id, name, number, git_ref FROM run
WHERE concurrency = ?1 AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL AND NOT is_backfill
AND NOT EXISTS (SELECT 1 FROM run WHERE concurrency = ?1 AND state = 'running' AND is_backfill)
ORDER BY created_at, rowid
"""
#: Each cancel may skip thousands of tasks while all masters wait. The next submission cancels the rest.
_CANCELS_MAX = 100


def stored_group(project: str, concurrency: Concurrency | None) -> str | None:
    """The name of a group in the state. Here and below `project` is a `group_space`: those share no groups."""
    return None if concurrency is None else f"{project}/{concurrency.group}"


def refuse_if_full(tx: Transaction, project: str, asked: Sequence[Concurrency | None]) -> None:
    """PistageError `conflict` if not all new runs fit into groups with `overflow: refuse`."""
    counts = Counter(one.group for one in asked if one is not None)
    for concurrency in dict.fromkeys(one for one in asked if one is not None and one.overflow is Overflow.REFUSE):
        active = tx.db.execute(_ACTIVE, (stored_group(project, concurrency),)).fetchall()
        if len(active) + counts[concurrency.group] > concurrency.limit:
            names = ", ".join(f"{name}#{number}" for _, name, number, _ in active[:5])
            raise PistageError(
                Code.CONFLICT,
                f"the concurrency group {concurrency.group!r} is full: at most {concurrency.limit} at one time"
                + (f", and {names} {'is' if len(active) == 1 else 'are'} not over" if active else ""),
                hint="wait for them, cancel one, or submit with overflow: queue",
            )


def cancel_excess(
    tx: Transaction, project: str, made: Iterable[Concurrency | None], newest: str, ref: str | None = None
) -> None:
    """Cancel the oldest runs above the limit of groups with `overflow: cancel-old`. `newest` is for the reason.

    For a run of a repository only runs of its `ref` count; it waits for those of others.
    """
    asking = [one for one in made if one is not None and one.overflow is Overflow.CANCEL_OLD]
    for concurrency in dict.fromkeys(asking):
        rows = tx.db.execute(_ACTIVE, (stored_group(project, concurrency),)).fetchall()
        active = [run_id for run_id, _, _, its_ref in rows if ref in {None, its_ref}]
        for run_id in active[: min(_CANCELS_MAX, max(0, len(active) - concurrency.limit))]:
            reason = f"{newest} took its place in the concurrency group {concurrency.group!r}"
            cancellation.cancel_now(tx, run_id, reason)
