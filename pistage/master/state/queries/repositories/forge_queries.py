"""Queries for Git providers ("forges")."""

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
    """Return a page of a project's Git providers, ordered by name, each with its number of repositories."""
    return await snapshot.rows(_LISTED, (project, after, count))


async def named(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the settings of the named Git provider, or None."""
    return await snapshot.row("SELECT spec FROM forge WHERE project = ? AND name = ?", (project, name))
