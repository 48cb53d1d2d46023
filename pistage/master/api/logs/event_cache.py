"""A cache of output as server-sent events, so that thousands of followers of a run share the reading and encoding."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from pistage.background import fail_future
from pistage.core import limits
from pistage.master.api.logs.encoding import encode_events
from pistage.master.api.logs.formats import JsonFormat
from pistage.master.logs import run_index
from pistage.master.logs.reading.fair_share import FairShare, TurnQueue
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.gaps import MissingOutput, missing_of
from pistage.master.logs.reading.selection import OutputQuery, StreamSelection
from pistage.master.logs.reading.walk import LiveRuns, OutputPiece, read_pieces
from pistage.master.logs.run_index import FrameRecord
from pistage.value import Mutable, field

_PAGE_RECORDS: Final = 64
_PAGES_LOADED_AT_ONCE: Final = 8
_PAGES_BYTES_MAX: Final = 16 * limits.MIB  # of all runs; a follower that is further behind reads from disk again
_FEW_FOLLOWERS: Final = 50
_PAUSE_OF_EACH_S, _PAUSE_MAX_S = 0.001, 1.0
T = TypeVar("T")

Gaps = Sequence[tuple[FrameRecord, MissingOutput]]
Event = tuple[int, bytes]  # the byte of the piece at which it ends, and the event as it is sent


class EventPage(Mutable, kw_only=False):
    """Consecutive records of a source, and their events as far as they were needed."""

    start: int
    items: Sequence[OutputPiece]
    data: Sequence[bytes]
    size: int
    events: dict[int, Sequence[Event]] = field(default_factory=dict)

    @property
    def end(self) -> int:
        """The number of the next record after the page."""
        return self.start + len(self.items)


class EventCache:
    """The cache for all runs that have followers."""

    def __init__(self, files: OutputFiles, turns: FairShare) -> None:
        self.files, self.turns = files, turns
        self._runs: WeakValueDictionary[str, RunEvents] = WeakValueDictionary()
        self.loading = asyncio.Semaphore(_PAGES_LOADED_AT_ONCE)
        self._pages: OrderedDict[tuple[str, int], EventPage] = OrderedDict()
        self._size = 0

    def of(self, run_id: str, sources: Sequence[str]) -> RunEvents:
        """The events of a run, shared by its followers for as long as there are any."""
        events = self._runs.get(run_id)
        if events is None:
            events = self._runs[run_id] = RunEvents(self, StreamSelection(run_id, sources, OutputQuery()))
        return events

    def page(self, source: str, start: int) -> EventPage | None:
        """The cached page that begins at record `start`, if there is one."""
        page = self._pages.get((source, start))
        if page is not None:
            self._pages.move_to_end((source, start))
        return page

    def store(self, source: str, page: EventPage) -> None:
        """Cache a page."""
        if (known := self._pages.pop((source, page.start), None)) is not None:  # an older, shorter one
            self._size -= known.size
        self._pages[source, page.start] = page
        self._size += page.size
        while self._size > _PAGES_BYTES_MAX and len(self._pages) > 1:
            _, old = self._pages.popitem(last=False)
            self._size -= old.size


class RunEvents:
    """The events of one run. Concurrent followers that need the same page share one read."""

    def __init__(self, cache: EventCache, selection: StreamSelection) -> None:
        self.selection = selection
        self._cache = cache
        self.loading = cache.loading
        self._json = JsonFormat(selection)
        self._has_ended = False
        self._gaps: dict[tuple[str, int], Gaps] = {}
        self._pending: dict[Any, asyncio.Future[Any]] = {}
        self._waiting: TurnQueue = TurnQueue()
        self._has_watcher = False

    def include(self, other: StreamSelection) -> None:
        """Take over the sources that a follower has learned of since the first one came."""
        if len(other.sources) > len(self.selection.sources):
            self.selection.sources = other.sources
            self.selection.set_attempts({**self.selection.attempts, **other.attempts})

    def cached_page(self, source: int, start: int) -> EventPage | None:
        """The page that begins with record `start`, if it is cached."""
        return self._cache.page(self._name_of(source), start)

    def _name_of(self, source: int) -> str:
        """Events have the number of their source, so runs that show the same output share no pages."""
        run_id = self.selection.sources[source]
        return run_id if run_id == self.selection.run_id else f"{run_id} in {self.selection.run_id}"

    async def page(
        self, source: int, start: int, live: LiveRuns, news: asyncio.Event, count: int | None
    ) -> EventPage | None:
        """The page from record `start` on, up to `count` if that is known. None if there are no such records yet."""
        page = self.cached_page(source, start)
        if page is None:
            # `news` is in the key: a follower that has seen newer news must not get an older, shorter answer.
            page = await self.share((source, start, news), lambda: self._load(source, start, live, count))
        return page

    async def _load(self, source: int, start: int, live: LiveRuns, count: int | None) -> EventPage | None:
        run_id = self.selection.sources[source]
        left = (await live.readable(run_id) if count is None else count) - start
        if left <= 0:
            return None
        directory = self._cache.files.of(run_id)

        def load() -> tuple[list[OutputPiece], list[bytes]]:
            records = run_index.read_records(directory / "index", start, min(_PAGE_RECORDS, left))
            items: list[OutputPiece] = []
            size = 0
            for number, record in enumerate(records, start):
                size += record.kept
                if size > limits.FRAME_BYTES_MAX and items:
                    break
                items.append(OutputPiece(source, number, record, 0, 0, record.kept, missing_of(record)))
            return items, read_pieces(directory, items)

        items, data = await self._cache.files.do(load)
        if not items:
            return None
        known = self.selection.attempts
        if any(item.record.attempt_id not in known and not item.record.is_barrier for item in items):
            await live.update_attempts(self.selection)
        # An estimate that includes the events, which are encoded later.
        page = EventPage(start, items, data, 4096 + 3 * sum(map(len, data)) + 1024 * len(items))
        self._cache.store(self._name_of(source), page)
        return page

    async def share(self, key: object, make: Callable[[], Awaitable[T]]) -> T:
        """The result of `make`, which runs only once for all concurrent callers with the same key."""
        while (pending := self._pending.get(key)) is not None:
            try:
                return cast(T, await asyncio.shield(pending))
            except asyncio.CancelledError:
                task = asyncio.current_task()
                if not pending.cancelled() or (task is not None and task.cancelling()):
                    raise
                # The caller that ran `make` was cancelled: another one takes over.
        pending = self._pending[key] = asyncio.get_running_loop().create_future()
        try:
            made = await make()
            pending.set_result(made)
            return made
        except Exception as error:
            fail_future(pending, error)
            raise
        finally:
            del self._pending[key]
            if not pending.done():
                pending.cancel()

    async def is_over(self, live: LiveRuns, news: asyncio.Event) -> bool:
        """Whether the run had ended at some time after `news` was returned."""
        run_id = self.selection.run_id
        if not self._has_ended:
            self._has_ended = await self.share(("over", news), lambda: live.is_over(run_id, news))
        return self._has_ended

    async def gaps(self, what: str, source: int, live: LiveRuns) -> Gaps:
        """The gaps of a source that are not in its records: `what` is "dropped" or "lost"."""
        found = self._gaps.get((what, source))
        if found is None:
            make = live.dropped if what == "dropped" else live.lost
            found = self._gaps[what, source] = await self.share((what, source), lambda: make(self.selection, source))
        return found

    def events(self, page: EventPage, number: int) -> Sequence[Event]:
        """The events of the piece or gap with this number."""
        events = page.events.get(number)
        if events is None:
            here = number - page.start
            events = page.events[number] = self.encode(page.items[here], page.data[here])
        return events

    def encode(self, item: OutputPiece, data: bytes) -> Sequence[Event]:
        """Encode a piece or a gap as events."""
        if item.missing is not None:
            return [(0, _event(str(item.id), "gap", self._json.gap(item, item.missing)))]
        return [
            (end, _event(event_id, "output", encoded))
            for event_id, end, encoded in encode_events(self._json, item, data)
        ]

    async def wait(self, news: asyncio.Event) -> None:
        """Wait for news, or until a heartbeat is due. Then wait for a turn and take it.

        Only one follower waits for the event itself, and then lets the others in by turns: waking a thousand tasks at
        once for each line would block the event loop.
        """
        turns = self._cache.turns
        if self._has_watcher and not news.is_set():
            place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(place)
            return await turns.wait_for(place)
        if not news.is_set():
            self._has_watcher = True
            try:
                async with asyncio.timeout(limits.SSE_HEARTBEAT_S):
                    await news.wait()
                # Each line to each of many followers at once would take more than the master does otherwise.
                if len(self._waiting) > _FEW_FOLLOWERS:
                    await asyncio.sleep(min(_PAUSE_MAX_S, len(self._waiting) * _PAUSE_OF_EACH_S))
            except TimeoutError:
                pass
            finally:
                self._has_watcher = False
                waiting, self._waiting = self._waiting, TurnQueue()
                turns.admit(waiting)
        await turns.take()


def _event(event_id: str, kind: str, data: str) -> bytes:
    return f"id: {event_id}\nevent: {kind}\ndata: {data}\n\n".encode("utf-8", "replace")
