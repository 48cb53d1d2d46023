"""Log search: finds the lines that match a pattern, with several threads.

A stream is one step's stdout or stderr, and a `place` is a byte offset in its file. A search can cover several runs,
and a `source` is the position of a run among them. The caller supplies the logs as batches of pieces. A piece
(`OutputPiece`) is either the data of one record of the log index, or a gap: output that was not stored.

The work is divided among three classes:

- `LineSearch` cuts each batch into rounds of up to 8 MiB, and yields the matches of each round in order.
- `_Chunk` is up to 2 MiB of one stream within a round. One thread searches its complete lines, without the GIL.
- `_LineJoiner` handles the lines that cross chunks. For the chunks "a⏎b⏎c" and "d⏎e", a thread searches only "b".
  The joiner searches "a" and "cd", and keeps "e" as the stream's open line.

Two limits apply to long lines:

- A matching line over `PART_BYTES` (64 KiB) is returned without its text, which the caller reads from the file.
- A line over `_WHOLE_BYTES_MAX` (1 MiB) is searched in overlapping parts of that size. A match is missed if it is
  longer than the overlap and crosses the end of a part.
"""

from __future__ import annotations

import asyncio
import os
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.logs.reading.files import OutputFiles, read_whole
from pistage.master.logs.reading.line_starts import line_starts_of
from pistage.master.logs.reading.lines import PART_BYTES, Key, LineSpan
from pistage.master.logs.reading.locate import OutputPosition
from pistage.master.logs.reading.pattern import LinePattern
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.logs.reading.walk import OutputPiece, PieceBatch
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.value import Frozen, Mutable, field

_CHUNK_BYTES: Final = 2 * 1024 * 1024
_AT_ONCE_BYTES: Final = 4 * _CHUNK_BYTES  # the size limit of a round
_ROUNDS_AHEAD: Final = 2  # one round is searched while the previous round's results are sent
_FOUND_AT_ONCE: Final = 1 << 16  # matching lines per round; a round with more is split
_FOUND_IN_CHUNK_MIN: Final = 16  # a chunk may return this many matching lines, however many chunks its round has
_WHOLE_BYTES_MAX: Final = 1024 * 1024  # longest line that is searched in one go
_OVERLAP_BYTES: Final = 64 * 1024  # the overlap of the parts of a longer line
_HELD_BYTES_MAX: Final = 16 * 1024 * 1024  # memory for the unfinished lines of all streams

#: A pair of a sort key and a matching line or gap. The key is (record number, rank within the record). A line's rank is
#: the number of newlines before its own newline in that record.
_OrderedLine = tuple[tuple[int, int], LineSpan | OutputPiece]
_RANK_OF_GAP: Final = 0
_RANK_OF_CUT_LINE: Final = -1  # the unfinished line that a gap cuts off comes before the gap


class SearchPool:
    """The thread pool for log searches, with about one thread per core, and a limit on concurrent searches."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(max(2, min(4, os.cpu_count() or 2)), "searchers")
        self._slots = asyncio.Semaphore(limits.SEARCHES_MAX)

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Hold a search slot for the duration of the block.

        Search only a few megabytes per slot, so that all searches make progress. Do not send to a client while holding
        it, because other searches would wait for that client. Raises PistageError `unavailable` if no slot becomes free
        in time.
        """
        try:
            async with asyncio.timeout(limits.SEARCH_WAIT_S):
                await self._slots.acquire()
        except TimeoutError:
            raise PistageError(
                Code.UNAVAILABLE, "too many log searches are running on this master", hint="try again"
            ) from None
        try:
            yield
        finally:
            self._slots.release()

    def start[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run `work` as soon as a thread is free."""
        return asyncio.get_running_loop().run_in_executor(self._threads, work)


class LineSearch:
    """Searches logs for lines that match a pattern, starting at position `start`.

    To use it, pass the batches of pieces from a `RecordWalk` to the method `found`, which yields the complete lines
    that match. Afterwards, check any lines that still lack a newline with `matches`.

    `start.record` is the number of the first record to read, and `start.line` is the number of the first line.

    `before` is an optional line limit. If it is given, the search reads no piece that starts at or after that line,
    and `found` yields the gaps as well as the matching lines.
    """

    def __init__(
        self,
        pattern: LinePattern,
        searchers: SearchPool,
        files: OutputFiles,
        selection: StreamSelection,
        start: OutputPosition,
        *,
        before: int | None = None,
    ) -> None:
        self._pattern = pattern
        self._searchers = searchers
        self._files = files
        self._selection = selection
        self._start = start
        self._line_limit = before
        self.is_at_limit = False  # the search stopped at `before`, and not at the end of the logs
        self._joiner = _LineJoiner(pattern, searchers, files, selection)
        self._round_bytes = _AT_ONCE_BYTES
        self.number = start.line  # number of the next line to be completed

    @property
    def streams(self) -> Collection[Key]:
        """Return the keys of the log streams, such as a step's stdout, that this search has encountered so far."""
        return self._joiner.open_lines.keys()

    def unfinished(self) -> dict[Key, LineSpan]:
        """Return each log stream's last line, if that line has no newline yet.

        These lines have no line numbers, and are returned whether or not they match the search pattern.
        """
        return {
            (source, key): open_line.unterminated(source, number=0)
            for (source, key), open_line in self._joiner.open_lines.items()
            if open_line.length
        }

    async def matches(self, line: LineSpan) -> bool:
        """Return whether a line matches the pattern, reading it from disk if necessary."""
        if line.data is not None and line.length <= PART_BYTES:
            return self._pattern.matches(line.data)
        return await self._joiner.is_match(line.source, _OpenLine(line.place, line.record, line.length, held=None))

    async def found(self, batches: AsyncIterator[PieceBatch]) -> AsyncGenerator[list[LineSpan | OutputPiece]]:
        """Yield lists of matching lines, in the order in which their newlines arrived."""
        async for arrived in batches:
            batch = arrived
            if self._line_limit is not None:
                batch = [piece for piece in arrived if piece.lines < self._line_limit]
            self.is_at_limit = len(batch) < len(arrived)
            if not batch:
                return
            async with aclosing(self._search_batch(batch)) as matches_by_round:
                async for lines in matches_by_round:
                    yield [line for _, line in sorted(lines, key=lambda ordered: ordered[0])]
            self.number = self._line_number_after(batch[-1])
            if self.is_at_limit:
                return

    def _line_number_after(self, piece: OutputPiece) -> int:
        # `piece.lines` counts the newlines before the piece in all streams, and `record.lines` those within its record.
        # A piece normally covers its whole record. If the search started inside the record, the piece lacks the
        # newlines before that start, and `self._start.inner` is their number.
        skipped_newlines = self._start.inner if piece.skip else 0
        newlines_in_piece = piece.record.lines - skipped_newlines
        return piece.lines + newlines_in_piece

    async def _search_batch(self, batch: PieceBatch) -> AsyncGenerator[list[_OrderedLine]]:
        """Search a batch in consecutive rounds, and yield the matches of each.

        A round that has too many matches is searched again in halves, and the next rounds are made smaller. After a
        round that completes, the size grows again.
        """
        await self._joiner.add_new_streams(batch, self._start.record)
        started: deque[_Round] = deque()
        next_piece = 0  # the index of the first piece that is in no round yet
        try:
            while next_piece < len(batch) or started:
                async with self._searchers.slot():
                    while next_piece < len(batch) and len(started) < _ROUNDS_AHEAD:
                        end = _end_of_round(batch, next_piece, self._round_bytes)
                        started.append(self._start_round(batch[next_piece:end]))
                        next_piece = end
                    oldest = started[0]  # it stays in `started` until it is done, so that `finally` can cancel it
                    has_all_matches = await oldest.has_all_matches()
                if has_all_matches:
                    yield await self._collect(oldest)
                    self._round_bytes = min(_AT_ONCE_BYTES, 2 * self._round_bytes)
                else:
                    self._round_bytes = max(_AT_ONCE_BYTES // 64, self._round_bytes // 4)
                    async with aclosing(self._search_halves(oldest.pieces)) as matches_by_round:
                        async for lines in matches_by_round:
                            yield lines
                started.popleft()
        finally:
            for search_round in started:
                search_round.cancel()

    async def _search_halves(self, pieces: PieceBatch) -> AsyncGenerator[list[_OrderedLine]]:
        """Search pieces that have too many matches to return at once, by recursively splitting them in half.

        A single piece cannot be split, so its search is resumed repeatedly instead.
        """
        if len(pieces) == 1:
            search_round = self._start_round(pieces)
            (search,) = search_round.searches  # a piece with matches is one chunk
            resume_at = (await search.result).resume_at
            yield await self._collect(search_round)
            while resume_at is not None:
                search_rest = partial(search.chunk.search, self._pattern, _FOUND_AT_ONCE, resume_at)
                rest = await self._searchers.start(search_rest)
                yield [(newline.order, line) for newline, line in rest.lines]
                resume_at = rest.resume_at
            return
        middle = len(pieces) // 2
        for half in (pieces[:middle], pieces[middle:]):
            search_round = self._start_round(half)
            if await search_round.has_all_matches():
                yield await self._collect(search_round)
                continue
            async with aclosing(self._search_halves(half)) as matches_by_round:
                async for lines in matches_by_round:
                    yield lines

    def _start_round(self, pieces: PieceBatch) -> _Round:
        """Group `pieces` into chunks, and start searching all of them in parallel."""
        directory = self._files.of(self._selection.sources[pieces[0].source])
        chunks_and_gaps = _chunks_and_gaps(pieces, directory)
        # The round's limit on matches is divided evenly among its chunks.
        count_max = max(_FOUND_IN_CHUNK_MIN, _FOUND_AT_ONCE // max(1, len(chunks_and_gaps)))

        def start_search(chunk: _Chunk) -> _ChunkSearch:
            return _ChunkSearch(chunk, self._searchers.start(partial(chunk.search, self._pattern, count_max)))

        return _Round(pieces, [start_search(item) if isinstance(item, _Chunk) else item for item in chunks_and_gaps])

    async def _collect(self, search_round: _Round) -> list[_OrderedLine]:
        """Wait for a round, and return the matching lines that end within it, in no particular order."""
        matches: list[_OrderedLine] = []
        for item in search_round.searches_and_gaps:
            if isinstance(item, _ChunkSearch):
                matches += await self._joiner.add_chunk(item.chunk, await item.result)
            else:
                matches += await self._joiner.add_gap(item)
                if self._line_limit is not None:
                    matches.append(((item.number, _RANK_OF_GAP), item))
        return matches


# --- searching chunks in parallel ---


class _Chunk(Frozen, kw_only=False):
    """A contiguous range of one log stream that a single thread searches."""

    directory: Path
    pieces: Sequence[OutputPiece]

    @property
    def place(self) -> int:
        return self.pieces[0].place

    @property
    def size(self) -> int:
        return self.pieces[-1].place + self.pieces[-1].kept - self.place

    def search(self, pattern: LinePattern, count_max: int, start: int = 0) -> _ChunkMatches:
        """Search this chunk for up to `count_max` lines that match `pattern`.

        The search starts at byte `start`, which must be 0 or directly follow a newline.
        """
        data = read_whole(self.directory, self.pieces[0].record.key, self.place, self.size)
        # Only the complete lines between the first and the last newline are searched here.
        first_newline = data.find(b"\n")
        last_newline = data.rfind(b"\n")
        if first_newline < 0:  # no newline: the whole chunk is the middle of one line
            return _ChunkMatches(first_newline=None, head=data if len(data) <= _WHOLE_BYTES_MAX else None)
        lines_start = max(start, first_newline + 1)
        lines_end = last_newline + 1
        spans, stopped_at = pattern.lines_in(data, lines_start, lines_end, count_max)
        # Locate the chunk's first newline, followed by the newline that ends each matching line.
        newlines = self._newlines(data, [first_newline, *(end for _, end in spans)])
        found = _ChunkMatches(
            first_newline=next(newlines),
            head=data[:first_newline] if first_newline <= _WHOLE_BYTES_MAX else None,
            tail=data[lines_end:] if len(data) - lines_end < _WHOLE_BYTES_MAX else None,
            tail_place=self.place + lines_end,
            resume_at=stopped_at if stopped_at < lines_end else None,
        )
        for (begin, end), newline in zip(spans, newlines, strict=True):
            text = data[begin:end] if end - begin <= PART_BYTES else None
            found.lines.append((newline, newline.line(self.place + begin, end - begin, text)))
        return found

    def _newlines(self, data: bytes, offsets: Sequence[int]) -> Iterator[_Newline]:
        """Yield the location of each given newline within its piece, from which line numbers are computed.

        `offsets` lists the offsets of the newlines in `data`, in ascending order.
        """
        starts = array("Q", (piece.place - self.place for piece in self.pieces))
        current_index = 0
        counted_to = 0
        count = 0  # the newlines from the start of the current piece to the offset `counted_to`
        for offset in offsets:
            index = bisect_right(starts, offset) - 1  # of the piece that contains this offset
            if index != current_index:
                current_index = index
                counted_to = starts[index]
                count = 0
            count += data.count(b"\n", counted_to, offset)
            counted_to = offset
            yield _Newline(self.pieces[current_index], count, self.place + offset)


class _Newline(Frozen, kw_only=False):
    """The location of a newline in a log stream.

    `piece` contains the newline, and `count` is the number of newlines before it in that piece. `place` is
    its offset in the stream's file.
    """

    piece: OutputPiece
    count: int
    place: int

    @property
    def order(self) -> tuple[int, int]:
        """Return a key that sorts the newlines in one run's logs in the order in which they arrived."""
        return self.piece.number, self.count

    def line(self, place: int, length: int, data: bytes | None) -> LineSpan:
        """Return the line that this newline terminates."""
        return LineSpan(self.piece.lines + self.count, self.piece.source, self.piece.record, place, length, data)


class _ChunkMatches(Mutable, kw_only=False):
    """The result of searching one chunk for matching lines.

    A chunk may start and end in the middle of a line. `_LineJoiner` joins the fragments `head` and `tail` with the
    adjacent chunks. A fragment that is too long to buffer is None.
    """

    first_newline: _Newline | None
    head: bytes | None  # the data before that newline, or all data if there is none
    tail: bytes | None = None  # the data after the last newline
    tail_place: int = 0  # where `tail` starts
    lines: list[tuple[_Newline, LineSpan]] = field(default_factory=list)  # the matches between the two fragments
    resume_at: int | None = None  # the offset in the chunk, if the search stopped at its limit on matches


class _ChunkSearch(Frozen, kw_only=False):
    """A chunk that has been handed to a thread."""

    chunk: _Chunk
    result: asyncio.Future[_ChunkMatches]


class _Round(Frozen, kw_only=False):
    """Consecutive pieces of a batch whose chunks are being searched in parallel."""

    pieces: PieceBatch
    searches_and_gaps: list[_ChunkSearch | OutputPiece]  # those of one stream are in their original order

    @property
    def searches(self) -> list[_ChunkSearch]:
        return [item for item in self.searches_and_gaps if isinstance(item, _ChunkSearch)]

    async def has_all_matches(self) -> bool:
        """Wait for all chunks, and return whether no search stopped at its limit on matches."""
        results = [await search.result for search in self.searches]
        return all(result.resume_at is None for result in results)

    def cancel(self) -> None:
        """Cancel the searches that have not started."""
        for search in self.searches:
            search.result.cancel()


def _end_of_round(batch: PieceBatch, start: int, bytes_max: int) -> int:
    """Return the index after the pieces from `start` on that fit in `bytes_max`. At least one piece is taken."""
    end = start
    size = 0
    while end < len(batch):
        size += batch[end].kept
        if size > bytes_max:
            break
        end += 1
    return max(end, start + 1)


def _chunks_and_gaps(pieces: PieceBatch, directory: Path) -> list[_Chunk | OutputPiece]:
    """Group the pieces of each stream into chunks. A chunk ends at a gap, or when the next piece would not fit."""
    items: list[_Chunk | OutputPiece] = []
    unfinished_chunks: dict[StreamKey, list[OutputPiece]] = {}
    for piece in pieces:
        is_gap = piece.missing is not None
        chunk_pieces = unfinished_chunks.setdefault(piece.record.key, [])
        size = piece.place - chunk_pieces[0].place if chunk_pieces else 0
        if chunk_pieces and (is_gap or size + piece.kept > _CHUNK_BYTES):
            items.append(_Chunk(directory, chunk_pieces))
            chunk_pieces = unfinished_chunks[piece.record.key] = []
        if is_gap:
            items.append(piece)
        elif piece.kept:  # its size in bytes
            chunk_pieces.append(piece)
    items += [_Chunk(directory, chunk_pieces) for chunk_pieces in unfinished_chunks.values() if chunk_pieces]
    return items


# --- lines that cross chunks ---


class _OpenLine(Mutable, kw_only=False):
    """A log line whose newline has not arrived yet.

    `held` buffers the bytes received so far. For a line that is too long to buffer, `held` is None and the bytes must
    be read from disk again.
    """

    place: int
    record: FrameRecord  # the latest record that has added to the line
    length: int = 0
    held: list[bytes] | None = field(default_factory=list)
    held_bytes: int = 0
    searched: int = 0  # bytes of a long line that were searched already
    is_match: bool = False

    def unterminated(self, source: int, *, number: int) -> LineSpan:
        """Return the location of this line, which has no newline, with the line number `number`."""
        return LineSpan(number, source, self.record, self.place, self.length, data=None, is_open=True)


class _LineJoiner:
    """Reassembles and searches the lines that cross chunks. Add each stream's chunks and gaps in their order."""

    def __init__(
        self, pattern: LinePattern, searchers: SearchPool, files: OutputFiles, selection: StreamSelection
    ) -> None:
        self._pattern = pattern
        self._searchers = searchers
        self._files = files
        self._selection = selection
        self.open_lines: dict[Key, _OpenLine] = {}  # by source and stream
        self._held_bytes = 0  # buffered in all open lines together

    async def add_new_streams(self, batch: PieceBatch, first_record: int) -> None:
        """Create the open line of each stream that first appears in `batch`.

        The search starts at the record number `first_record`, which may be in the middle of a line.
        """
        first_pieces: dict[Key, OutputPiece] = {}
        for piece in batch:
            first_pieces.setdefault((piece.source, piece.record.key), piece)
        new_streams = {key: piece for key, piece in first_pieces.items() if key not in self.open_lines}
        # The line may have begun in an earlier record, so look up its start in the log index. In two cases, the piece's
        # own start is used instead: it is the start of the file, or the search was asked to begin there (`skip`).
        keys = [stream for (_, stream), piece in new_streams.items() if piece.place and not piece.skip]
        source = batch[0].source
        directory = self._files.of(self._selection.sources[source])
        line_starts = await self._files.do(lambda: line_starts_of(directory, keys, first_record)) if keys else {}
        for key, piece in new_streams.items():
            _, stream = key
            line_start = line_starts.get(stream)
            if line_start is None:
                self.open_lines[key] = _OpenLine(piece.place, piece.record)
            else:
                # The line's beginning was not read, so it is not buffered.
                self.open_lines[key] = _OpenLine(
                    place=line_start.place, record=line_start.last, length=line_start.length, held=None
                )

    async def add_chunk(self, chunk: _Chunk, found: _ChunkMatches) -> list[_OrderedLine]:
        """Return a chunk's matches, including the line that began in an earlier chunk and ends in this one.

        The data after the chunk's last newline becomes the stream's new open line.
        """
        source = chunk.pieces[0].source
        key = chunk.pieces[0].record.key
        open_line = self.open_lines[source, key]
        if found.first_newline is None:  # the chunk has no newline, so all of it continues the open line
            self._extend(open_line, chunk.pieces[-1].record, chunk.size, found.head)
            await self._search_full_parts(source, open_line)
            return []
        newline = found.first_newline
        self._extend(open_line, newline.piece.record, newline.place - chunk.place, found.head)
        matches: list[_OrderedLine] = [(line_newline.order, line) for line_newline, line in found.lines]
        if await self.is_match(source, open_line):
            data = b"".join(open_line.held) if open_line.held is not None and open_line.length <= PART_BYTES else None
            matches.append((newline.order, newline.line(open_line.place, open_line.length, data)))
        self._held_bytes -= open_line.held_bytes
        next_line = _OpenLine(found.tail_place, chunk.pieces[-1].record)
        self.open_lines[source, key] = next_line
        length = chunk.place + chunk.size - found.tail_place
        if length > 0:
            self._extend(next_line, chunk.pieces[-1].record, length, found.tail)
            await self._search_full_parts(source, next_line)
        return matches

    async def add_gap(self, gap: OutputPiece) -> list[_OrderedLine]:
        """End the stream's open line at a gap, and return that line if it matches."""
        open_line = self.open_lines[gap.source, gap.record.key]
        self._held_bytes -= open_line.held_bytes
        self.open_lines[gap.source, gap.record.key] = _OpenLine(gap.record.place, gap.record)
        if not open_line.length or not await self.is_match(gap.source, open_line):
            return []
        line = open_line.unterminated(gap.source, number=gap.lines)
        return [((gap.number, _RANK_OF_CUT_LINE), line)]

    def _extend(self, open_line: _OpenLine, record: FrameRecord, size: int, data: bytes | None) -> None:
        """Add `size` bytes to an open line. Its buffer is dropped if `data` is None or a memory limit is exceeded."""
        open_line.record = record
        open_line.length += size
        if open_line.held is None:
            return
        if data is None or open_line.length > _WHOLE_BYTES_MAX or self._held_bytes + size > _HELD_BYTES_MAX:
            self._held_bytes -= open_line.held_bytes
            open_line.held = None
            open_line.held_bytes = 0
        else:
            self._held_bytes += size
            open_line.held_bytes += size
            open_line.held.append(data)

    async def is_match(self, source: int, open_line: _OpenLine) -> bool:
        """Return whether a completed line matches the pattern."""
        if open_line.length > _WHOLE_BYTES_MAX:
            return await self._is_match_in_parts(source, open_line)
        if open_line.held is not None and open_line.length <= PART_BYTES:  # short enough for the event loop
            return self._pattern.matches(b"".join(open_line.held))
        return await self._searchers.start(partial(self._matches_whole, source, open_line))

    async def _is_match_in_parts(self, source: int, open_line: _OpenLine) -> bool:
        """Search the rest of a completed line that is too long to search in one go, and return whether it matches."""
        await self._search_full_parts(source, open_line)
        if not open_line.is_match:
            search_last_part = partial(self._matches_part, source, open_line, open_line.length, is_last=True)
            open_line.is_match = await self._searchers.start(search_last_part)
        return open_line.is_match

    async def _search_full_parts(self, source: int, open_line: _OpenLine) -> None:
        """Search what has arrived of a very long line, part by part, until one matches or only the last part is left.

        The progress and the result are stored in `open_line`. For a short line, this does nothing.
        """
        while open_line.length - open_line.searched > _WHOLE_BYTES_MAX and not open_line.is_match:
            end = open_line.searched + _WHOLE_BYTES_MAX
            search_part = partial(self._matches_part, source, open_line, end, is_last=False)
            open_line.is_match = await self._searchers.start(search_part)
            open_line.searched = end

    def _matches_whole(self, source: int, open_line: _OpenLine) -> bool:
        held = open_line.held
        return self._pattern.matches(
            b"".join(held) if held is not None else self._read(source, open_line, 0, open_line.length)
        )

    def _matches_part(self, source: int, open_line: _OpenLine, end: int, *, is_last: bool) -> bool:
        start = max(0, open_line.searched - _OVERLAP_BYTES)
        data = self._read(source, open_line, start, end)
        return self._pattern.matches_part(data, is_first=start == 0, is_last=is_last)

    def _read(self, source: int, open_line: _OpenLine, start: int, end: int) -> bytes:
        directory = self._files.of(self._selection.sources[source])
        return read_whole(directory, open_line.record.key, open_line.place + start, end - start)
