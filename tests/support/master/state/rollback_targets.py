"""Finds the default target of a rollback."""

from sqlite3 import Row

from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.deployment_queries import key_in
from pistage.master.state.queries.repositories.environment_queries import target_of
from pistage.master.state.queries.repositories.rollback_queries import load_parts


async def previous_success(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the deployment that a rollback repeats by default. Return None if there is none, or several parts."""
    parts = await load_parts(snapshot, await key_in(snapshot, project, name, None))
    return await target_of(snapshot, name, parts[0]) if len(parts) == 1 else None
