"""Whether projects have their own external volumes and networks, and their own count in queues.

They do from the first user or project that a command adds. Until then the projects of the masters' configuration share
these, as their definitions may expect.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.changes import QueuesCounted
from pistage.core.machine import meta
from pistage.core.machine.outcome import Transaction

_KEY: Final = "has_walls"
#: `has_walls` as an expression of SQL.
HAS_WALLS: Final = f"EXISTS (SELECT 1 FROM meta WHERE key = '{_KEY}')"


def has_walls(db: sqlite3.Connection) -> bool:
    """Whether projects are kept apart."""
    return meta.get(db, _KEY) is not None


def raise_walls(tx: Transaction) -> None:
    """Keep projects apart from now on."""
    if not has_walls(tx.db):
        meta.put(tx.db, {_KEY: "1"})
        tx.changes.append(QueuesCounted(is_by_project=True))
