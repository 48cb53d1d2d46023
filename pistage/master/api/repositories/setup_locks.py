"""Locks that serialize the leader's changes to Git providers and repositories."""

from __future__ import annotations

import asyncio
from weakref import WeakValueDictionary


class SetupLocks:
    """A lock for each repository, and a single lock for all Git providers.

    The providers share a lock because one rule spans them all: users may log in to Pistage through only one provider.
    """

    def __init__(self) -> None:
        self.forges = asyncio.Lock()
        self._repositories: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    def of_repository(self, project: str, name: str) -> asyncio.Lock:
        return self._repositories.setdefault((project, name), asyncio.Lock())
