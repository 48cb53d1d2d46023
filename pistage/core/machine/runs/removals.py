"""Deletes finished runs from the state. Run numbers are not reused.

A run can show a task of an earlier run instead of running it: a retry carries tasks over, and `reuse` takes an earlier
result. The table `kept_task` lists such tasks. `kept_from` is the earlier run, and only `reuse` sets `kept_position`.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine import commit_statuses, deployments
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.history import details
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.machine.runs import stored_bytes
from pistage.core.model import State
from pistage.core.retention import REMOVALS_KNOWN_MS

#: SQL expression: whether a later run carried over or reused tasks of `run`. The later run must be deleted first.
IS_SHOWN: Final = "EXISTS (SELECT 1 FROM kept_task WHERE kept_from = run.id)"
#: SQL expression: whether an `after` trigger for `run` is still due.
IS_FOLLOWED: Final = "EXISTS (SELECT 1 FROM after_due WHERE after_due.run_id = run.id AND after_due.outcome = '')"
#: SQL expression: whether the final commit status of `run` is not yet posted. Deleting the run would leave it pending.
IS_UNPOSTED: Final = "EXISTS (SELECT 1 FROM commit_status WHERE commit_status.run_id = run.id AND NOT is_final)"
#: SQL expression: the latest expiry time of the artifacts of `run` that have a `keep` period, or NULL if none do.
KEPT_UNTIL: Final = "(SELECT MAX(kept_until) FROM artifact WHERE artifact.run_id = run.id)"
# Selects what may prevent the deletion of a run. The parameters are the current time and the run's id.
_RUN = f"SELECT state, is_pinned, {IS_SHOWN}, {IS_FOLLOWED}, {IS_UNPOSTED}, {KEPT_UNTIL} > ? FROM run WHERE id = ?"
# Selects the title, such as "Build#7", of the newest run that reuses a task's result from the given run.
_REUSED_BY = """
SELECT run.name || '#' || number FROM kept_task JOIN run ON run.id = run_id
WHERE kept_from = ? AND kept_position IS NOT NULL ORDER BY run_id DESC LIMIT 1
"""
_WAITING = "SELECT position FROM delivery WHERE run_id = ? AND state = 'waiting' ORDER BY position"
_ROWS = (
    "DELETE FROM hold WHERE run_id = ?",
    "DELETE FROM kept_task WHERE run_id = ?",
    "DELETE FROM task_key WHERE run_id = ?",
    "DELETE FROM approval WHERE run_id = ?",
    "DELETE FROM delivery WHERE run_id = ?",
    "DELETE FROM last_result WHERE run_id = ?",
    "DELETE FROM task_result WHERE run_id = ?",
    "DELETE FROM artifact WHERE run_id = ?",
    "DELETE FROM run WHERE id = ?",
)


def remove(tx: Transaction, command: c.RemoveRuns) -> dict[str, object]:
    """Delete the runs that the command lists, except those that must be retained.

    In the result, `refused` has a reason and a hint for each retained run. Do not reword these texts: masters compare
    their results with each other, even across releases.
    """
    tx.db.execute("DELETE FROM removed_run WHERE at < ?", (tx.at - REMOVALS_KNOWN_MS,))
    refused: dict[str, tuple[str, str]] = {}
    for one in command.removals:
        if (why := _reason_to_keep(tx, one.run_id)) is not None:
            refused[one.run_id] = why
        else:
            remove_run(tx, one.run_id, one.reason)
    return {"removed": list(tx.dropped), "refused": refused}


def _reason_to_keep(tx: Transaction, run_id: str) -> tuple[str, str] | None:  # noqa: PLR0911 - one return per reason
    """Return why a run cannot be deleted, and a hint for the user. Return None if it can be deleted."""
    row = tx.db.execute(_RUN, (tx.at, run_id)).fetchone()
    if row is None:
        return "it is not there", "see pistage ps"
    state, is_pinned, is_shown_by_later_run, is_followed, is_unposted, has_unexpired_artifact = row
    if not State(state).is_terminal:
        return f"it is {state}", "pistage cancel ends it"
    if is_pinned:
        return "it is pinned", "pistage unpin lets it go"
    if is_shown_by_later_run:
        if (title := tx.db.execute(_REUSED_BY, (run_id,)).fetchone()) is not None:
            return f"{title[0]} reuses one of its tasks", "remove that run first"
        return "a retry of it shows tasks that were kept from it", "remove the retry first"
    if has_unexpired_artifact:
        return "an artifact of it has a time of its own ('keep')", "pistage artifact rm removes it"
    if is_followed:
        return "what comes after it has not begun yet", "try again in a second"
    return ("its forge has not been told of its end yet", "see pistage repo show") if is_unposted else None


def remove_run(tx: Transaction, run_id: str, reason: str) -> None:
    """Delete a finished run unconditionally, even if it is pinned or still referenced."""
    # The notifier must be informed that these notifications are not pending any more.
    tx.deliveries.extend((run_id, position) for (position,) in tx.db.execute(_WAITING, (run_id,)).fetchall())
    # A remote run is that of a user's uploaded working tree. Visitors of a public project do not hear of it.
    project, is_remote = tx.db.execute(f"SELECT project, {IS_REMOTE} FROM run WHERE id = ?", (run_id,)).fetchone()
    stored_bytes.count_for_run(tx, run_id, -stored_bytes.of_run(tx.db, run_id))
    commit_statuses.forget_run(tx, run_id)
    deployments.forget_run(tx, run_id)
    details.delete(tx.db, run_id)
    # A bundle holds an artifact's files. Each master updates its block index for the bundles that lose an artifact.
    tx.bundles.extend(bundle for (bundle,) in tx.db.execute("SELECT bundle FROM artifact WHERE run_id = ?", (run_id,)))
    for sql in _ROWS:
        tx.db.execute(sql, (run_id,))
    removal = (run_id, tx.at, reason[: limits.REASON_CHARS_MAX])
    tx.db.execute("INSERT INTO removed_run (id, at, reason) VALUES (?, ?, ?)", removal)
    tx.dropped.append(run_id)
    tx.subjects.append(Subject("run", project, run_id, is_gone=True, is_private=bool(is_remote)))
