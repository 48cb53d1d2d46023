"""Plans that were made recently, for the next submission of the same.

A plan follows from its submission and from the actions that planning looked up. So nothing has to tell this module of
a change: it repeats those look-ups each time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from pistage.core import limits
from pistage.core.definition import Actions, ActionText, Catalogue, Planned
from pistage.core.recent import Recent
from pistage.master.state.database import Reader
from pistage.master.state.queries import action_queries

#: Number and SHA-256 of the newest version of each name; None if no such action is registered.
_Marks = Mapping[str, tuple[int, str] | None]


class NotedActions:
    """Notes what planning learns from `catalogue`."""

    def __init__(self, actions: Actions) -> None:
        self._actions = actions
        self.catalogue = Catalogue(self._look_up, self._names)
        self.marks: dict[str, tuple[int, str] | None] = {}
        self.is_complete = True  # false if `marks` do not say all that it learnt

    def _look_up(self, name: str) -> ActionText | None:
        found = self._actions(name)
        mark = None if found is None or found.is_predefined else (found.version, found.sha256)
        if self.marks.setdefault(name, mark) != mark:  # it has changed meanwhile
            self.is_complete = False
        return found

    def _names(self) -> Iterable[str]:
        self.is_complete = False
        return self._actions.names() if isinstance(self._actions, Catalogue) else ()


@dataclass(frozen=True, slots=True)
class _Kept:
    made: tuple[Planned, str]
    marks: _Marks


class RecentPlans:
    """Plans with the texts that they were made from. Projects share none. Owned by one event loop."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._kept: Recent[_Kept] = Recent(limits.RECENT_PLANS_BYTES_MAX)
        self._under_way: dict[tuple[str, Hashable], asyncio.Event] = {}

    async def find(self, project: str, key: Hashable) -> tuple[Planned, str] | None:
        """What was kept under this key, if planning would give the same now. Waits for one that is being made."""
        found = await self._look_up(project, key)
        if found is None and (has_ended := self._under_way.get((project, key))) is not None:
            await has_ended.wait()  # only once: plans that are not kept are made side by side
            return await self._look_up(project, key)
        return found

    @contextmanager
    def making(self, project: str, key: Hashable) -> Iterator[None]:
        """While the block makes and keeps a plan, others who ask for the same wait for it."""
        has_ended = self._under_way.setdefault((project, key), asyncio.Event())
        try:
            yield
        finally:
            self._under_way.pop((project, key), has_ended).set()

    async def _look_up(self, project: str, key: Hashable) -> tuple[Planned, str] | None:
        if (kept := self._kept.get((project, key))) is None:
            return None
        for name, mark in kept.marks.items():
            async with self._reader.single() as snapshot:
                if await action_queries.newest_mark(snapshot, project, name) != mark:
                    return None
        return kept.made

    def keep(
        self, project: str, key: Hashable, made: tuple[Planned, str], noted: NotedActions, size_bytes: int
    ) -> None:
        """Keep a small plan. One with secret values is not kept: they would stay in memory."""
        planned, _ = made
        if noted.is_complete and not planned.secrets:
            size_bytes += sum(len(finding.message) for finding in planned.findings)
            self._kept.keep((project, key), _Kept(made, noted.marks), size_bytes)
