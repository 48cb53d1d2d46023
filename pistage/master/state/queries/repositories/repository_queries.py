"""Queries for repositories as the masters work with them."""

from __future__ import annotations

from typing import Final

from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.master.state.database import Snapshot

_ALL: Final = f"SELECT {COLUMNS} FROM repository"


async def every(snapshot: Snapshot) -> list[StoredRepository]:
    """The repositories of all projects."""
    return [StoredRepository.of(tuple(row)) for row in await snapshot.rows(f"{_ALL} ORDER BY id")]


async def named(snapshot: Snapshot, project: str, name: str) -> StoredRepository | None:
    """A repository of a project, None if there is none."""
    row = await snapshot.row(f"{_ALL} WHERE project = ? AND name = ?", (project, name))
    return None if row is None else StoredRepository.of(tuple(row))


async def with_id(snapshot: Snapshot, repository_id: str) -> StoredRepository | None:
    """The repository with this id, None if there is none."""
    row = await snapshot.row(f"{_ALL} WHERE id = ?", (repository_id,))
    return None if row is None else StoredRepository.of(tuple(row))
