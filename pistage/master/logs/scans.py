"""Finds the runs whose logs need background work, without reading the whole history.

Examples of such work are compacting logs and uploading them to the archive. A scan covers runs newest first, and finds
work in four ways:

- The service that uses the scan calls `mark` for the runs that have changed.
- An outage leaves a backlog: a series of consecutive runs that all need work. The scan therefore checks the newest
  runs, and continues at full speed for as long as many of them need work.
- A process that stops halfway through a backlog, such as a master that was joining, leaves the oldest runs undone. The
  scan therefore checks the oldest runs once. If many of them need work, it "catches up": it goes through all runs at
  full speed.
- A slow daily "full check" (`check_all`) finds the rest. `check_recent` does the other three.

Runs are visited in pages. A "position" is a cursor between two pages, and the page "before" it has older runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from pistage.errors import PistageError
from pistage.master.state.database import Reader
from pistage.master.state.full_checks import FullCheck, save_progress
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries import log_scan_queries

log = logging.getLogger(__name__)

_FIRST_PAGE: Final = 32  # doubles with each further page of a backlog
_PAGE_MAX: Final = 256
_FULL_EVERY_S: Final = 86_400.0
# The fraction of its time that a full check may spend working. A leader runs up to seven full checks at once. Together
# they must cost much less than an idle master's 0.2% of a core.
_SHARE: Final = 0.0002
_RETRY_S: Final = 300.0
#: `step(position, limit)` works on one page: up to `limit` runs before `position`. The position "" starts at the newest
#: run. It returns the fields of a `_PageResult`.
ScanStep = Callable[[str, int], Awaitable[tuple[str, bool]]]
#: `oldest(count)` returns the position of the page with the `count` oldest runs, or "" if all runs fit in that page.
FindOldest = Callable[[int], Awaitable[str]]


def is_backlog(work_count: int, page_runs: int) -> bool:
    """Return whether so many runs of a page needed work that the next page probably needs some too."""
    return 4 * work_count >= max(1, page_runs)  # at least a quarter of them


class _PageResult(NamedTuple):
    """What the work on one page has shown."""

    next_position: str  # "" if no page is left
    is_backlog: bool

    @property
    def is_last(self) -> bool:
        return not self.next_position


class LogScan:
    """Applies `step` to pages of runs. `step` is the callback for one page, not a pipeline step.

    The progress is saved under `name`, next to the master's log directory `logs`.

    Call `check_recent` periodically, and run `check_all` at the same time. `on_pass` is called at the end of each full
    check.
    """

    def __init__(
        self,
        logs: Path,
        name: str,
        step: ScanStep,
        *,
        oldest: FindOldest | None = None,
        on_pass: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._file = MasterPath.CHECKS.within(logs.parent) / name
        self._step = step
        self._oldest_finder = oldest
        self._is_oldest_checked = False
        self._on_pass = on_pass
        self._catch_up_position: str | None = None  # None unless the scan is catching up; "" is the newest run
        self._lock = asyncio.Lock()  # the two checks must not work on the same run at once
        self._backlogs = _SavedSet(self._file.with_name(f"{name}.backlogs"))  # where interrupted backlogs continue

    async def check_recent(self, before: str = "") -> None:
        """Check the newest runs before the position `before`, and work off any backlog. Errors of `step` propagate.

        Pass `before` to leave out runs that are too recent for the work.
        """
        await self._check_oldest_once(before)
        await self._catch_up()
        await self._follow_backlog(before)
        for position in sorted(self._backlogs.items, reverse=True):
            await self._follow_backlog(position)

    async def check_all(self) -> None:
        """Check all runs about once a day, until cancelled. Only a backlog is worked off at full speed."""
        check = FullCheck(self._file, interval_s=_FULL_EVERY_S, share=_SHARE)
        is_in_backlog = False

        async def check_page(before: str) -> str:
            nonlocal is_in_backlog
            page = await self._work_on_page(before, _PAGE_MAX)
            is_in_backlog = page.is_backlog
            if page.is_last and self._on_pass is not None:
                await self._on_pass()
            return page.next_position

        while True:
            await asyncio.sleep(check.due_in_s)
            try:
                # Works on one page, saves the position, and returns the pause that keeps the work within `_SHARE`.
                pause_s = await check.advance(check_page)
            except PistageError as refusal:
                log.debug("check=%s failed; will retry: %s", self._file.name, refusal)
                pause_s = _RETRY_S
                is_in_backlog = False
            await asyncio.sleep(0 if is_in_backlog else pause_s)

    async def _check_oldest_once(self, before: str) -> None:
        """Check the oldest runs. If they are a backlog, prepare to catch up from the position `before`."""
        if self._oldest_finder is None or self._is_oldest_checked:
            return
        if position := await self._oldest_finder(_FIRST_PAGE):
            page = await self._work_on_page(position, _FIRST_PAGE)
            self._catch_up_position = before if page.is_backlog else None
        self._is_oldest_checked = True

    async def _catch_up(self) -> None:
        """Go through all runs if `_check_oldest_once` found a backlog. After an error, the next call continues."""
        while self._catch_up_position is not None:
            page = await self._work_on_page(self._catch_up_position, _PAGE_MAX)
            self._catch_up_position = None if page.is_last else page.next_position

    async def _follow_backlog(self, position: str) -> None:
        """Work through pages from `position` until one is not part of a backlog. Save the progress for a restart."""
        limit = _FIRST_PAGE
        while True:
            page = await self._work_on_page(position, limit)
            self._backlogs.items.discard(position)
            if page.is_last or not page.is_backlog:
                await self._backlogs.save()
                return
            position = page.next_position
            self._backlogs.items.add(position)
            await self._backlogs.save()
            limit = min(2 * limit, _PAGE_MAX)

    async def _work_on_page(self, before: str, limit: int) -> _PageResult:
        async with self._lock:
            return _PageResult(*await self._step(before, limit))


class RunScan(LogScan):
    """Calls `visit` with the ids of runs that have logs or, with `is_of_dropped`, whose logs were deleted.

    `visit` returns for how many of the runs it made progress.
    """

    def __init__(
        self,
        logs: Path,
        name: str,
        reader: Callable[[], Reader],
        visit: Callable[[Sequence[str]], Awaitable[int]],
        *,
        is_of_dropped: bool = False,
        on_pass: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        # Runs whose logs were dropped (deleted) are listed by the time of the deletion. A backlog of them is therefore
        # among the first pages, and the oldest need no check.
        oldest = None if is_of_dropped else self._find_oldest
        super().__init__(logs, name, self._visit_page, oldest=oldest, on_pass=on_pass)
        self._reader = reader
        self._visit = visit
        self._list_runs = log_scan_queries.dropped_runs if is_of_dropped else log_scan_queries.retained_runs
        self._marked = _SavedSet(self._file.with_name(f"{name}.marked"))

    def mark(self, run_ids: Iterable[str]) -> None:
        """Include these runs in the next `check_recent`. `visit` may call this for work that it has to postpone."""
        self._marked.items.update(run_ids)

    def is_marked(self, run_id: str) -> bool:
        return run_id in self._marked.items

    async def check_recent(self, before: str = "") -> None:
        """Visit the marked runs, the newest runs and any backlog. Runs stay marked if `visit` raises."""
        marked = sorted(self._marked.items, reverse=True)
        try:
            await super().check_recent(before)
            for start in range(0, len(marked), _PAGE_MAX):
                await self._visit_marked(marked[start : start + _PAGE_MAX])
        finally:
            await self._marked.save()

    async def _visit_marked(self, run_ids: list[str]) -> None:
        self._marked.items.difference_update(run_ids)  # before the visit, which may mark them again
        try:
            async with self._lock:
                await self._visit(run_ids)
        except BaseException:
            self.mark(run_ids)
            raise

    async def _visit_page(self, before: str, limit: int) -> tuple[str, bool]:
        async with self._reader().single() as snapshot:
            run_ids, next_position = await self._list_runs(snapshot, before, limit)
        if not run_ids:
            return next_position, False
        work_count = await self._visit(run_ids)
        return next_position, is_backlog(work_count, len(run_ids))

    async def _find_oldest(self, count: int) -> str:
        async with self._reader().single() as snapshot:
            return await log_scan_queries.after_oldest(snapshot, count)


class _SavedSet:
    """A set of strings that survives restarts. If its file is lost, the work is left to the full check."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._saved = frozenset[str]()
        with contextlib.suppress(OSError, ValueError, TypeError):
            self._saved = frozenset(map(str, json.loads(file.read_bytes())))
        self.items = set(self._saved)

    async def save(self) -> None:
        if self.items != self._saved:
            self._saved = frozenset(self.items)
            await asyncio.to_thread(save_progress, self._file, sorted(self._saved))
