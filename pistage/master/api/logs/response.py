"""Produces the response to a log request: finds the start position, then reads, filters and encodes the logs.

A request's `offset` and `limit` count in the unit `by`: bytes, chunks ("pieces") or lines. A negative offset counts
from the end. `WITHOUT_LIMIT` is a huge number that stands for no limit. The other `LogRequestOptions` used here are:

- `has_lines`: the response consists of lines. Otherwise it consists of chunks, as they arrived from the agent.
- `has_hits`: the response has only the numbers of the matching lines.
- `counts_lines`: `limit` is a number of lines, because `by` is lines or the request is a search. The response can still
  consist of chunks, as in "the raw bytes of 10 lines".
- `pattern`, `before`: search for matching lines, and only before that line number.
- `is_followed`: wait for new output. `is_by_time`: sort by time. `has_controls`: keep ANSI control sequences.
- `part`: how many bytes of the first chunk the client already has, when it resumes a response.
- `is_stale`: the client accepts this master's copy of the logs, even if it is not up to date.

An `OutputPiece` refers to a chunk. If its `missing` is set, it marks a gap in the logs instead. In a list of lines,
every `OutputPiece` is such a gap.

A run that reuses task results also shows the logs of the earlier runs. A "source" is one of these runs, and a "record"
is the entry of one chunk in a source's log index. An "open" line is one that has no newline yet. Open lines are
numbered after all complete lines.

A log stream is the stdout or stderr of one step. The `selection` has the streams that the client asked for. The
`layout` is a snapshot of their sizes and line counts, for seeking. `files.do` runs a function in a thread. An event
stream is something else: a response of server-sent events.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, assert_never

from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.shares import FairShareSlots
from pistage.errors import Code, PistageError
from pistage.master.api.logs.encoding import LineWriter, encode_events
from pistage.master.api.logs.event_cache import EventCache
from pistage.master.api.logs.event_stream import EventStream
from pistage.master.api.logs.formats import JsonFormat, TextFormat
from pistage.master.api.logs.live_run import LiveRunStatus
from pistage.master.api.logs.request import WITHOUT_LIMIT, LogRequestOptions, LogResponseFormat
from pistage.master.api.logs.search_hits import LISTED_DEFAULT, write_hits
from pistage.master.api.logs.streaming import SLICE_BYTES, SlicedResponse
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
    RecordWalk,
    limit_batches,
    sorted_by_time,
    split_large,
    with_data,
)
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.timestamps import FOREVER
from pistage.value import replace

#: The response header with the total number of lines in the requested streams.
LINES: Final = "Pistage-Lines"
_READ_BYTES: Final = 256 * limits.KIB  # per read, for one client
_SMALL_READ_BYTES: Final = _READ_BYTES // 8  # the same with more than `_FEW_READERS` clients
_FEW_READERS: Final = 64  # up to this many clients, large reads are worth their memory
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
        self._places = FairShareSlots("log readers", is_lone)
        self.event_cache = EventCache(self.files, self.turns)

    @contextmanager
    def reader(self, *, is_visitor: bool = False, project: str = DEFAULT_PROJECT) -> Iterator[None]:
        """Count a client as reading logs from this master for the duration of the `with` block.

        Visitors are admitted only while half of the capacity is free.

        Raises PistageError `unavailable` if too many clients are already reading. There are two limits:
        `turns.readers` counts all clients, and `_places` keeps each project within its fair share.
        """
        most = limits.READERS_MAX // 2 if is_visitor else limits.READERS_MAX  # reserve capacity for members
        if self.turns.readers >= most:
            raise PistageError(
                Code.UNAVAILABLE, f"{most} other clients are reading logs from this master", hint="try again"
            )
        self.turns.readers += 1
        try:
            with self._places.taken(project, limits.READERS_MAX):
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
        # How far the requested offset lies beyond the end of the logs so far. That much new output is skipped: bytes by
        # `limit_batches`, and the lines of a response in raw bytes by `_skip_lines`.
        self._to_skip = 0
        self._first_line = 0  # a response of lines leaves out those with a lower number
        # How many more lines may be sent. For hits, the limit applies only to the listed numbers, and all are counted.
        # A limit in bytes or chunks is never counted down here, because `limit_batches` applies it.
        self._left = WITHOUT_LIMIT if options.has_hits else options.limit
        self.next_line = 0  # the first line that has not been searched yet
        self.total_lines = 0  # includes unfinished lines; set only if lines are counted
        self._layout: SelectionLayout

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
        await self._files.do(self._find_start)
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
        if options.part:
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
            return await self._stream()
        async with aclosing(self._batches()) as batches:
            match self._options.form:
                case LogResponseFormat.BYTES:
                    await self._write_bytes(batches)
                case LogResponseFormat.TEXT:
                    await self._write_text(batches)
                case LogResponseFormat.JSON:
                    await self._write_pieces(batches)
                case LogResponseFormat.EVENTS:
                    await self._write_events(batches)
                case _:
                    assert_never(self._options.form)

    async def _batches(self) -> AsyncGenerator[PieceBatch, None]:
        """Read the log chunks that the client requested, and yield them in batches.

        This applies the request's start position, sort order and limit.
        """
        options = self._options
        layout = self._layout
        # For each source, the record number from which on all logs are later than the requested time range.
        ends = [layout.end_in_time(source) for source in range(len(layout.counts))]
        walk = RecordWalk(
            files=self._files,
            selection=self._selection,
            live=self._live,
            ends=ends,
            is_followed=options.is_followed,
            has_all_times=options.has_lines,  # lines are filtered by time later, in `_select`
        )
        limit = WITHOUT_LIMIT if options.counts_lines else options.limit  # a limit on lines is applied through `_left`
        async with (
            aclosing(walk.batches(self._start)) as arrived,
            aclosing(sorted_by_time(arrived) if options.is_by_time else arrived) as ordered,
            aclosing(limit_batches(ordered, options.by, self._to_skip, limit)) as wanted,
        ):
            async for batch in wanted:
                yield batch

    def _read(self, batches: AsyncIterator[PieceBatch]) -> AsyncIterator[list[tuple[OutputPiece, bytes]]]:
        # A chunk of up to 256 KiB stays in memory while a client is slow. To save memory, chunks can be split, but only
        # for responses in raw bytes or text.
        is_divisible = not self._options.has_lines and self._options.form in {
            LogResponseFormat.BYTES,
            LogResponseFormat.TEXT,
        }
        if is_divisible and self._resources.turns.readers > _FEW_READERS:
            return with_data(self._files, self._selection, split_large(batches, _SMALL_READ_BYTES), _SMALL_READ_BYTES)
        return with_data(self._files, self._selection, batches, _READ_BYTES)

    async def _stream(self) -> None:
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

    # --- chunks -----------------------------------------------------------------------------------------------

    async def _write_bytes(self, batches: AsyncIterator[PieceBatch]) -> None:
        async for pieces in self._read(batches):
            data = b"".join(data for _, data in pieces) if len(pieces) > 1 else pieces[0][1]
            pieces.clear()
            if self._options.by is OutputUnit.LINE:
                data = self._cut_to_lines(data)
            sending = self._sender.send(data)
            del data  # like `pieces.clear()`, this frees memory while a slow client is awaited
            await sending
            if not self._left:
                return

    def _cut_to_lines(self, data: bytes) -> bytes:
        """Trim a block of log bytes to the range of lines that the client requested.

        Successive calls continue counting lines where the previous block ended.
        """
        start = self._skip_lines(data)
        end = self._take_lines(data, start) if self._left < WITHOUT_LIMIT else len(data)
        return data[start:end]

    def _skip_lines(self, data: bytes) -> int:
        """Count `_to_skip` down over the lines of `data`, and return the offset of the first byte to send."""
        start = 0
        while self._to_skip and start < len(data):
            newline = data.find(b"\n", start)
            if newline >= 0:
                start = newline + 1
                self._to_skip -= 1
            else:
                start = len(data)
        return start

    def _take_lines(self, data: bytes, start: int) -> int:
        """Count `_left` down over the lines from `start` on, and return the offset after the last byte to send."""
        end = start
        while self._left:
            newline = data.find(b"\n", end)
            if newline < 0:
                return len(data)
            end = newline + 1
            self._left -= 1
        return end

    async def _write_text(self, batches: AsyncIterator[PieceBatch]) -> None:
        text = TextFormat(has_controls=self._options.has_controls)
        async for pieces in self._read(batches):
            for item, data in pieces:
                if item.missing is None:
                    await self._add_in_slices(partial(text.piece, item.record), data)
                else:
                    await self._sender.add(text.gap(item.record, item.missing))
            await self._sender.flush()
        await self._sender.add(text.rest())

    async def _add_in_slices(self, text_of: Callable[[bytes], str], data: bytes) -> None:
        """Convert a log chunk to text with `text_of` and add it to the response, a small part at a time.

        Converting a large chunk with terminal control sequences at once could block the event loop for so long that a
        busy leader loses its leadership.
        """
        for start in range(0, len(data), SLICE_BYTES):
            if start:
                await self._sender.flush()
            await self._sender.add(text_of(data[start : start + SLICE_BYTES]))

    async def _write_pieces(self, batches: AsyncIterator[PieceBatch]) -> None:
        json_format = JsonFormat(self._selection)
        async for pieces in self._read(batches):
            for item, data in pieces:
                encoded = json_format.piece(item, data) if item.missing is None else json_format.gap(item, item.missing)
                await self._sender.add(encoded + "\n")
            await self._sender.flush()

    async def _write_events(self, batches: AsyncIterator[PieceBatch]) -> None:
        json_format = JsonFormat(self._selection)
        async for pieces in self._read(batches):
            for item, data in pieces:
                if item.missing is None:
                    for event_id, _, encoded in encode_events(json_format, item, data):
                        await self._sender.event(event_id, "output", encoded)
                else:
                    await self._sender.event(str(item.id), "gap", json_format.gap(item, item.missing))
            await self._sender.flush()
        await self._sender.end_events()

    # --- lines ---------------------------------------------------------------------------------------------------

    async def _write_lines(self) -> None:
        writer = LineWriter(self._options, self._selection, self._files, self._sender)
        async with aclosing(self.lines()) as found:
            async for lines in found:
                for one in lines:
                    if isinstance(one, OutputPiece):
                        await writer.gap(one)
                    else:
                        await writer.line(one)
                await self._sender.flush()

    async def _write_hits(self) -> None:
        listed_max = LISTED_DEFAULT if self._options.limit == WITHOUT_LIMIT else self._options.limit
        async with aclosing(self.lines()) as found:
            await write_hits(
                found, self._sender, searched=lambda: self.next_line, total=self.total_lines, listed_max=listed_max
            )

    async def lines(self) -> AsyncGenerator[Sequence[LineSpan | OutputPiece], None]:
        """Yield the log lines that the client requested, in batches, together with markers for missing output.

        Lines that have no newline yet come last.
        """
        options = self._options
        splitter = LineSplitter(self._start.line)
        search = None
        if options.pattern is not None:
            search = LineSearch(
                options.pattern, self._search_pool, self._files, self._selection, self._start, before=options.before
            )
        # `reader` turns chunks into lines. There are three cases:
        # - Without a search, the splitter yields every line.
        # - A search in the order of arrival splits the chunks itself, and yields only the matching lines.
        # - A search cannot sort by time. The splitter then yields every line, and `_filter_matching` tests each.
        reader: LineSplitter | LineSearch = splitter if search is None or options.is_by_time else search
        async with aclosing(self._batches()) as batches:
            found = reader.found(batches) if isinstance(reader, LineSearch) else self._all_lines(batches, splitter)
            async with aclosing(found):
                async for some in found:
                    self.next_line = search.number if search is not None else splitter.number
                    if search is not None and options.is_by_time:
                        yield self._select(await _filter_matching(search, some))
                    else:
                        yield self._select(some)
                    if not self._left:
                        return
        if search is not None and search.is_at_limit:  # the search stopped at the line `options.before`
            return
        for line in await self._open_lines(reader):
            if search is None or await search.matches(line):
                yield self._select([line])
                if not self._left:
                    return

    async def _all_lines(
        self, batches: AsyncIterator[PieceBatch], lines: LineSplitter
    ) -> AsyncGenerator[list[LineSpan | OutputPiece], None]:
        """Split batches of log chunks into lines, and yield the lines in batches, together with markers for missing
        output.

        No search pattern is applied.
        """
        async for pieces in self._read(batches):
            # Reading may have begun in the middle of a stream's line. Look up where each such line starts.
            for source, keys in lines.unknown_streams([item for item, _ in pieces]).items():
                lines.set_line_starts(source, await self._line_starts(source, keys))
            for item, data in pieces:
                found = lines.feed(item, data)
                while some := list(islice(found, _LINES_AT_ONCE)):
                    yield some

    async def _line_starts(self, source: int, keys: set[StreamKey]) -> dict[StreamKey, LineStart]:
        directory = self._files.of(self._selection.sources[source])
        return await self._files.do(lambda: line_starts_of(directory, keys, self._start.record))

    async def _open_lines(self, read: LineSplitter | LineSearch) -> list[LineSpan]:
        """Return the unfinished last line of each log stream, that is, any text after the last newline.

        `read` is the object that split or searched the logs for this response. There are three cases:

        - `read` has seen all logs, or the client has limited the response in bytes or chunks: use only its lines.
        - `read` stopped at a requested time: use only the stored logs.
        - `read` started in the middle: use its lines, and the stored logs for the streams that it has not seen.

        The function `open_lines` sorts the lines, and numbers them from its second argument on.
        """
        options = self._options
        until = self._selection.query.until
        is_limited_by_size = options.limit < WITHOUT_LIMIT and not options.counts_lines  # in bytes or chunks
        has_read_everything = self._start == OutputPosition() and until == FOREVER
        if is_limited_by_size or has_read_everything:
            return open_lines(read.unfinished(), read.number)
        layout = await self._live.layout(self._selection) if options.is_followed else self._layout
        starts = await self._files.do(layout.open_lines)
        stored = {(source, key): _open_line_at(source, start) for (source, key), start in starts.items()}
        if until < FOREVER:
            # `read` stopped at the time `until`. Its unfinished lines may have ended since, so they cannot be used.
            return open_lines(stored, layout.lines)
        of_unread_streams = {key: stored[key] for key in stored.keys() - read.streams}
        return open_lines(of_unread_streams | read.unfinished(), read.number)

    def _select(self, found: Sequence[LineSpan | OutputPiece]) -> list[LineSpan | OutputPiece]:
        """Filter the log lines in `found` by the requested line range, time range and limit.

        `found` can also contain markers for missing output. These markers are filtered by time only.
        """
        wanted: list[LineSpan | OutputPiece] = []
        times = self._selection.query
        before = self._options.before or WITHOUT_LIMIT
        for one in found:
            if isinstance(one, OutputPiece):
                # A gap caused by retention has the time of the deletion, so the time filter does not apply.
                if times.includes_time(one.record.at) or (one.missing is not None and one.missing.reason == RETENTION):
                    wanted.append(one)
            elif self._first_line <= one.number < before and times.includes_time(one.record.at):
                wanted.append(one)
                if self._options.counts_lines:
                    self._left -= 1
                if not self._left:
                    break
        return wanted


def _open_line_at(source: int, start: LineStart) -> LineSpan:
    """Describe a stored line that has no newline yet. Its number is a placeholder, which `open_lines` replaces."""
    return LineSpan(
        number=0, source=source, record=start.last, place=start.place, length=start.length, data=None, is_open=True
    )


async def _filter_matching(search: LineSearch, found: Sequence[LineSpan | OutputPiece]) -> list[LineSpan | OutputPiece]:
    return [one for one in found if isinstance(one, LineSpan) and await search.matches(one)]
