"""Stores the metadata of run logs: size, retention policies, pins, deletion and archiving.

The logs themselves are in files. Names in the database and in commands call them a run's "output".

A run can take over a task's result from an earlier run, in a retry or through `reuse`. It then shows the earlier run's
logs for that task. The table `kept_task` records this, with the earlier run in `kept_from`. The queries below call the
later run the `reader`.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import commands as c
from pistage.core.machine.deployments import IS_RELEASE
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import artifacts_and_caches, stored_bytes
from pistage.core.model import COUNT_MAX
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: SQL expression: whether the logs of `run` are still needed. They are if a pinned or unfinished run has taken over one
#: of its tasks, or if `run` deployed a release that a rollback may return to.
ARE_LOGS_NEEDED: Final = f"""
(EXISTS (SELECT 1 FROM kept_task JOIN run AS reader ON reader.id = kept_task.run_id
         WHERE kept_from = run.id AND (reader.finished_at IS NULL OR reader.is_pinned = 1)) OR {IS_RELEASE})
"""
#: SQL expression: whether another run, whose own logs still exist, has taken over a task of `run` through `reuse`.
#: `kept_position` is set only for a reused result.
IS_REUSED: Final = """
EXISTS (SELECT 1 FROM kept_task JOIN run AS reader ON reader.id = kept_task.run_id
        WHERE kept_from = run.id AND kept_position IS NOT NULL AND reader.output_dropped_at IS NULL)
"""
#: SQL condition for the runs that retention applies to. A partial index has the same condition.
IS_SUBJECT_TO_RETENTION: Final = "run.finished_at IS NOT NULL AND run.output_dropped_at IS NULL AND run.is_pinned = 0"
#: SQL aggregate over `step`: the stored bytes of stdout and stderr, which are their lengths minus what is missing.
#: It uses TOTAL instead of SUM: reported sizes could overflow an integer, and an error here would crash every master.
STEP_LOG_BYTES: Final = """
TOTAL(MAX(0, COALESCE(step.stdout_bytes, 0) - COALESCE(step.stdout_missing, 0))
    + MAX(0, COALESCE(step.stderr_bytes, 0) - COALESCE(step.stderr_missing, 0)))
"""
# Selects the size of a run's logs. ?1 is the run's id. A task that polls a condition makes many attempts ("probes"),
# and the steps of the older ones are deleted. `probe_log_bytes` holds the size of their logs.
_TOTAL = f"""
SELECT {STEP_LOG_BYTES} + (SELECT TOTAL(probe_log_bytes) FROM run WHERE id = ?1)
FROM attempt JOIN step ON step.attempt_id = attempt.id WHERE attempt.run_id = ?1
"""
_PUT = """
INSERT INTO retention (project, name, age_ms, bytes_max, runs_max, history_age_ms, history_runs_max)
VALUES (?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (project, name) DO UPDATE
SET age_ms = excluded.age_ms, bytes_max = excluded.bytes_max, runs_max = excluded.runs_max,
    history_age_ms = excluded.history_age_ms, history_runs_max = excluded.history_runs_max
"""
_ARCHIVED = "INSERT INTO archived (run_id, url, place, at) VALUES (?, ?, ?, ?) ON CONFLICT (run_id) DO NOTHING"
_DROP = f"""
UPDATE run SET output_dropped_at = ?, output_dropped_reason = ?
WHERE id = ? AND {IS_SUBJECT_TO_RETENTION} AND NOT {ARE_LOGS_NEEDED} AND NOT {IS_REUSED}
RETURNING output_bytes
"""


def stored_log_bytes(db: sqlite3.Connection, run_id: str) -> int:
    """Return the size of a run's logs in bytes, as reported for its finished steps."""
    (total,) = db.execute(_TOTAL, (run_id,)).fetchone()
    return min(int(total), COUNT_MAX)


def pin(tx: Transaction, command: c.PinRun) -> dict[str, object]:
    """Pin or unpin a run's logs. Logs that were already deleted cannot be pinned."""
    row = tx.db.execute(
        "SELECT is_pinned, output_dropped_at, output_dropped_reason FROM run WHERE id = ?", (command.run_id,)
    ).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {command.run_id}", hint="see pistage ps")
    was_pinned, dropped_at, reason = row
    if command.is_pinned and dropped_at is not None:
        raise PistageError(Code.CONFLICT, f"its output was dropped: {reason}", hint="run it again: pistage retry RUN")
    is_new = bool(was_pinned) is not command.is_pinned
    if is_new:
        tx.db.execute("UPDATE run SET is_pinned = ? WHERE id = ?", (int(command.is_pinned), command.run_id))
        tx.record(command.run_id, "run_pinned" if command.is_pinned else "run_unpinned", owner=command.owner)
    return {"is_new": is_new}


def put_retention(tx: Transaction, command: c.PutRetention) -> dict[str, object]:
    """Set a pipeline's retention policy."""
    bounds = command.retention
    of_output = (bounds.age_ms, bounds.bytes_max, bounds.runs_max)
    of_runs = (bounds.history_age_ms, bounds.history_runs_max)
    tx.db.execute(_PUT, (command.project, command.name, *of_output, *of_runs))
    return {}


def delete_retention(tx: Transaction, command: c.DeleteRetention) -> dict[str, object]:
    """Delete a pipeline's own retention policy, so that the project's default policy applies to it.

    If the command names the default policy itself, the built-in defaults apply instead.
    """
    gone = tx.db.execute("DELETE FROM retention WHERE project = ? AND name = ?", (command.project, command.name))
    if gone.rowcount == 0:
        raise PistageError(
            Code.NOT_FOUND,
            f"nothing was said about the output of {stable_repr(command.name)}",
            hint="see pistage retention ls",
        )
    return {}


def drop(tx: Transaction, command: c.DropOutput) -> dict[str, object]:
    """Mark the logs of the runs that the command lists as deleted, so that every master removes the files.

    A run is skipped if it has changed since the leader chose its logs for deletion. In the result, `dropped` lists the
    runs that were marked.
    """
    for one in command.drops:
        for (output_bytes,) in tx.db.execute(_DROP, (tx.at, one.reason, one.run_id)).fetchall():
            stored_bytes.count_for_run(tx, one.run_id, -(output_bytes or 0))
            tx.dropped.append(one.run_id)
            artifacts_and_caches.delete_artifacts_with_logs(tx, one.run_id)
            tx.record(one.run_id, "output_dropped", reason=one.reason)
    return {"dropped": list(tx.dropped)}


def archive(tx: Transaction, command: c.ArchiveOutput) -> dict[str, object]:
    """Record that the logs of finished runs are in the archive.

    Logs that were deleted in the meantime are removed from the archive later.
    """
    for run_id in command.run_ids:
        removed = tx.db.execute("SELECT 1 FROM removed_run WHERE id = ?", (run_id,)).fetchone()
        ended = tx.db.execute("SELECT 1 FROM run WHERE id = ? AND finished_at IS NOT NULL", (run_id,)).fetchone()
        if removed or ended:
            added = tx.db.execute(_ARCHIVED, (run_id, command.url, command.place, tx.at))
            if ended and added.rowcount:
                tx.record(run_id, "output_archived", url=command.url)
    return {}


def forget_archive(tx: Transaction, command: c.ForgetArchive) -> dict[str, object]:
    """Record that the archive no longer holds the logs of the runs that the command lists."""
    tx.db.executemany("DELETE FROM archived WHERE run_id = ?", [(run_id,) for run_id in command.run_ids])
    return {}
