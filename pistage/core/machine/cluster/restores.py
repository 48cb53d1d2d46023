"""Prepares a restored or recovered state for use: marks it as restored, and skips counter values that may have been
used.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from pistage.core import codec
from pistage.core.commands import CancelRun, DropOutput
from pistage.core.machine import deployments, meta
from pistage.core.machine.commit_statuses import IS_AT_HEAD, UNPOSTED
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.placement import one_task_agents
from pistage.core.machine.runs import attempts, cancellation, due_afters, logs, matrix, stored_bytes
from pistage.core.machine.schedule_history import backfill_rows, schedule_followers
from pistage.core.machine.triggers import afters
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.retention import Drop
from pistage.value import Frozen

#: Selects the highest value of all counters: run numbers, versions of actions and secrets, and agent epochs. `meta`
#: adds the highest epoch of a removed agent, and the value from which counters continued after an earlier restore.
_HIGHEST: Final = f"""
SELECT COALESCE(MAX(number), 0) FROM (
  SELECT MAX(last_number) AS number FROM pipeline UNION ALL SELECT MAX(version) FROM action
  UNION ALL SELECT MAX(version) FROM secret UNION ALL SELECT MAX(epoch) FROM agent
  UNION ALL SELECT CAST(value AS INTEGER) FROM meta WHERE key IN ('epochs_gone', '{meta.COUNTED_FROM}'))
"""
_UNFINISHED: Final = "SELECT id FROM run WHERE finished_at IS NULL ORDER BY id DESC"
_DUE_AFTERS: Final = "SELECT after_id, run_id FROM after_due WHERE outcome = '' ORDER BY after_id, run_id"
_RUNNING: Final = f"""
SELECT task.attempt_id, {matrix.SPEC} FROM task JOIN attempt ON attempt.id = task.attempt_id
WHERE task.state = 'running' AND attempt.state IN ('queued', 'running') ORDER BY task.attempt_id
"""
#: Selects the runs that have kept a task's result from another run. The parameter is a JSON list of those other runs.
_REUSING: Final = """
SELECT DISTINCT run_id FROM kept_task WHERE kept_from IN (SELECT value FROM json_each(?)) AND kept_position IS NOT NULL
"""
# Posts the commit statuses of current refs again, because a retry that the restore lost may have left one pending. Tags
# are excluded: there may be thousands, and their statuses block no merge.
_POST_AGAIN: Final = f"UPDATE commit_status SET is_final = 0, posted = {UNPOSTED} WHERE event != 'tag' AND {IS_AT_HEAD}"


class RestoreMark(Frozen):
    """Marks a state as restored.

    `at` is the time of the restore and `state_at` the time of the state's last change, both in milliseconds UTC.
    """

    at: int
    state_at: int
    is_trial: bool = False


def mark_restored(db: sqlite3.Connection, mark: RestoreMark, *, skipped: int) -> None:
    """Mark a state database as restored from a backup, and advance its counters so that no number is issued twice.

    The counters are the run numbers and the agent epochs, which count an agent's restarts. Further values may have been
    issued since the backup, so all counters continue from the highest stored value plus `skipped`.

    Call this function only while no master has the database open.
    """
    meta.put(db, {meta.RESTORE: codec.to_json(RestoreMark, mark)})
    # A later failure or `cache rm` may have invalidated any reusable result. The rows with an empty key stay, because
    # they serve `paths` filters and not reuse.
    db.execute("DELETE FROM task_result WHERE key != ''")
    # Any branch, tag or pull request may have stored a cache after the backup, and a running attempt may be using it.
    db.execute("UPDATE head SET may_have_caches = 1")
    # Any agent that runs only one task may have run it after the backup, so treat them all as used up.
    one_task_agents.spend_all(db)
    if skipped:
        number = db.execute(_HIGHEST).fetchone()[0] + skipped
        meta.put(db, {meta.COUNTED_FROM: str(number), "epochs_gone": str(number)})
        db.execute("UPDATE pipeline SET last_number = ?", (number,))
        db.execute("UPDATE agent SET epoch = ?", (number,))


def avoid_repeats(db: sqlite3.Connection, at: int) -> None:
    """Adjust a restored state so that it neither repeats nor undoes what happened after the backup was taken.

    Browser sessions and login links are deleted, because users may have logged out. Repositories are marked as
    restored, because newer pushes may already have run. Schedules skip their occurrences up to `at`, and backfills are
    stopped.
    """
    db.execute("UPDATE repository SET is_restored = has_heads")  # only those whose refs had already been read
    db.execute(_POST_AGAIN)
    db.execute("UPDATE pull_comment SET is_final = 0")  # the comments on pull requests may be out of date too
    db.execute("DELETE FROM login")
    db.execute("DELETE FROM login_link")
    db.execute("UPDATE schedule SET decided_until = MAX(decided_until, ?)", (at,))
    for (schedule_id,) in db.execute("SELECT schedule_id FROM backfill ORDER BY schedule_id").fetchall():
        reason = "the cluster was restored from a backup, which does not know the runs that came after it"
        no_log_index = 0  # no Raft log entry causes this change
        backfill_rows.stop(Transaction(db, no_log_index, at), schedule_id, reason)


def cancel_unfinished(db: sqlite3.Connection, index: int, at: int) -> None:
    """Cancel all unfinished runs after a restore, and skip the downstream runs that were due: both may have run since.

    No cleanup steps run. The changes are attributed to the Raft log entry `index`.

    A running attempt ends when its agent reports, so that a retry cannot overlap it. One that produces artifacts is
    marked as lost at once: agents do not resend the artifacts that they stored since the backup, so it could succeed
    with artifacts missing.
    """
    tx = Transaction(db, index, at)
    deployments.mark_history_unknown(tx)
    reason = "it had not ended in the state that was restored"
    for (run_id,) in db.execute(_UNFINISHED).fetchall():
        cancellation.cancel(tx, CancelRun(at=at, run_id=run_id, owner="restore", reason=reason, is_final=True))
    reason = "the masters went back to an older state, which lacks the artifacts that it may have stored since"
    for attempt_id, spec in db.execute(_RUNNING).fetchall():
        task: Task | None = codec.from_json_or_none(Task, spec)
        if task is not None and task.artifacts:
            attempts.end(tx, attempt_id, Result(state=State.LOST, failure=FailureClass.LOST, reason=reason))
    for after_id, run_id in db.execute(_DUE_AFTERS).fetchall():
        afters.cancel_due(tx, schedule_followers.due_key(after_id, run_id), due_afters.RESTORED)
    tx.write_events()


def note_archived(db: sqlite3.Connection, run_id: str, url: str, place: str) -> None:
    """Add the archive location of a run's logs to a state database that is being restored from a backup.

    The backup lacks this location if the logs were archived after the backup was taken. `url` is that of the archive,
    and `place` is where the logs are within the run's directory there.
    """
    row = (run_id, url, place, meta.position(db).at)
    db.execute("INSERT INTO archived (run_id, url, place, at) VALUES (?, ?, ?, ?)", row)


def record_lost_logs(db: sqlite3.Connection, run_ids: Sequence[str]) -> None:
    """Mark the logs of the runs in `run_ids` as deleted in a restored state, because they were removed during the
    backup.

    Runs that reuse their results lose their logs too. No event is added to the runs' history, because no Raft log entry
    caused the change.
    """
    position = meta.position(db)
    readers = db.execute(_REUSING, (json.dumps(run_ids),))
    # `logs.drop` skips a run whose logs another run still needs. That other run is newer, so it must come first.
    newest_first = sorted({*run_ids, *(one for (one,) in readers)}, reverse=True)
    drops = tuple(Drop(run_id=run_id, reason="it was removed while the backup was taken") for run_id in newest_first)
    logs.drop(Transaction(db, position.index, position.at), DropOutput(drops=drops))


def forget_caches(db: sqlite3.Connection, bundles: Sequence[str]) -> None:
    """Delete the records of the caches whose files could not be restored from a backup.

    `bundles` holds the hashes that identify those caches' files.
    """
    db.execute("DELETE FROM cache WHERE bundle IN (SELECT value FROM json_each(?))", (json.dumps(bundles),))
    stored_bytes.count_again(db)


def mark_of(db: sqlite3.Connection) -> RestoreMark | None:
    """Return the record of when the state was restored from a backup.

    Return None if it never was, or if an administrator has since confirmed the restore.
    """
    text = meta.get(db, meta.RESTORE)
    mark: RestoreMark | None = None if text is None else codec.from_json(RestoreMark, text)
    return mark
