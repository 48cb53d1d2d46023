"""Redacts plaintext secrets from stored pipeline sources.

Older Raft log entries may still contain those secrets. This module therefore also records the index before which all
entries must be deleted.
"""

from __future__ import annotations

import hashlib
import sqlite3
from typing import Final, assert_never

from pistage.core import commands as c
from pistage.core.commands import TextOf
from pistage.core.machine import meta
from pistage.core.machine.history import compaction
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.secrets import securely_deleting

#: Where each kind of source is stored, as (table, column with the source, key columns).
#: The key identifies a row, and no longer matches once the row's source has been replaced. For example, a schedule's
#: `fence` is the Raft log index of its last change. A redaction of an outdated source therefore changes nothing.
SOURCE_COLUMNS: Final = {
    TextOf.RUN: ("run", "source", ("id",)),
    TextOf.TASK: ("task", "spec", ("run_id", "position", "memory_bytes")),
    TextOf.ACTION: ("action", "text", ("project", "name", "version")),
    TextOf.SCHEDULE: ("schedule", "source", ("id", "fence")),
    TextOf.WEBHOOK: ("webhook", "source", ("id", "fence")),
    TextOf.AFTER: ("after_rule", "source", ("id", "fence")),
}
_HASHED: Final = frozenset({TextOf.ACTION, TextOf.SCHEDULE})  # they have a column with the SHA-256 of the text
_FORGOTTEN: Final = "log_forgotten_to"


def carry_out(tx: Transaction, command: c.ReplaceTexts | c.ForgetLog | c.RecordRedacted) -> dict[str, object]:
    """Apply a command that removes plaintext secrets from the masters.

    `ReplaceTexts` overwrites stored pipeline sources with redacted versions. `ForgetLog` records that all earlier Raft
    log entries must be deleted. `RecordRedacted` records which runs need no further search.
    """
    match command:
        case c.ReplaceTexts():
            with securely_deleting(tx):
                for one in command.texts:
                    _replace(tx, one)
        case c.ForgetLog():
            meta.put(tx.db, {_FORGOTTEN: str(tx.index)})
        case c.RecordRedacted():
            meta.put(tx.db, {meta.REDACTED_BEFORE: command.before})
        case _:
            assert_never(command)
    return {}


def log_forgotten_to(db: sqlite3.Connection) -> int:
    """Return the Raft log index before which all entries must be deleted, because they may contain plaintext
    secrets.
    """
    return int(meta.get(db, _FORGOTTEN) or 0)


def _replace(tx: Transaction, stored: c.StoredText) -> None:
    table, column, keys = SOURCE_COLUMNS[stored.of]
    where = " AND ".join(f"{key} = ?" for key in keys)
    changed = tx.db.execute(f"UPDATE {table} SET {column} = ? WHERE {where}", (stored.text, *stored.key)).rowcount
    if stored.of in _HASHED:
        sha256 = hashlib.sha256(stored.text.encode()).hexdigest()
        tx.db.execute(f"UPDATE {table} SET sha256 = ? WHERE {where}", (sha256, *stored.key))
    if stored.of is TextOf.TASK:
        run_id = stored.key[0]
        compaction.reconsider(tx, run_id)
    if changed and stored.of is TextOf.SCHEDULE:
        schedule_id = stored.key[0]
        tx.schedules.append(schedule_id)  # makes the leader read the schedule again, since it has cached its plans
