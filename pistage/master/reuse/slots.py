"""Limits how many runs of each repository the leader prepares at once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import reuse_queries


class RepositorySlots:
    """Gives each repository `count` slots, so that its hanging fetches delay no other repository.

    All runs without a repository share one set of slots.
    """

    def __init__(self, replica: Replica, count: int) -> None:
        self._replica = replica
        self._count = count
        self._slots: WeakValueDictionary[str | None, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, run_id: str) -> AsyncIterator[None]:
        """Wait for a slot of the run's repository, and hold it during the `async with` block."""
        async with self._replica.reader.single() as snapshot:
            repository_id = await reuse_queries.repository_id_of(snapshot, run_id)
        async with self._slots.setdefault(repository_id, asyncio.Semaphore(self._count)):
            yield
