"""Streams a run's logs as server-sent events to one of possibly thousands of clients.

A stream sends the logs of one or more "sources": the requested run, and the earlier runs whose task results it reuses.
The log of a source is a list of numbered "records". Each describes a chunk of output, or a "gap": output that is
missing. Two kinds of gaps have no record, so this module adds their events. For each source, it sends:

1. "Dropped" gaps: a task's result comes from an earlier run whose logs have been deleted.
2. The records.
3. "Lost" gaps: the run has finished, and fewer bytes are stored than a step has printed.

So that thousands of clients can be served, their streams take turns on the event loop, and each turn sends only a small
slice. `turns.take()` waits for a turn, and `turns.done()` ends it. A waiting stream holds no log data in memory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.master.api.logs.event_cache import Event, EventPage, RunEvents
from pistage.master.api.logs.live_run import LiveRunStatus
from pistage.master.api.logs.streaming import SLICE_BYTES, SlicedResponse
from pistage.master.logs.reading.fair_share import FairShare
from pistage.master.logs.reading.locate import OutputPosition
from pistage.master.logs.reading.selection import SOURCE_RECORDS_MAX, StreamSelection
from pistage.master.logs.reading.walk import OutputPiece
from pistage.master.logs.run_index import FrameRecord
from pistage.value import Mutable

_HEARTBEAT: Final = b": still here\n\n"
#: An event id is made from a record number, so gaps without a record get invented numbers. Dropped gaps count from 0,
#: in place of the deleted records. Lost gaps count from above any real record, because they are sent last. A client
#: that reconnects passes such a number back as its position.
_FIRST_DROPPED_NUMBER: Final = 0
_FIRST_LOST_NUMBER: Final = SOURCE_RECORDS_MAX // 2


class EventStream:
    """Streams a run's logs to one client as server-sent events, from the position `start` until the run finishes.

    `selection` is what this client has asked for. `run_events` reads and encodes pages of records, and all clients of
    the run share it. `live` tells which records exist so far, and signals new ones.
    """

    def __init__(
        self,
        selection: StreamSelection,
        start: OutputPosition,
        *,
        run_events: RunEvents,
        turns: FairShare,
        live: LiveRunStatus,
        sender: SlicedResponse,
    ) -> None:
        self._selection = selection
        self._run_events = run_events
        self._turns = turns
        self._live = live
        self._sender = sender
        self._cursor = _Cursor(source=start.source, record=start.record, offset=start.skip)
        self._sent_at = time.monotonic()

    async def write(self) -> None:
        """Send the logs of all sources, and then the final `end` event."""
        while self._cursor.source < len(self._selection.sources):
            await self._write_source()
            self._cursor = _Cursor(source=self._cursor.source + 1)
        await self._sender.end_events()

    async def _write_source(self) -> None:
        """Send the rest of the source that the cursor is in."""
        source = self._cursor.source
        first_number = self._cursor.record
        self._run_events.include(self._selection)  # the shared reader may not know all of these sources yet
        if first_number == 0:  # a client that resumes later in this source does not get these gaps
            gaps = await self._run_events.gaps("dropped", source, self._live)
            for number, (record, missing) in enumerate(gaps, _FIRST_DROPPED_NUMBER):
                await self._send_gap(OutputPiece(source, number, record, lines=0, missing=missing))
        # The client always gets the output of its own run, but that of earlier runs only if it has opted in.
        if self._live.is_read(self._selection, source):
            await self._write_records()
            gaps = await self._run_events.gaps("lost", source, self._live)
            for number, (record, missing) in enumerate(gaps, _FIRST_LOST_NUMBER):
                if number >= first_number:
                    await self._send_gap(OutputPiece(source, number, record, lines=0, missing=missing))
        if self._selection.is_growing(source):  # while it ran, the run may have reused tasks of further runs
            await self._live.update_sources(self._selection)

    async def _write_records(self) -> None:
        """Send the records of the current source. If it can still grow, wait for more until its run has finished."""
        run_id = self._selection.sources[self._cursor.source]
        if not self._selection.is_growing(self._cursor.source):
            count = await self._live.readable(run_id)  # the records that are sufficiently replicated
            await self._turns.take()
            await self._send_available(run_id, count)
            return
        await self._turns.take()
        while True:
            has_news = await self._send_available(run_id, count=None)
            if await self._run_events.is_over(self._live, has_news):
                break
            await self._run_events.wait(has_news)  # returns with a turn held
            await self._send_heartbeat()
        await self._turns.take()
        await self._send_available(run_id, count=None)  # output that arrived just before the run finished

    async def _send_available(self, run_id: str, count: int | None) -> asyncio.Event:
        """Send all records that exist by now. The caller must hold a turn, and holds none afterwards.

        `count` is the run's number of records, or None if it may still print more. Return an `asyncio.Event` that is
        set when the run gets more output or finishes.
        """
        while True:
            has_news = self._live.news(run_id)  # get it before reading, so that output that arrives meanwhile sets it
            if not await self._send_next_slice(has_news, count):
                return has_news
            # Wait for the client only here, where no variable keeps a page in memory. Thousands may be waiting.
            await self._sender.drain()
            await self._turns.take()

    async def _send_next_slice(self, has_news: asyncio.Event, count: int | None) -> bool:
        """Send the next few events from the cache or from disk, and end the caller's turn.

        Return False if there is no record at the cursor yet.
        """
        page = self._run_events.cached_page(self._cursor.source, self._cursor.record)
        if page is not None:
            await self._send_slice(page)
            return True
        self._turns.done()  # let other streams run while the page is loaded
        async with self._run_events.loading:  # limits how many pages are in memory outside the cache
            page = await self._run_events.page(self._cursor.source, self._cursor.record, self._live, has_news, count)
            if page is None:
                return False
            await self._turns.take()
            await self._send_slice(page)
        return True

    async def _send_slice(self, page: EventPage) -> None:
        """Write the next few events of `page`, without waiting for the client to read them, and end the turn."""
        try:
            if events := self._slice_of(page):
                await self._sender.write(b"".join(events))
                self._sent_at = time.monotonic()
        finally:
            self._turns.done()

    def _slice_of(self, page: EventPage) -> list[bytes]:
        """Return the next few server-sent events from a `page` of log records, and advance the cursor.

        The events total at most `SLICE_BYTES`, unless a single event is larger.
        """
        events: list[bytes] = []
        size = 0
        cursor = self._cursor
        while cursor.record < page.end:
            record = page.items[cursor.record - page.start].record
            if self._is_selected(record):
                for end_offset, event in self._remaining_events(page, record):
                    if events and size + len(event) > SLICE_BYTES:
                        return events
                    events.append(event)
                    size += len(event)
                    cursor.offset = end_offset
            cursor.record += 1
            cursor.offset = 0
        return events

    def _is_selected(self, record: FrameRecord) -> bool:
        """Return whether the client's query selects a record."""
        if record.is_barrier:  # marks a change of leader, and has no output
            return False
        selection = self._selection
        # The reader that all clients share may know of attempts that started after this client connected.
        known = self._run_events.selection.attempts
        if record.attempt_id not in selection.attempts and record.attempt_id in known:
            selection.set_attempts(known)
        return selection.includes(self._cursor.source, record.key) and selection.query.includes_time(record.at)

    def _remaining_events(self, page: EventPage, record: FrameRecord) -> Sequence[Event]:
        """Return the events for the rest of the record at the cursor, each with the offset where its output ends."""
        cursor = self._cursor
        events = self._run_events.events(page, cursor.record)
        if not cursor.offset:
            return events
        unsent = [(end, event) for end, event in events if end > cursor.offset]
        sent_count = len(events) - len(unsent)
        if sent_count == 0:
            return unsent
        last_sent_end, _ = events[sent_count - 1]
        if last_sent_end == cursor.offset:
            return unsent
        # The cursor is not at a boundary between cached events, so encode the rest of the chunk anew.
        data = page.data[cursor.record - page.start][cursor.offset :]
        # The piece is `kept` bytes long, and starts `skip` bytes into the record. This stream does not count `lines`.
        rest = OutputPiece(cursor.source, cursor.record, record, lines=0, skip=cursor.offset, kept=len(data))
        return self._run_events.encode(rest, data)

    async def _send_gap(self, gap: OutputPiece) -> None:
        if self._includes_gap(gap.record):
            [(_, event)] = self._run_events.encode(gap, b"")  # a gap is always a single event
            await self._sender.send(event)

    def _includes_gap(self, gap: FrameRecord) -> bool:
        """Return whether the client's query selects the gap. A gap without a step covers a whole attempt."""
        if gap.step:
            if not self._selection.includes(self._cursor.source, gap.key):
                return False
            if not self._selection.query.includes_time(gap.at):
                return False
        attempt = self._selection.origin(gap.attempt_id)
        return attempt.is_of(self._selection.query.task)  # true if the query names the attempt's task, or no task

    async def _send_heartbeat(self) -> None:
        """Keep an idle connection open with a comment. The caller must hold a turn, and still holds it afterwards."""
        if time.monotonic() - self._sent_at >= limits.SSE_HEARTBEAT_S / 2:
            try:
                await self._sender.write(_HEARTBEAT)
            except BaseException:  # the stream ends here, so release the turn
                self._turns.done()
                raise
            self._sent_at = time.monotonic()


class _Cursor(Mutable):
    """The position of the next output to send."""

    source: int  # an index into `selection.sources`
    record: int = 0  # the number of a record of that source
    offset: int = 0  # how many bytes of that record's chunk the client already has
