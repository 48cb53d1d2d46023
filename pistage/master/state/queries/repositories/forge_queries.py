"""Queries for forges."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.master.state.database import Snapshot

_LISTED: Final = """
SELECT name, owner, at, spec,
       (SELECT COUNT(*) FROM repository WHERE project = forge.project AND forge = forge.name) AS repositories
FROM forge WHERE project = ? AND name > ? ORDER BY name LIMIT ?
"""


async def forges(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """A page of forges, by name, each with the number of its repositories."""
    return await snapshot.rows(_LISTED, (project, after, count))


async def named(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """The settings of a forge."""
    return await snapshot.row("SELECT spec FROM forge WHERE project = ? AND name = ?", (project, name))
