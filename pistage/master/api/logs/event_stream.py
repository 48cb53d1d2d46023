"""Streams a run's logs as server-sent events to one of possibly thousands of followers.

A run's log is a list of numbered "records". Each describes a chunk of output, or a "gap": output that is missing. Two
kinds of gaps have no record, so this module adds their events:

- "dropped": a task's result comes from an earlier run whose logs have been deleted.
- "lost": the run has finished, and fewer bytes are stored than a step has printed.

`news` is not a server-sent event but an `asyncio.Event`, which is set when the run gets more output or finishes.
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

_HEARTBEAT: Final = b": still here\n\n"
#: An event id is made from a record number, so gaps without a record get invented numbers. Dropped gaps count from 0,
#: in place of the deleted records. Lost gaps count from above any real record, because they are sent last. A client
#: that reconnects passes such a number back as its position.
_FIRST_DROPPED_NUMBER: Final = 0
_FIRST_LOST_NUMBER: Final = SOURCE_RECORDS_MAX // 2


class EventStream:
    """Streams a run's logs to one client as server-sent events, from the position `start` until the run finishes.

    So that thousands of clients can be served, they take turns on the event loop, and each turn sends only a small
    amount. A waiting stream holds no log data in memory.

    `run_events` reads and encodes pages of log records, and all clients of the run share it. `live` tells which records
    exist so far, and signals new ones. `selection` is what this client has asked for. Its `sources` are the requested
    run and the earlier runs whose task results that run reuses.

    The stream's position has three parts: `_source` is the index of a run in `selection.sources`, `_record_number` is
    the next record of that run, and `_chunk_offset` is how many bytes of that record's chunk the client already has.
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
        self._source = start.source
        self._record_number = start.record
        self._chunk_offset = start.skip
        self._sent_at = time.monotonic()

    async def write(self) -> None:
        """Stream a run's logs to the client as server-sent events until the run has finished, then send the final `end`
        event.
        """
        while self._source < len(self._selection.sources):
            self._run_events.include(self._selection)  # the shared reader may not know all of these sources yet
            begins_at = self._record_number
            if begins_at == 0:  # these gaps come first, so a client that resumes later in this run does not get them
                await self._write_gaps("dropped", first=_FIRST_DROPPED_NUMBER)
            # The client always gets the output of its own run, but that of earlier runs only if it has opted in.
            wants_output = self._live.is_read(self._selection, self._source)
            if wants_output:
                await self._write_source()
                await self._write_gaps("lost", first=begins_at)
            if self._selection.is_growing(self._source):  # while it ran, the run may have reused tasks of further runs
                await self._live.update_sources(self._selection)
            self._source = self._source + 1
            self._record_number = 0
            self._chunk_offset = 0
        await self._sender.end_events()

    async def _write_source(self) -> None:
        """Stream the logs of one run to the client.

        A response can consist of the logs of several runs: the requested run, and earlier runs whose task results it
        uses. Each call handles one of these runs. For the requested run, new output is sent until that run finishes.

        Each iteration of the loop starts with a turn held. `_send_next_slice` ends that turn.
        """
        run_id = self._selection.sources[self._source]
        is_growing = self._selection.is_growing(self._source)  # true if the stream must wait for this run's output
        # Any other run has a fixed number of readable records: those that are sufficiently replicated.
        count = None if is_growing else await self._live.readable(run_id)
        is_over = not is_growing
        await self._turns.take()
        while True:
            news = self._live.news(run_id)  # get it before reading, so that output that arrives meanwhile sets it
            has_advanced = await self._send_next_slice(news, count)
            if has_advanced:
                # Wait for the client only here, where no variable keeps a page in memory. Thousands may be waiting.
                await self._sender.drain()
                await self._turns.take()
                continue
            if is_over:
                return
            is_over = await self._run_events.is_over(self._live, news)
            if is_over:  # loop once more, for output that arrived just before the run finished
                await self._turns.take()
            else:
                await self._run_events.wait(news)  # returns with a turn held
                await self._send_heartbeat()

    async def _send_next_slice(self, news: asyncio.Event, count: int | None) -> bool:
        """Send the next few events from the cache or from disk, and end the caller's turn.

        Return False if there is no record at the stream's position yet. `news` signals new output, and `count` is the
        run's number of records, or None if the run may still print more.
        """
        page = self._run_events.cached_page(self._source, self._record_number)
        if page is not None:
            await self._send_slice(page)
            return True
        self._turns.done()  # let other streams run while the page is loaded
        async with self._run_events.loading:  # limits how many pages are in memory outside the cache
            page = await self._run_events.page(self._source, self._record_number, self._live, news, count)
            if page is None:
                return False
            await self._turns.take()
            await self._send_slice(page)
        return True

    async def _send_slice(self, page: EventPage) -> None:
        """Send the next few log events from `page` to the client, without waiting for the client to read them.

        Concurrent log streams take turns on the event loop, and this call ends this stream's turn.
        """
        try:
            if events := self._slice_of(page):
                await self._sender.write(b"".join(events))
                self._sent_at = time.monotonic()
        finally:
            self._turns.done()

    def _slice_of(self, page: EventPage) -> list[bytes]:
        """Return the next few server-sent events from a `page` of log records, and advance the stream position.

        The events total at most `SLICE_BYTES`, unless a single event is larger.
        """
        events: list[bytes] = []
        size = 0
        while self._record_number < page.end:
            record = page.items[self._record_number - page.start].record
            if not self._is_selected(record):
                self._record_number = self._record_number + 1
                self._chunk_offset = 0
                continue
            for end_offset, event in self._events(page, record):  # where the event's output ends within the chunk
                if events and size + len(event) > SLICE_BYTES:
                    return events
                events.append(event)
                size += len(event)
                self._chunk_offset = end_offset
            self._record_number = self._record_number + 1
            self._chunk_offset = 0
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
        return selection.includes(self._source, record.key) and selection.query.includes_time(record.at)

    def _events(self, page: EventPage, record: FrameRecord) -> Sequence[Event]:
        """Return the server-sent events for the log chunk at this stream's current position.

        If the client already has the start of the chunk, those bytes are omitted.
        """
        events = self._run_events.events(page, self._record_number)
        if not self._chunk_offset:
            return events
        unsent = [(end, event) for end, event in events if end > self._chunk_offset]
        sent_count = len(events) - len(unsent)
        if sent_count == 0:
            return unsent
        last_sent_end, _ = events[sent_count - 1]
        if last_sent_end == self._chunk_offset:
            return unsent
        # The client's position is not at a boundary between cached events, so encode the rest of the chunk anew.
        data = page.data[self._record_number - page.start][self._chunk_offset :]
        # The piece is `kept` bytes long, and starts `skip` bytes into the record. This stream does not count `lines`.
        rest = OutputPiece(self._source, self._record_number, record, lines=0, skip=self._chunk_offset, kept=len(data))
        return self._run_events.encode(rest, data)

    async def _write_gaps(self, what: str, first: int) -> None:
        """Send the client one event for each gap in the logs that is not already marked by a log record.

        `what` selects the kind of gap: "dropped" for deleted output, or "lost" for lost output. Events with a number
        below `first` are skipped.
        """
        number = _FIRST_DROPPED_NUMBER if what == "dropped" else _FIRST_LOST_NUMBER
        for record, missing in await self._run_events.gaps(what, self._source, self._live):
            if number >= first and self._includes_gap(record):
                gap = OutputPiece(self._source, number, record, lines=0, missing=missing)
                [(_, event)] = self._run_events.encode(gap, b"")  # a gap is always a single event
                await self._sender.send(event)
            number += 1

    def _includes_gap(self, gap: FrameRecord) -> bool:
        """Return whether the client's query selects the gap. A gap without a step covers a whole attempt."""
        if gap.step:
            if not self._selection.includes(self._source, gap.key):
                return False
            if not self._selection.query.includes_time(gap.at):
                return False
        attempt = self._selection.origin(gap.attempt_id)
        return attempt.is_of(self._selection.query.task)  # true if the query names the attempt's task, or no task

    async def _send_heartbeat(self) -> None:
        """Send a heartbeat comment if the log stream has been idle, so that the connection stays open.

        Concurrent log streams take turns at sending. The caller must hold this stream's turn, and still holds the turn
        afterwards.
        """
        if time.monotonic() - self._sent_at >= limits.SSE_HEARTBEAT_S / 2:
            try:
                await self._sender.write(_HEARTBEAT)
            except BaseException:  # the stream ends here, so release the turn
                self._turns.done()
                raise
            self._sent_at = time.monotonic()
