"""Queries that determine which repositories a run's checkout may read."""

from __future__ import annotations

from typing import Final

from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.master.state.database import Snapshot

_OF_RUN: Final = """
SELECT COALESCE(repository, ''), IIF(is_untrusted, COALESCE(NULLIF(stranger, ''), id), '') FROM run WHERE id = ?
"""


async def repository_and_contributor(snapshot: Snapshot, run_id: str) -> tuple[str, str]:
    """Return (repository name, id of the external contributor) for a run, with "" for a missing value.

    An external contributor is someone without push access, such as the author of a pull request from a fork. Only
    untrusted runs have such a contributor.
    """
    ((name, stranger),) = await snapshot.rows(_OF_RUN, (run_id,))
    return name, stranger


async def of_project(snapshot: Snapshot, project: str) -> list[StoredRepository]:
    """Return a project's repositories, ordered by name."""
    rows = await snapshot.rows(f"SELECT {COLUMNS} FROM repository WHERE project = ? ORDER BY name", (project,))
    return [StoredRepository.of(tuple(row)) for row in rows]
