"""Corrects the time of the Raft log after a leader's clock was ahead, and shifts all deadlines with it."""

from __future__ import annotations

from typing import Final

from pistage.core.commands import TurnBack
from pistage.core.machine import meta
from pistage.core.machine.access import rows
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.waits import WAIT

#: Statements that shift deadlines, so that the remaining time stays the same. `:at` is the corrected time, and `:by` is
#: how far the clock was ahead, in milliseconds. A start time after `:at` was set by the wrong clock, and becomes `:at`.
_WAITS: Final = (
    "UPDATE task SET ready_at = MAX(:at, ready_at - :by) WHERE state = 'queued' AND ready_at > :at",
    "UPDATE task SET cleanup_until = MAX(:at, cleanup_until - :by) WHERE cleanup_until > :at AND finished_at IS NULL",
    "UPDATE task SET unplaced_at = :at WHERE unplaced_at > :at",
    # A `wait` for a duration is shifted. A `wait` with `until` names a fixed time, and stays as it is.
    f"""
    UPDATE task SET wait_since = :at, wait_until = wait_until - :by, wait_due_at = wait_due_at - :by
    WHERE wait_due_at IS NOT NULL AND finished_at IS NULL AND wait_since > :at
    AND json_extract({WAIT}, '$.until') IS NULL
    """,
    "UPDATE approval SET until = until - :by, asked_at = :at WHERE state = 'waiting' AND asked_at > :at",
    "UPDATE run SET idle_since = :at WHERE state IN ('queued', 'running') AND idle_since > :at",
    "UPDATE delivery SET due_at = MAX(:at, due_at - :by) WHERE state = 'waiting' AND due_at > :at",
    "UPDATE failing_notice SET at = :at WHERE at > :at",
    "UPDATE agent SET drain_until = drain_until - :by WHERE drain_until > :at AND at > :at",  # set by the wrong clock
    "UPDATE request SET at = at - :by WHERE at > :at",
    "UPDATE login SET made_at = MIN(made_at, :at), used_at = :at, ends_at = ends_at - :by WHERE used_at > :at",
    "UPDATE token SET made_at = :at, ends_at = ends_at - :by WHERE made_at > :at",
    "UPDATE token SET used_at = :at WHERE used_at > :at",
    "UPDATE user SET groups_at = :at WHERE groups_at > :at",
    "UPDATE login_link SET ends_at = ends_at - :by WHERE ends_at > :at",
    "UPDATE webhook_delivery SET until = until - :by, at = at - :by WHERE until > :at AND at > :at",
    """
    UPDATE attempt SET assigned_at = :at
    WHERE agent_id IN (SELECT id FROM agent) AND state = 'queued' AND assigned_at > :at
    """,
)
#: Statements for the schedule occurrences that are in the future again after the correction. A row of `fire` records
#: the outcome of the occurrences from `nominal` to `until`. A schedule has processed all up to `decided_until`.
#:
#: The records of future occurrences are removed, so that the schedule processes them again. A run that started too
#: early is kept, and counts for its occurrence when that is due.
_SCHEDULES: Final = (
    "DELETE FROM fire WHERE nominal > :at AND schedule_id IN (SELECT id FROM schedule WHERE decided_until > :at)",
    "UPDATE fire SET until = :at, count = NULL WHERE until > :at",
    "UPDATE schedule SET decided_until = :at WHERE decided_until > :at",
)
_PAUSED: Final = "losses_paused_until"


def turn_back(tx: Transaction, command: TurnBack) -> dict[str, object]:
    """Move the Raft log's clock back from `was` to `at`. Past events retain their recorded times."""
    ahead_ms = command.was - command.at
    parameters = {"at": command.at, "by": ahead_ms}
    tx.schedules += [
        schedule_id for (schedule_id,) in tx.db.execute("SELECT id FROM schedule WHERE decided_until > :at", parameters)
    ]
    for statement in (*_WAITS, *_SCHEDULES):
        tx.db.execute(statement, parameters)
    tx.access += rows.all_access_changes(tx.db)
    paused = int(meta.get(tx.db, _PAUSED) or 0)
    if paused > command.at:
        meta.put(tx.db, {_PAUSED: str(max(command.at, paused - ahead_ms))})
    backup_at = int(meta.get(tx.db, meta.BACKUP_AT) or 0)
    if backup_at > command.at:
        meta.put(tx.db, {meta.BACKUP_AT: str(backup_at - ahead_ms)})
    return {}
