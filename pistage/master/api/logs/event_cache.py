"""Caches step logs as encoded server-sent events.

Thousands of clients that follow the same run share the work of reading and encoding its logs.

A run's log index is a list of numbered *records*. A record describes a chunk of output, of which `kept` bytes are
stored, or a gap. A *barrier* record only marks the start of a leader's term, and belongs to no attempt.

`news` is an asyncio event that is set when the run gets more output or finishes. A client gets it before each check for
output, so clients that check at different times can hold different events.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast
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
_PAGES_BYTES_MAX: Final = 16 * limits.MIB  # total for all runs; clients that fall further behind read from disk
# These three estimate the memory use of a page, including its events, which are encoded later.
_PAGE_OVERHEAD_BYTES: Final = 4096
_RECORD_OVERHEAD_BYTES: Final = 1024
_MEMORY_PER_LOG_BYTE: Final = 3
_FEW_FOLLOWERS: Final = 50
_PAUSE_PER_FOLLOWER_S = 0.001
_PAUSE_MAX_S = 1.0

Gaps = Sequence[tuple[FrameRecord, MissingOutput]]
Event = tuple[int, bytes]  # the event's end offset within its chunk, and the encoded event


class EventPage(Mutable, kw_only=False):
    """A cached page of consecutive log records of one run, with the server-sent events that have been encoded from them
    so far.
    """

    start: int  # the number of the first record
    items: Sequence[OutputPiece]
    data: Sequence[bytes]  # the bytes of each item
    size: int  # estimated memory use in bytes
    events: dict[int, Sequence[Event]] = field(default_factory=dict)  # by record number

    @property
    def end(self) -> int:
        """Return the number of the first record after this page."""
        return self.start + len(self.items)


class EventCache:
    """An LRU cache of log pages, shared by all runs whose logs are being followed."""

    def __init__(self, files: OutputFiles, turns: FairShare) -> None:
        self.files = files
        self.turns = turns
        self._runs: WeakValueDictionary[str, RunEvents] = WeakValueDictionary()
        self.loading = asyncio.Semaphore(_PAGES_LOADED_AT_ONCE)
        self._pages: OrderedDict[tuple[str, int], EventPage] = OrderedDict()
        self._size = 0

    def of(self, run_id: str, sources: Sequence[str]) -> RunEvents:
        """Return the object that loads and encodes a run's log events, creating it if needed.

        All clients that follow the run share this object, and it exists for as long as any of them is connected.
        """
        events = self._runs.get(run_id)
        if events is None:
            events = self._runs[run_id] = RunEvents(self, StreamSelection(run_id, sources, OutputQuery()))
        return events

    def page(self, source: str, start: int) -> EventPage | None:
        """Return the cached page of log records that starts at record number `start`, or None if it is not cached.

        `source` is the cache key of a run's logs, from `RunEvents._cache_key_of`.
        """
        page = self._pages.get((source, start))
        if page is not None:
            self._pages.move_to_end((source, start))
        return page

    def store(self, source: str, page: EventPage) -> None:
        """Add a page to the cache, evicting the least recently used pages if the cache is full."""
        replaced = self._pages.pop((source, page.start), None)  # an older, shorter page
        if replaced is not None:
            self._size -= replaced.size
        self._pages[source, page.start] = page
        self._size += page.size
        while self._size > _PAGES_BYTES_MAX and len(self._pages) > 1:
            _, old = self._pages.popitem(last=False)
            self._size -= old.size


class RunEvents:
    """Reads one run's logs and encodes them as server-sent events, on behalf of all clients that are following the run.

    Clients that need the same records at the same time share one read.
    """

    def __init__(self, cache: EventCache, selection: StreamSelection) -> None:
        self.selection = selection
        self._cache = cache
        self.loading = cache.loading  # clients hold this semaphore to limit the pages in memory outside the cache
        self._json = JsonFormat(selection)
        self._has_ended = False
        self._gaps: dict[tuple[str, int], Gaps] = {}
        self._pending: dict[Any, asyncio.Future[Any]] = {}  # the calls that `share` is running, by key
        self._waiting: TurnQueue = TurnQueue()  # the clients that the watcher will wake
        self._has_watcher = False  # one client is waiting on `news` for all others; see `wait`

    def include(self, other: StreamSelection) -> None:
        """Add runs to this shared log reader when a client reports runs that the reader does not know yet.

        The logs of a run include the logs of earlier runs whose task results it reuses, and that list of runs can grow
        while the run is in progress. `other` has the client's list, which is adopted if it is longer.
        """
        if len(other.sources) > len(self.selection.sources):
            self.selection.sources = other.sources
            self.selection.set_attempts({**self.selection.attempts, **other.attempts})

    def cached_page(self, source: int, start: int) -> EventPage | None:
        """Return the page of log records that starts at record number `start` if it is in the cache, otherwise None.

        `source` selects the run whose logs are read. In this class, it is always an index into `selection.sources`.
        """
        return self._cache.page(self._cache_key_of(source), start)

    def _cache_key_of(self, source: int) -> str:
        """Return the key under which the encoded logs of one run are cached.

        A log stream can include the logs of earlier runs, and `source` is the index of a run in the stream. The encoded
        events contain that index, which differs between streams. The key of an earlier run therefore also names the run
        being followed.
        """
        run_id = self.selection.sources[source]
        return run_id if run_id == self.selection.run_id else f"{run_id} in {self.selection.run_id}"

    async def page(
        self, source: int, start: int, live: LiveRuns, news: asyncio.Event, count: int | None
    ) -> EventPage | None:
        """Return a page of a run's log records from the cache, or else from disk.

        The page starts at record number `start`. Return None if that record does not exist yet.

        A log stream can include several runs, and `source` is the index of the run to read. `count` is that run's total
        number of records, or None if the run may still print more. `news` is the asyncio event on which the caller will
        wait for new output.
        """
        page = self.cached_page(source, start)
        if page is None:
            # Share a read only with followers that have the same `news` event. An earlier read could return a shorter
            # page, without the newest output.
            page = await self.share((source, start, news), lambda: self._load(source, start, live, count))
        return page

    async def _load(self, source: int, start: int, live: LiveRuns, count: int | None) -> EventPage | None:
        run_id = self.selection.sources[source]
        readable_count = await live.readable(run_id) if count is None else count
        left = readable_count - start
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
                items.append(
                    OutputPiece(source, number, record, lines=0, skip=0, kept=record.kept, missing=missing_of(record))
                )
            return items, read_pieces(directory, items)

        items, data = await self._cache.files.do(load)
        if not items:
            return None
        known = self.selection.attempts
        if any(item.record.attempt_id not in known and not item.record.is_barrier for item in items):
            await live.update_attempts(self.selection)
        log_bytes = sum(map(len, data))
        estimated_bytes = _PAGE_OVERHEAD_BYTES + _MEMORY_PER_LOG_BYTE * log_bytes + _RECORD_OVERHEAD_BYTES * len(items)
        page = EventPage(start, items, data, estimated_bytes)
        self._cache.store(self._cache_key_of(source), page)
        return page

    async def share[T](self, key: object, make: Callable[[], Awaitable[T]]) -> T:
        """Call and await `make`, so that concurrent callers with the same `key` share one call and its result."""
        while (pending := self._pending.get(key)) is not None:
            try:
                return cast(T, await asyncio.shield(pending))
            except asyncio.CancelledError:
                task = asyncio.current_task()
                is_this_caller_cancelled = task is not None and task.cancelling() > 0
                if is_this_caller_cancelled or not pending.cancelled():
                    raise
                # The caller that ran `make` was cancelled, so another caller takes over.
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
        """Return whether the run whose logs are being streamed has finished.

        `news` is the asyncio event on which the caller waits for new output. To save work, clients that wait on the
        same event share one database query. A client with a newer event starts its own query, because an older query
        may have run before the run finished.
        """
        run_id = self.selection.run_id
        if not self._has_ended:
            self._has_ended = await self.share(("over", news), lambda: live.is_over(run_id, news))
        return self._has_ended

    async def gaps(self, what: str, source: int, live: LiveRuns) -> Gaps:
        """Return the gaps in a run's logs that are not already marked by a log record. The result is cached.

        `what` selects the kind of gap: "dropped" for deleted logs, or "lost" for lost logs. A log stream can include
        several runs, and `source` is the index of the run to check.
        """
        found = self._gaps.get((what, source))
        if found is None:
            make = live.dropped if what == "dropped" else live.lost
            found = self._gaps[what, source] = await self.share((what, source), lambda: make(self.selection, source))
        return found

    def events(self, page: EventPage, number: int) -> Sequence[Event]:
        """Return the server-sent events for the log record `number` of `page`.

        They are encoded on first use, and then cached in the page.
        """
        events = page.events.get(number)
        if events is None:
            here = number - page.start
            events = page.events[number] = self.encode(page.items[here], page.data[here])
        return events

    def encode(self, item: OutputPiece, data: bytes) -> Sequence[Event]:
        """Encode a log chunk or a gap as server-sent events."""
        if item.missing is not None:
            return [(0, _event(str(item.id), "gap", self._json.gap(item, item.missing)))]
        return [
            (end, _event(event_id, "output", encoded))
            for event_id, end, encoded in encode_events(self._json, item, data)
        ]

    async def wait(self, news: asyncio.Event) -> None:
        """Suspend a client's log stream until the run has new output or a heartbeat is due.

        The asyncio event `news` signals new output. If many clients follow the same run, only one client waits on that
        event, and the other clients are then woken in turns. Waking a thousand asyncio tasks at once for each log line
        would block the event loop.

        On return, the caller holds a turn of `FairShare`, which is its permission to use the event loop.
        """
        turns = self._cache.turns
        if self._has_watcher and not news.is_set():
            place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(place)
            return await turns.wait_for(place)
        if not news.is_set():
            await self._watch_for_all(news)
        await turns.take()

    async def _watch_for_all(self, news: asyncio.Event) -> None:
        """Wait on `news` on behalf of all clients, then put the other waiting clients in line for their turns."""
        self._has_watcher = True
        try:
            async with asyncio.timeout(limits.SSE_HEARTBEAT_S):
                await news.wait()
            # With many followers, batch the lines. Sending each line immediately would dominate the master's load.
            if len(self._waiting) > _FEW_FOLLOWERS:
                await asyncio.sleep(min(_PAUSE_MAX_S, len(self._waiting) * _PAUSE_PER_FOLLOWER_S))
        except TimeoutError:
            pass
        finally:
            self._has_watcher = False
            waiting, self._waiting = self._waiting, TurnQueue()
            self._cache.turns.admit(waiting)


def _event(event_id: str, kind: str, data: str) -> bytes:
    return f"id: {event_id}\nevent: {kind}\ndata: {data}\n\n".encode("utf-8", "replace")
