"""Locks that serialize the leader's changes to Git providers and repositories."""

from __future__ import annotations

import asyncio
from weakref import WeakValueDictionary


class SetupLocks:
    """A lock for each repository, and one for all Git providers, because only one of them may have the login."""

    def __init__(self) -> None:
        self.forges = asyncio.Lock()
        self._repositories: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    def of_repository(self, project: str, name: str) -> asyncio.Lock:
        return self._repositories.setdefault((project, name), asyncio.Lock())
