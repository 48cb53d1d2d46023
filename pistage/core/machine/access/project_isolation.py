"""Tracks whether projects are isolated, with separate external volumes, networks and queue counts.

Isolation starts when a Raft command adds the first user or project. Until then, the only projects are those in the
masters' configuration. These projects share the resources, because their pipeline files may rely on the sharing.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.changes import QueueScopeChanged
from pistage.core.machine import meta
from pistage.core.machine.outcome import Transaction

_KEY: Final = "has_walls"
#: `are_projects_isolated` as an SQL expression.
ARE_PROJECTS_ISOLATED: Final = f"EXISTS (SELECT 1 FROM meta WHERE key = '{_KEY}')"


def are_projects_isolated(db: sqlite3.Connection) -> bool:
    """Return whether projects are isolated from each other."""
    return meta.get(db, _KEY) is not None


def isolate_projects(tx: Transaction) -> None:
    """Turn on project isolation permanently."""
    if not are_projects_isolated(tx.db):
        meta.put(tx.db, {_KEY: "1"})
        tx.changes.append(QueueScopeChanged(is_by_project=True))
