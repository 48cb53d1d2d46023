"""Key-value metadata of the replicated state, such as its Raft log position, cluster membership and command version."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Final

from pistage.value import Frozen

#: Keys that are set by a restore; see `restores`.
RESTORE: Final = "restore"
COUNTED_FROM: Final = "counted_from"
RESTORED_AT: Final = "restored_at"  # deployments from before this time may be lost
WAS_RESTORED: Final = "was_restored"  # environments missing from the state may have had deployments
#: The time at which the last complete backup finished.
BACKUP_AT: Final = "backup_at"
#: The id of the last event whose traces have been exported.
TRACED_UNTIL: Final = "traced_until"
#: Runs with a lower id contain no plaintext registry passwords.
REDACTED_BEFORE: Final = "redacted_before"
#: The time at which all masters had been upgraded to 0.8.0. Whatever was stored earlier was checked by fewer rules.
RULES_AT: Final = "rules_at"
#: SQL expression: the cluster's command version.
COMMAND_VERSION: Final = "COALESCE((SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'command_version'), 1)"


class Position(Frozen):
    """The position in the Raft log up to which commands have been applied to the state database.

    `digest` is a hash chain over all those commands and their results. `membership` is the Raft cluster's membership.
    The state machine does not interpret it: the Raft code writes it, and reads it from snapshots.
    """

    index: int = 0
    term: int = 0
    digest: bytes = b""
    at: int = 0  # latest command timestamp, in milliseconds UTC
    membership: str = ""


def applied_index(db: sqlite3.Connection) -> int:
    """Return the index of the last applied Raft log entry, or 0 if there is none."""
    return int(get(db, "applied_index") or 0)


def position(db: sqlite3.Connection) -> Position:
    """Return the Raft log position up to which commands have been applied."""
    return Position(
        index=applied_index(db),
        term=int(get(db, "applied_term") or 0),
        digest=bytes.fromhex(get(db, "digest") or ""),
        at=int(get(db, "at") or 0),
        membership=get(db, "membership") or "",
    )


def set_position(db: sqlite3.Connection, position: Position) -> None:
    """Store the Raft log position. Call this in the transaction that applies the entries up to that position."""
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
    """Return the number after which new counters, such as run numbers and versions, start.

    It is 0 unless the state was restored from a backup. A restore raises it, so that numbers issued after the backup
    are not issued again.
    """
    return int(get(db, COUNTED_FROM) or 0)


def get(db: sqlite3.Connection, key: str) -> str | None:
    """Return the value of a metadata key, or None if it is not set."""
    row = db.execute("SELECT value FROM meta WHERE key = ?", (key,)).fetchone()
    return None if row is None else str(row[0])


def put(db: sqlite3.Connection, values: Mapping[str, str]) -> None:
    """Insert or update metadata values."""
    db.executemany(
        "INSERT INTO meta (key, value) VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
        list(values.items()),
    )
