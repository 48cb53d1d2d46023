"""Tracks whether projects are isolated, with separate external volumes, networks and queue counts.

Isolation starts when the first user or project is added by a command. Until then, the projects in the masters'
configuration share these resources, because their pipeline files may rely on that.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.changes import QueuesCounted
from pistage.core.machine import meta
from pistage.core.machine.outcome import Transaction

_KEY: Final = "has_walls"
#: `has_walls` as an SQL expression.
HAS_WALLS: Final = f"EXISTS (SELECT 1 FROM meta WHERE key = '{_KEY}')"


def has_walls(db: sqlite3.Connection) -> bool:
    """Return whether projects are isolated from each other."""
    return meta.get(db, _KEY) is not None


def raise_walls(tx: Transaction) -> None:
    """Turn on project isolation permanently."""
    if not has_walls(tx.db):
        meta.put(tx.db, {_KEY: "1"})
        tx.changes.append(QueuesCounted(is_by_project=True))
