"""Metadata of the state: its position in the Raft log, its masters and the version of its commands."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Final

from pistage.value import Frozen

#: Keys that a restore sets: see `restores`.
RESTORE: Final = "restore"
COUNTED_FROM: Final = "counted_from"
RESTORED_AT: Final = "restored_at"  # deployments from before this time may be lost
WAS_RESTORED: Final = "was_restored"  # environments that the state lacks may have had deployments
#: When the last complete backup ended.
BACKUP_AT: Final = "backup_at"
#: The id of the event up to which traces are exported.
TRACED_UNTIL: Final = "traced_until"


class Position(Frozen):
    """The position of this state in the Raft log. `digest` is a hash chain over all commands and their results.

    `membership` is opaque here: the Raft code writes it, and reads it from snapshots.
    """

    index: int = 0
    term: int = 0
    digest: bytes = b""
    at: int = 0  # the latest time of a command, milliseconds UTC
    membership: str = ""


def applied_index(db: sqlite3.Connection) -> int:
    """The index of the last applied entry; 0 if there is none."""
    return int(get(db, "applied_index") or 0)


def position(db: sqlite3.Connection) -> Position:
    """The position of this state in the Raft log."""
    return Position(
        index=applied_index(db),
        term=int(get(db, "applied_term") or 0),
        digest=bytes.fromhex(get(db, "digest") or ""),
        at=int(get(db, "at") or 0),
        membership=get(db, "membership") or "",
    )


def set_position(db: sqlite3.Connection, position: Position) -> None:
    """Store the position. Call this in the transaction that applies the entries up to it."""
    put(
        db,
        {
            "applied_index": str(position.index),
            "applied_term": str(position.term),
            "digest": position.digest.hex(),
            "at": str(position.at),
            "membership": position.membership,
        },
    )


def counted_from(db: sqlite3.Connection) -> int:
    """The number above which runs and versions are counted: 0 unless the state was restored."""
    return int(get(db, COUNTED_FROM) or 0)


def get(db: sqlite3.Connection, key: str) -> str | None:
    """The value of a key; None if it was never set."""
    row = db.execute("SELECT value FROM meta WHERE key = ?", (key,)).fetchone()
    return None if row is None else str(row[0])


def put(db: sqlite3.Connection, values: Mapping[str, str]) -> None:
    """Set the values of keys."""
    db.executemany(
        "INSERT INTO meta (key, value) VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
        list(values.items()),
    )
