"""Enforces the limits of concurrency groups when runs are submitted.

A group's `overflow` policy says what happens to a new run if the group is full:

- `queue`: it waits. The scheduler enforces that.
- `refuse`: its submission fails. See `refuse_if_full`.
- `cancel-old`: the oldest runs are cancelled. See `cancel_excess`.

A backfill runs a schedule for past dates. A run that arrives during a backfill waits whatever the policy is, and is
marked with `is_delayed`. See `_queue_behind_backfill`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import cancellation
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.core.reasons import ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# SQL condition for a group's "active" runs, which count towards its `overflow` policy. In all queries that use this
# condition, ?1 is the stored name of the group.
_COUNTS = "concurrency = ?1 AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL AND NOT is_backfill"
_ACTIVE = f"SELECT id, name, number, git_ref FROM run WHERE {_COUNTS} ORDER BY created_at, rowid"
_RUNNING_BACKFILL = "SELECT 1 FROM run WHERE concurrency = ? AND state = 'running' AND is_backfill"
# Selects two counts. The first is the number of active runs that a backfill has delayed. The second is how many of
# these were created after another active run had started. Those would have had to wait even without the backfill.
# Neither count includes runs that only wait for approvals, for which `idle_since` is set.
_DELAYED = f"""
SELECT COUNT(*), TOTAL(created_at > (SELECT MIN(started_at) FROM run WHERE {_COUNTS}))
FROM run WHERE {_COUNTS} AND is_delayed AND idle_since IS NULL
"""
# Sets `is_delayed` of all active runs to ?2.
_MARK = f"UPDATE run SET is_delayed = ?2 WHERE {_COUNTS} AND is_delayed != ?2"
# Selects the active runs that have a newer deployment than a retry. ?2 is the id of the retry, and ?3 is the id of the
# run that it retries.
# - Despite its name, a greater `age` means a newer deployment. A retry's deployments have the age of the original run.
# - If the retry has no deployment, the comparison of ages is NULL. `COALESCE` then falls back to the order of creation:
#   a run counts as newer if it was created after the retried run.
_DEPLOYING_LATER = f"""
SELECT id FROM run WHERE {_COUNTS} AND EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id AND COALESCE(
  age > (SELECT MAX(age) FROM deployment WHERE run_id = ?2), run.rowid > (SELECT rowid FROM run WHERE id = ?3)))
"""
#: Limits the cancellations per command, since each may skip thousands of tasks while all masters wait. The next
#: submission cancels the rest.
_CANCELS_MAX = 100
_NAMED_MAX = 5  # runs that an error message names


def stored_group(project: str, concurrency: Concurrency | None) -> str | None:
    """Return the name under which a run's concurrency group is stored, or None if the run has no group.

    The name is prefixed with `project`, so that unrelated groups with equal names do not collide. Throughout this
    module, `project` is the prefix from `Origin.group_space`, which differs for each project, repository and external
    contributor.
    """
    return None if concurrency is None else f"{project}/{concurrency.group}"


def refuse_if_full(tx: Transaction, project: str, asked: Sequence[Concurrency | None]) -> None:
    """Raise PistageError `conflict` if the new runs would exceed the limit of a group with `overflow: refuse`."""
    limited = [one for one in asked if one is not None]
    counts = Counter(one.group for one in limited)
    refusing = dict.fromkeys(one for one in limited if one.overflow is Overflow.REFUSE)
    for concurrency in refusing:
        active = tx.db.execute(_ACTIVE, (stored_group(project, concurrency),)).fetchall()
        is_full = len(active) + counts[concurrency.group] > concurrency.limit
        if is_full and not _queue_behind_backfill(tx, project, concurrency):
            names = ", ".join(f"{name}#{number}" for _, name, number, _ in active[:_NAMED_MAX])
            raise PistageError(
                Code.CONFLICT,
                f"the concurrency group {stable_repr(concurrency.group)} is full: "
                f"at most {concurrency.limit} at one time"
                + (f", and {names} {'is' if len(active) == 1 else 'are'} not over" if active else ""),
                hint="wait for them, cancel one, or submit with overflow: queue",
            )


def cancel_excess(
    tx: Transaction,
    project: str,
    made: Iterable[Concurrency | None],
    newest: str,
    ref: str | None = None,
    *,
    spared: Container[str] = (),
) -> None:
    """Cancel the oldest runs in each concurrency group that has `overflow: cancel-old` and exceeds its limit.

    `made` holds the concurrency settings of the runs that were just created. `newest` is the name of the newest run,
    for use in the cancellation reason. If that run belongs to a repository, only runs of the Git ref `ref` are counted
    and cancelled, and the new run waits for the runs of other refs. It also waits for the runs in `spared`.
    A retry passes its `newer_deploying_runs` there, so that it never cancels the deployment of something newer.

    Call this function for every new run, because it also marks the runs that have to wait behind a backfill.
    """
    # Groups with `refuse` are included only so that their runs are marked.
    cancelling_or_refusing = [one for one in made if one is not None and one.overflow is not Overflow.QUEUE]
    for concurrency in dict.fromkeys(cancelling_or_refusing):  # without duplicates, in order
        is_behind_backfill = _queue_behind_backfill(tx, project, concurrency)  # also marks the runs that must wait
        if is_behind_backfill or concurrency.overflow is Overflow.REFUSE:
            continue
        rows = tx.db.execute(_ACTIVE, (stored_group(project, concurrency),)).fetchall()
        active = [run_id for run_id, _, _, its_ref in rows if ref is None or its_ref == ref]
        excess = min(_CANCELS_MAX, max(0, len(active) - concurrency.limit))
        for run_id in active[:excess]:
            if run_id not in spared:
                cancellation.cancel_outdated(tx, run_id, ReasonCode.SUPERSEDED.of(run=newest, group=concurrency.group))


def newer_deploying_runs(tx: Transaction, retry_id: str, retried_id: str) -> set[str]:
    """Return the active runs in a retry's concurrency group that deploy something newer than the retry would."""
    (group,) = tx.db.execute("SELECT concurrency FROM run WHERE id = ?", (retry_id,)).fetchone()
    if group is None or command_version(tx.db) < versions.HELD_DEPLOYMENTS_SINCE:  # older masters spare no run
        return set()
    return {run_id for (run_id,) in tx.db.execute(_DEPLOYING_LATER, (group, retry_id, retried_id))}


def _queue_behind_backfill(tx: Transaction, project: str, concurrency: Concurrency) -> bool:
    """Return whether new runs of a concurrency group must queue behind a backfill, and update `is_delayed` to match.

    A backfill runs a schedule for past dates. While one of its runs is in progress, new runs queue whatever the group's
    `overflow` policy is, and are marked with `is_delayed`. The policy applies again once the marked runs have finished.

    The policy applies sooner if the group would be full even without the backfill, so that `cancel-old` still stops a
    run that hangs.
    """
    group = stored_group(project, concurrency)
    delayed, waiting_anyway = tx.db.execute(_DELAYED, (group,)).fetchone()
    is_backfill_running = tx.db.execute(_RUNNING_BACKFILL, (group,)).fetchone() is not None
    has_backlog = delayed > 0 and waiting_anyway < concurrency.limit
    is_behind = is_backfill_running or has_backlog
    if is_behind or delayed:  # set the marks, or clear them now that the backlog is over
        tx.db.execute(_MARK, (group, is_behind))
    return is_behind
