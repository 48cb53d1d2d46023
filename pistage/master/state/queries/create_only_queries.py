"""Queries about create-only requests."""

from __future__ import annotations

from pistage.core.machine.create_only import request_key_of
from pistage.master.state.database import Snapshot


async def has_created(snapshot: Snapshot, create_key: str) -> bool:
    """Return whether the create-only request with this key has already succeeded."""
    return await snapshot.row("SELECT 1 FROM request WHERE key = ?", (request_key_of(create_key),)) is not None
