"""Reads a run's logs as a pipeline of generators, each of which yields batches of chunks (`OutputPiece`).

`RecordWalk.batches` starts the pipeline: it walks the log index, which has one record for each stored chunk. The stages
`sorted_by_time`, `limit_batches` and `split_large` rearrange the chunks. Only the last, `with_data`, reads their bytes.

The logs can span several runs: the requested run, and the earlier runs whose task results it reuses. A `source` is the
position of one of them in `StreamSelection.sources`. Only the requested run can be growing, which means that more of
the selected output may arrive.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Protocol

from pistage.master.logs.reading.files import OutputFiles, read_whole
from pistage.master.logs.reading.gaps import MissingOutput, missing_of
from pistage.master.logs.reading.locate import OutputPosition, OutputUnit
from pistage.master.logs.reading.selection import SOURCE_RECORDS_MAX, StreamSelection
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.value import Frozen, Mutable, replace

_RECORDS_AT_ONCE = 512
# Notices of lost output have no records in the index. They get numbers far above all real ones, so that they come last.
_FIRST_LOST_NUMBER = SOURCE_RECORDS_MAX // 2
_SORTED_AT_ONCE = 1 << 16  # records buffered for sorting; about 30 MB


class OutputPiece(Frozen, kw_only=False):
    """A reference to a chunk of log output that is being read.

    The chunk is `kept` bytes long, and starts `skip` bytes into the data of the log index record `record`. If `missing`
    is set, the chunk has no data and marks output that was not stored. `lines` is the number of newlines before the
    chunk, in the streams being read.
    """

    source: int
    number: int  # record number within its source
    record: FrameRecord
    lines: int
    skip: int = 0
    kept: int = 0
    missing: MissingOutput | None = None

    @property
    def id(self) -> int:
        """Return a number that identifies this log chunk, even if the logs being read span several runs."""
        return self.source * SOURCE_RECORDS_MAX + self.number

    @property
    def place(self) -> int:
        """Return the byte offset of this log chunk within the stored data of its stream, such as a step's stdout."""
        return self.record.place + self.skip


class LiveRuns(Protocol):
    """The information about runs that a log reader needs, provided by the API layer."""

    def news(self, run_id: str) -> asyncio.Event:
        """Return an event that is set when the run gets more logs or finishes.

        Call this method before checking for logs, so that no wake-up is missed.
        """

    async def readable(self, run_id: str) -> int:
        """Return how many records of the run's log index may currently be shown to clients."""

    async def is_over(self, run_id: str, news: asyncio.Event) -> bool:
        """Return whether the run has finished, so that no more logs can arrive.

        The caller must first get a wake-up event from the method `news`, and pass that event here. The result is True
        only if the run was observed to be finished after the caller got the event.
        """

    async def update_attempts(self, selection: StreamSelection) -> None:
        """Load the run's current task attempts into `selection`, so that the logs of new attempts are read too."""

    async def update_sources(self, selection: StreamSelection) -> None:
        """Add to the selection any earlier runs whose task results the selected run has reused, so that their logs are
        read too.
        """

    async def wait(self, news: asyncio.Event) -> None:
        """Wait until the event `news` signals more logs or the end of the run.

        Meanwhile, send keep-alive messages to the client that is reading.
        """

    async def dropped(self, selection: StreamSelection, source: int) -> Sequence[tuple[FrameRecord, MissingOutput]]:
        """Return notices to show in place of logs that retention has deleted.

        `source` identifies an earlier run, whose logs are included because the run being read reused its task results.
        """

    async def lost(self, selection: StreamSelection, source: int) -> Sequence[tuple[FrameRecord, MissingOutput]]:
        """Return messages for the reader about log output that a finished run printed but that was lost.

        This covers only losses that the stored logs do not already mark as missing.
        """


PieceBatch = list[OutputPiece]


class RecordWalk(Mutable, kw_only=False):
    """Iterates over the chunks of the logs that a client has selected, optionally waiting for live output.

    The logs can span several runs, and `ends` gives the number of index records to read from each run. With
    `is_followed`, reading continues past that number until the run finishes.
    """

    files: OutputFiles
    selection: StreamSelection
    live: LiveRuns
    ends: Sequence[int]
    is_followed: bool = False
    has_all_times: bool = False  # do not filter by time

    async def batches(self, start: OutputPosition) -> AsyncGenerator[PieceBatch]:
        """Yield the selected logs in batches of chunks, from position `start`.

        Each source yields any notices of logs that retention has deleted, then its records, then any notices of lost
        output. If the reader follows the logs live (`is_followed`), wait for new output until the run finishes.
        """
        lines = start.lines
        source = start.source
        while source < len(self.selection.sources):  # the list of sources can grow during the loop
            position = start if source == start.source else OutputPosition()  # later sources are read from their start
            first_record = position.record
            # These notices replace the records of a run whose logs were deleted, so they take the numbers from 0.
            dropped = await self.live.dropped(self.selection, source)
            if notices := _gap_pieces(source, dropped, lines, numbered_from=0, first_wanted=first_record):
                yield notices
            async with aclosing(self._record_pages(source, first_record)) as pages:
                async for number, records in pages:
                    await self._update_attempts(source, records)
                    batch, lines = self._select(source, number, records, lines, position)
                    position = OutputPosition()  # only the first page can start inside a record
                    if batch:
                        yield batch
            if self.is_followed and self.selection.is_growing(source):
                await self.live.update_sources(self.selection)
            lost = await self.live.lost(self.selection, source)
            if notices := _gap_pieces(source, lost, lines, numbered_from=_FIRST_LOST_NUMBER, first_wanted=first_record):
                yield notices
            source += 1

    async def _update_attempts(self, source: int, records: Sequence[FrameRecord]) -> None:
        """Reload the selected run's attempts if its records mention one that the selection does not know yet."""
        known = self.selection.attempts
        if self.selection.sources[source] != self.selection.run_id:
            return
        if any(record.attempt_id not in known and not record.is_barrier for record in records):
            await self.live.update_attempts(self.selection)

    def _record_pages(self, source: int, number: int) -> AsyncGenerator[tuple[int, list[FrameRecord]]]:
        """Return the pages of a run's index from record `number` on, each with the number of its first record."""
        if self.is_followed and self.selection.is_growing(source):
            return self._live_pages(source, number)
        return self._stored_pages(source, number)

    async def _stored_pages(self, source: int, number: int) -> AsyncGenerator[tuple[int, list[FrameRecord]]]:
        """Yield the pages up to a fixed end, without waiting for more."""
        run_id = self.selection.sources[source]
        # A source that was added during the walk has no entry in `ends`.
        end = self.ends[source] if source < len(self.ends) else await self.live.readable(run_id)
        while records := await self.files.records(run_id, number, min(_RECORDS_AT_ONCE, end - number)):
            yield number, records
            number += len(records)

    async def _live_pages(self, source: int, number: int) -> AsyncGenerator[tuple[int, list[FrameRecord]]]:
        """Yield the pages as they arrive, until the run has finished and all its records are read."""
        run_id = self.selection.sources[source]
        is_over = False
        while True:
            news = self.live.news(run_id)
            left = await self.live.readable(run_id) - number
            if records := await self.files.records(run_id, number, min(_RECORDS_AT_ONCE, left)):
                yield number, records
                number += len(records)
            elif is_over:
                return
            else:
                # If the run has finished, the loop reads once more, because records may have arrived in the meantime.
                is_over = await self.live.is_over(run_id, news)
                if not is_over:
                    await self.live.wait(news)

    def _select(
        self, source: int, first_number: int, records: Sequence[FrameRecord], lines: int, start: OutputPosition
    ) -> tuple[PieceBatch, int]:
        """Return the log chunks that match the client's query among `records`, and the updated line count.

        `records` are consecutive records of a run's log index, starting at `first_number`. `lines` is the number of
        newlines in the selected streams before these records. The returned count also includes the newlines in the
        records. `start` says where in the first record to begin.
        """
        batch: PieceBatch = []
        query = self.selection.query
        filters_by_time = query.is_timed and not self.has_all_times
        skipped_bytes = start.skip
        skipped_lines = start.inner  # the newlines in the skipped bytes
        for number, record in enumerate(records, first_number):
            # A barrier only marks the start of a leader's term, and has no output.
            if not record.is_barrier and self.selection.includes(source, record.key):
                if not filters_by_time or query.includes_time(record.at):
                    size = max(0, record.kept - skipped_bytes)
                    lines_before = lines + skipped_lines
                    piece = OutputPiece(source, number, record, lines_before, skipped_bytes, size, missing_of(record))
                    batch.append(piece)
                lines += record.lines
            skipped_bytes = skipped_lines = 0  # only the first record is cut
        return batch, lines


async def sorted_by_time(batches: AsyncIterator[PieceBatch]) -> AsyncGenerator[PieceBatch]:
    """Sort log chunks by time, preserving the order within each stream.

    A chunk that is more than 65,536 positions out of order is not sorted completely.
    """
    latest_time_by_stream: dict[StreamKey, int] = {}
    heap: list[tuple[int, int, OutputPiece]] = []  # (time, id, chunk)
    async for batch in batches:
        ready: PieceBatch = []
        for piece in batch:
            # A clock may have been set back, but a chunk must never be sorted before an earlier one of the same stream.
            stream = piece.record.key
            at = max(piece.record.at, latest_time_by_stream.get(stream, 0))
            latest_time_by_stream[stream] = at
            entry = (at, piece.id, piece)
            if len(heap) < _SORTED_AT_ONCE:
                heapq.heappush(heap, entry)
            else:
                _, _, oldest = heapq.heappushpop(heap, entry)
                ready.append(oldest)
        if ready:
            yield ready
    while heap:
        entries = [heapq.heappop(heap) for _ in range(min(len(heap), _RECORDS_AT_ONCE))]
        yield [piece for _, _, piece in entries]


async def limit_batches(
    batches: AsyncIterator[PieceBatch], unit: OutputUnit, skip_bytes: int, limit: int
) -> AsyncGenerator[PieceBatch]:
    """Apply a client's offset and limit to batches of log chunks.

    If `unit` is bytes, the first `skip_bytes` bytes are dropped. The output stops after `limit` bytes or chunks,
    depending on `unit`. Lines are not counted here.
    """
    async for batch in batches:
        within_limit: PieceBatch = []
        for piece in batch:
            if limit <= 0:
                break
            if unit is OutputUnit.LINE:
                within_limit.append(piece)
            elif unit is OutputUnit.PIECE:
                within_limit.append(piece)
                limit -= 1
            elif skip_bytes and skip_bytes >= piece.kept:
                # Skip the whole chunk. Once nothing is left to skip, a chunk without data is kept: it may mark a gap.
                skip_bytes -= piece.kept
            else:
                part = _part_of(piece, skip_bytes, bytes_max=limit)
                within_limit.append(part)
                skip_bytes = 0
                limit -= part.kept
        if within_limit:
            yield within_limit
        if limit <= 0:
            return


async def split_large(batches: AsyncIterator[PieceBatch], bytes_max: int) -> AsyncGenerator[PieceBatch]:
    """Split each log chunk that is larger than `bytes_max` bytes into smaller ones.

    All parts retain the original chunk's starting line number (`lines`), so it is correct only for the first part.
    """
    async for batch in batches:
        yield [
            replace(piece, skip=piece.skip + at, kept=min(bytes_max, piece.kept - at))
            for piece in batch
            for at in range(0, max(1, piece.kept), bytes_max)  # a chunk without data still yields one part
        ]


async def with_data(
    files: OutputFiles, selection: StreamSelection, batches: AsyncIterator[PieceBatch], bytes_max: int
) -> AsyncGenerator[list[tuple[OutputPiece, bytes]]]:
    """Yield log chunks with their data, reading at most `bytes_max` bytes at a time, but at least one chunk."""
    async for batch in batches:
        start = 0
        while start < len(batch):
            end = _end_of_one_read(batch, start, bytes_max)
            directory = files.of(selection.sources[batch[start].source])
            pieces = batch[start:end]
            # Not assigned to a variable, so that the suspended generator does not hold the data in memory for a slow
            # reader.
            yield list(zip(pieces, await files.do(partial(read_pieces, directory, pieces)), strict=True))
            start = end


def read_pieces(directory: Path, pieces: PieceBatch) -> list[bytes]:
    """Return the data of each log chunk. Contiguous chunks of a stream are fetched with a single read."""
    data = [b""] * len(pieces)

    def read_together(indexes: Sequence[int]) -> None:
        """Fill `data` for the adjacent chunks at these `indexes` of `pieces`."""
        first = pieces[indexes[0]]
        last = pieces[indexes[-1]]
        whole = read_whole(directory, first.record.key, first.place, _end_place_of(last) - first.place)
        if len(indexes) == 1:
            data[indexes[0]] = whole
            return
        for index in indexes:
            start = pieces[index].place - first.place
            data[index] = whole[start : start + pieces[index].kept]

    unread_by_stream: dict[StreamKey, list[int]] = {}  # the indexes of adjacent chunks that are not read yet
    for index, piece in enumerate(pieces):
        if not piece.kept:
            continue
        unread = unread_by_stream.setdefault(piece.record.key, [])
        if unread and _end_place_of(pieces[unread[-1]]) != piece.place:  # this chunk is not adjacent to them
            read_together(unread)
            unread.clear()
        unread.append(index)
    for unread in unread_by_stream.values():
        read_together(unread)
    return data


def _gap_pieces(
    source: int, gaps: Sequence[tuple[FrameRecord, MissingOutput]], lines: int, *, numbered_from: int, first_wanted: int
) -> PieceBatch:
    """Convert notices of missing output to numbered chunks without data.

    Chunks with a number below `first_wanted` are left out, because the reader starts after them.
    """
    return [
        OutputPiece(source, number, record, lines, missing=missing)
        for number, (record, missing) in enumerate(gaps, numbered_from)
        if number >= first_wanted
    ]


def _part_of(piece: OutputPiece, skip_bytes: int, *, bytes_max: int) -> OutputPiece:
    """Return a chunk without its first `skip_bytes` bytes, and cut to at most `bytes_max` bytes."""
    if not skip_bytes and piece.kept <= bytes_max:
        return piece
    return replace(piece, skip=piece.skip + skip_bytes, kept=min(piece.kept - skip_bytes, bytes_max))


def _end_of_one_read(batch: PieceBatch, start: int, bytes_max: int) -> int:
    """Return the index after the chunks from `start` on that share a source and fit in `bytes_max`; at least one."""
    end = start
    size = 0
    while end < len(batch) and batch[end].source == batch[start].source:
        size += batch[end].kept
        if size > bytes_max and end > start:
            break
        end += 1
    return end


def _end_place_of(piece: OutputPiece) -> int:
    """Return the offset in the stream's stored data just after the chunk."""
    return piece.place + piece.kept
