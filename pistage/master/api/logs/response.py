"""Produces the response to a log request: finds where it starts, and then sends chunks or lines from there.

Logs are stored in *chunks*, as they arrived from the agent. The chunks of different *streams* (the stdout or stderr of
one step) are interleaved, so a line can span chunks that are far apart. A line is *open* until its newline arrives.

The request's `offset` and `limit` count in the unit `by`: bytes, chunks or lines. A negative offset counts from the
end. The response is one of four kinds:

- The numbers of the lines that match a search (`has_hits`), which `search_hits` encodes.
- Lines (`has_lines`), which are put together and filtered here.
- Chunks as server-sent events without a limit, which `event_stream` sends.
- Chunks in any other form, which `chunks` sends.

A run that reuses task results also shows the logs of the earlier runs. Each of these runs is a *source*, and a chunk is
located by its source and its *record* in that source's log index.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.shares import FairShareSlots
from pistage.errors import Code, PistageError
from pistage.master.api.logs.chunks import ChunkSender, RequestedChunks
from pistage.master.api.logs.encoding import LineWriter
from pistage.master.api.logs.event_cache import EventCache
from pistage.master.api.logs.event_stream import EventStream
from pistage.master.api.logs.live_run import LiveRunStatus
from pistage.master.api.logs.request import WITHOUT_LIMIT, LogRequestOptions, LogResponseFormat
from pistage.master.api.logs.search_hits import LISTED_DEFAULT, write_hits
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.logs.reading.fair_share import FairShare
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.gaps import RETENTION
from pistage.master.logs.reading.line_starts import LineStart, line_starts_of
from pistage.master.logs.reading.lines import LineSpan, LineSplitter, open_lines
from pistage.master.logs.reading.locate import OutputPosition, OutputUnit, SelectionLayout
from pistage.master.logs.reading.search import LineSearch, SearchPool
from pistage.master.logs.reading.selection import SOURCE_RECORDS_MAX, StreamSelection
from pistage.master.logs.reading.walk import (
    OutputPiece,
    PieceBatch,
)
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.timestamps import FOREVER
from pistage.value import replace

#: The response header with the total number of lines in the requested streams.
LINES: Final = "Pistage-Lines"
_LINES_AT_ONCE: Final = 256


class ReaderResources:
    """The resources that all log requests on a master share: open log files, the pool for searches, the scheduler that
    makes responses take turns, and the cache of encoded events.

    `is_lone` tells whether a project is the only one in use, and may therefore take all reader slots.
    """

    def __init__(self, directory: Path, is_lone: Callable[[str], bool] = lambda _: False) -> None:
        self.files = OutputFiles(directory)
        self.searchers = SearchPool()
        self.turns = FairShare()
        self._slots = FairShareSlots("log readers", is_lone)
        self.event_cache = EventCache(self.files, self.turns)

    @contextmanager
    def reader(self, *, is_visitor: bool = False, project: str = DEFAULT_PROJECT) -> Iterator[None]:
        """Count a client as reading logs from this master for the duration of the `with` block.

        Visitors are admitted only while half of the capacity is free.

        Raises PistageError `unavailable` if too many clients are already reading. There are two limits:
        `turns.readers` counts all clients, and `_slots` keeps each project within its fair share.
        """
        most = limits.READERS_MAX // 2 if is_visitor else limits.READERS_MAX  # reserve capacity for members
        if self.turns.readers >= most:
            raise PistageError(
                Code.UNAVAILABLE, f"{most} other clients are reading logs from this master", hint="try again"
            )
        self.turns.readers += 1
        try:
            with self._slots.taken(project, limits.READERS_MAX):
                yield
        finally:
            self.turns.readers -= 1


class LogResponse:
    """The response to one log request. Call `prepare`, which may raise, and then `write`."""

    def __init__(
        self,
        options: LogRequestOptions,
        selection: StreamSelection,
        *,
        resources: ReaderResources,
        live: LiveRunStatus,
        sender: SlicedResponse,
    ) -> None:
        self._options = options
        self._selection = selection
        self._resources = resources
        self._files = resources.files
        self._search_pool = resources.searchers
        self._live = live
        self._sender = sender
        self._start = OutputPosition()
        self._to_skip = 0  # how far the requested offset lies beyond the end of the logs so far
        self._first_line = 0  # a response of lines leaves out those with a lower number
        # For hits, the limit applies only to the listed numbers, and all matching lines are counted.
        self._lines_left = WITHOUT_LIMIT if options.has_hits else options.limit
        self.next_line = 0  # the first line that has not been searched yet
        self.total_lines = 0  # includes unfinished lines; set only if lines are counted
        self._layout: SelectionLayout  # the sizes and line counts of the streams, which `prepare` reads

    async def prepare(self) -> None:
        """Find where in the run's logs the response starts.

        Call this before `write`, so that an error can still be reported: it raises PistageError if this master cannot
        serve the request.
        """
        # Fast path for an unlimited event stream that starts at a chunk's number. A thousand may be requested at once.
        if self._options.is_simple_stream:
            await self._live.readable(self._selection.run_id)  # raises if this master has lost its leadership
            source, record = divmod(self._options.offset, SOURCE_RECORDS_MAX)  # a chunk's number encodes both
            self._start = OutputPosition(source, record, self._options.part)
            return
        self._layout = await self._live.layout(self._selection)
        is_empty = not any(sizes.total() for sizes in self._layout.sizes)
        if is_empty and self._options.form is LogResponseFormat.BYTES and not self._options.is_stale:
            await self._live.refuse_if_lost(self._selection)  # an empty response would suggest that there was no output
        await self._files.do(self._find_start)  # `do` runs it in a thread
        if self._options.counts_lines:
            self.total_lines = await self._files.do(lambda: self._layout.lines + len(self._layout.open_lines()))
            self._sender.headers[LINES] = str(self.total_lines)
        if self._options.pattern is not None:
            async with self._search_pool.slot():  # if no slot is free, fail before the response starts
                pass

    def _find_start(self) -> None:
        options = self._options
        layout = self._layout
        if options.offset < 0:
            self._find_start_from_end(-options.offset)
        else:
            self._start, self._to_skip = layout.find(options.by, options.offset)
            self._first_line = options.offset if options.by is OutputUnit.LINE else 0
        if options.part:  # the client resumes a response, and has this many bytes of the first chunk already
            self._start = replace(self._start, skip=options.part)
        if options.query.since:
            self._start = max(self._start, layout.find_first_in_time())

    def _find_start_from_end(self, count: int) -> None:
        """Start at the last `count` bytes, chunks or lines, like `tail`."""
        options = self._options
        layout = self._layout
        self._start, self._first_line = layout.find_from_end(options.by, count)
        if options.by is OutputUnit.LINE and not options.has_lines:
            # A response of chunks is not filtered by line number later, so it must start exactly at the first line.
            # `layout.lines` is the number of complete lines. If the first line is open, start after the last of those.
            self._start, _ = layout.find(OutputUnit.LINE, min(self._first_line, layout.lines))

    async def write(self) -> None:
        """Send the requested logs to the client, in the format that it asked for."""
        if self._options.has_hits:
            return await self._write_hits()
        if self._options.has_lines:
            return await self._write_lines()
        if self._options.form is LogResponseFormat.EVENTS and self._options.limit == WITHOUT_LIMIT:
            return await self._write_event_stream()
        return await ChunkSender(self._requested_chunks(), self._sender).write()

    def _requested_chunks(self) -> RequestedChunks:
        return RequestedChunks(
            options=self._options,
            selection=self._selection,
            layout=self._layout,
            start=self._start,
            to_skip=self._to_skip,
            files=self._files,
            turns=self._resources.turns,
            live=self._live,
        )

    async def _write_event_stream(self) -> None:
        run_events = self._resources.event_cache.of(self._selection.run_id, self._selection.sources)
        stream = EventStream(
            self._selection,
            self._start,
            run_events=run_events,
            turns=self._resources.turns,
            live=self._live,
            sender=self._sender,
        )
        await stream.write()

    async def _write_lines(self) -> None:
        writer = LineWriter(self._options, self._selection, self._files, self._sender)
        async with aclosing(self.lines()) as found:
            async for lines in found:
                for item in lines:
                    if isinstance(item, OutputPiece):
                        await writer.gap(item)
                    else:
                        await writer.line(item)
                await self._sender.flush()

    async def _write_hits(self) -> None:
        listed_max = LISTED_DEFAULT if self._options.limit == WITHOUT_LIMIT else self._options.limit
        async with aclosing(self.lines()) as found:
            await write_hits(
                found, self._sender, searched=lambda: self.next_line, total=self.total_lines, listed_max=listed_max
            )

    async def lines(self) -> AsyncGenerator[Sequence[LineSpan | OutputPiece]]:
        """Yield the log lines that the client requested, in batches. An `OutputPiece` among them marks a gap.

        Open lines come last.
        """
        options = self._options
        splitter = LineSplitter(self._start.line)
        search = None
        if options.pattern is not None:
            search = LineSearch(
                options.pattern, self._search_pool, self._files, self._selection, self._start, before=options.before
            )
        # A search can split the chunks into lines itself, but not in the order of time.
        reader: LineSplitter | LineSearch = splitter if search is None or options.is_by_time else search
        async with aclosing(self._complete_lines(reader, search)) as found:
            async for lines in found:
                yield self._select(lines)
                if not self._lines_left:
                    return
        if search is not None and search.is_at_limit:  # the search stopped at the line `options.before`
            return
        for line in await self._open_lines(reader):
            if search is None or await search.matches(line):
                yield self._select([line])
                if not self._lines_left:
                    return

    async def _complete_lines(
        self, reader: LineSplitter | LineSearch, search: LineSearch | None
    ) -> AsyncGenerator[Sequence[LineSpan | OutputPiece]]:
        """Yield the complete lines that `reader` finds in the chunks. With a `search`, yield only those that match."""
        chunks = self._requested_chunks()
        async with aclosing(chunks.batches()) as batches:
            if isinstance(reader, LineSearch):
                async with aclosing(reader.found(batches)) as found:
                    async for matching_lines in found:
                        self.next_line = reader.number
                        yield matching_lines
                return
            async with aclosing(self._split_into_lines(chunks, batches, reader)) as split:
                async for lines in split:
                    if search is None:
                        self.next_line = reader.number
                        yield lines
                    else:
                        self.next_line = search.number
                        yield await _filter_matching(search, lines)

    async def _split_into_lines(
        self, chunks: RequestedChunks, batches: AsyncIterator[PieceBatch], splitter: LineSplitter
    ) -> AsyncGenerator[list[LineSpan | OutputPiece]]:
        """Yield every complete line and every gap in `batches`, a few hundred at a time."""
        async for pieces in chunks.with_contents(batches):
            # Reading may have begun in the middle of a stream's line. Look up where each such line starts.
            for source, keys in splitter.unknown_streams([piece for piece, _ in pieces]).items():
                splitter.set_line_starts(source, await self._line_starts(source, keys))
            for piece, data in pieces:
                found = splitter.feed(piece, data)
                while lines := list(islice(found, _LINES_AT_ONCE)):
                    yield lines

    async def _line_starts(self, source: int, keys: set[StreamKey]) -> dict[StreamKey, LineStart]:
        directory = self._files.of(self._selection.sources[source])
        return await self._files.do(lambda: line_starts_of(directory, keys, self._start.record))

    async def _open_lines(self, reader: LineSplitter | LineSearch) -> list[LineSpan]:
        """Return the unfinished last line of each log stream, that is, any text after the last newline.

        `reader` is the object that split or searched the logs for this response. There are three cases:

        - `reader` has seen all logs, or the client has limited the response in bytes or chunks: use only its lines.
        - `reader` stopped at a requested time: use only the stored logs.
        - `reader` started in the middle: use its lines, and the stored logs for the streams that it has not seen.

        The function `open_lines` sorts the lines, and numbers them from its second argument on.
        """
        options = self._options
        until = self._selection.query.until
        is_limited_by_size = options.limit < WITHOUT_LIMIT and not options.counts_lines  # in bytes or chunks
        has_read_everything = self._start == OutputPosition() and until == FOREVER
        if is_limited_by_size or has_read_everything:
            return open_lines(reader.unfinished(), reader.number)
        layout = await self._live.layout(self._selection) if options.is_followed else self._layout
        starts = await self._files.do(layout.open_lines)
        stored = {(source, key): _open_line_at(source, start) for (source, key), start in starts.items()}
        if until < FOREVER:
            # `reader` stopped at the time `until`. Its unfinished lines may have ended since, so they cannot be used.
            return open_lines(stored, layout.lines)
        of_unread_streams = {key: stored[key] for key in stored.keys() - reader.streams}
        return open_lines(of_unread_streams | reader.unfinished(), reader.number)

    def _select(self, found: Sequence[LineSpan | OutputPiece]) -> list[LineSpan | OutputPiece]:
        """Filter the log lines in `found` by the requested line range, time range and limit.

        `found` can also contain markers for missing output. These markers are filtered by time only.
        """
        wanted: list[LineSpan | OutputPiece] = []
        times = self._selection.query
        before = self._options.before or WITHOUT_LIMIT
        for item in found:
            if isinstance(item, OutputPiece):
                # A gap caused by retention has the time of the deletion, so the time filter does not apply.
                is_deleted = item.missing is not None and item.missing.reason == RETENTION
                if is_deleted or times.includes_time(item.record.at):
                    wanted.append(item)
            elif self._first_line <= item.number < before and times.includes_time(item.record.at):
                wanted.append(item)
                if self._options.counts_lines:
                    self._lines_left -= 1
                if not self._lines_left:
                    break
        return wanted


def _open_line_at(source: int, start: LineStart) -> LineSpan:
    """Describe a stored line that has no newline yet. Its number is a placeholder, which `open_lines` replaces."""
    return LineSpan(
        number=0, source=source, record=start.last, place=start.place, length=start.length, data=None, is_open=True
    )


async def _filter_matching(search: LineSearch, found: Sequence[LineSpan | OutputPiece]) -> list[LineSpan | OutputPiece]:
    return [item for item in found if isinstance(item, LineSpan) and await search.matches(item)]
