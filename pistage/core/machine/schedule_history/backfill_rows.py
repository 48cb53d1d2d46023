"""Reads and writes the record of each schedule's latest backfill."""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.cron.backfills import Backfill, BackfillState
from pistage.core.machine import meta
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.schedule_history import waiting_tasks
from pistage.value import replace

BACKFILL: Final = "SELECT spec, owner FROM backfill WHERE schedule_id = ?"
_PUT: Final = "INSERT OR REPLACE INTO backfill (schedule_id, owner, has_room, spec) VALUES (?, ?, ?, ?)"


def has_intervals(db: sqlite3.Connection) -> bool:
    """Return whether all masters are recent enough for the extended schedule history.

    That history stores the time interval and the downstream runs of each occurrence, and outlives a removed schedule.
    """
    return _command_version(db) >= versions.INTERVALS_SINCE


def backfill_in(spec: str, owner: str) -> Backfill | None:
    """Convert a row of the `BACKFILL` query to a `Backfill`, or return None if it is corrupt.

    The owner comes from its own column, because renaming a user does not update the JSON.
    """
    stored: Backfill | None = codec.from_json_or_none(Backfill, spec)
    return None if stored is None else replace(stored, owner=owner)


def load(db: sqlite3.Connection, schedule_id: str) -> Backfill | None:
    """Return a schedule's latest backfill, or None if it has had none."""
    row = db.execute(BACKFILL, (schedule_id,)).fetchone()
    return None if row is None else backfill_in(*row)


def save(tx: Transaction, record: Backfill) -> None:
    """Store the progress of a backfill, which runs a schedule for past dates.

    The backfill is marked as finished if no dates are left and all of its runs have finished.
    """
    # The dates that are left lie after `cursor`, up to `until`. `running` has the backfill's unfinished runs.
    if record.state is BackfillState.RUNNING and record.cursor >= record.until and not record.running:
        record = replace(record, state=BackfillState.FINISHED, total=record.started)
    tx.db.execute(_PUT, (record.schedule_id, record.owner, record.has_room, codec.to_json(Backfill, record)))
    tx.schedules.append(record.schedule_id)
    # A task that waits for a run of this schedule depends on which dates the backfill has left, so the leader must
    # check such tasks again. Masters of older releases do not do this.
    if _command_version(tx.db) >= versions.ACCEPTED_RUNS_SINCE:
        waiting_tasks.wake(tx, record.schedule_id)


def stop(tx: Transaction, schedule_id: str, reason: str) -> None:
    """Stop a schedule's backfill, which runs the schedule for past dates, from starting more runs.

    Runs that have already started continue.
    """
    if (record := load(tx.db, schedule_id)) is not None and record.state is BackfillState.RUNNING:
        save(tx, replace(record, state=BackfillState.STOPPED, reason=reason))


def _command_version(db: sqlite3.Connection) -> int:
    return int(meta.get(db, "command_version") or 1)
