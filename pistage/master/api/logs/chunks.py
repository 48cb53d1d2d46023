"""Reads the chunks that a log request asks for, and sends them as raw bytes, text, JSON or server-sent events.

A *chunk* is a piece of output as it arrived from the agent. An `OutputPiece` refers to one without holding its bytes.
If its `missing` is set, it marks a gap in the logs instead.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from typing import Final, assert_never

from pistage.core import limits
from pistage.master.api.logs.encoding import encode_events
from pistage.master.api.logs.formats import JsonFormat, TextFormat
from pistage.master.api.logs.live_run import LiveRunStatus
from pistage.master.api.logs.request import WITHOUT_LIMIT, LogRequestOptions, LogResponseFormat
from pistage.master.api.logs.streaming import SLICE_BYTES, SlicedResponse
from pistage.master.logs.reading.fair_share import FairShare
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.locate import OutputPosition, OutputUnit, SelectionLayout
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.logs.reading.walk import (
    OutputPiece,
    PieceBatch,
    RecordWalk,
    limit_batches,
    sorted_by_time,
    split_large,
    with_data,
)
from pistage.value import Frozen

_READ_BYTES: Final = 256 * limits.KIB  # per read, for one client
_SMALL_READ_BYTES: Final = _READ_BYTES // 8  # the same with more than `_FEW_READERS` clients
_FEW_READERS: Final = 64  # up to this many clients, large reads are worth their memory


class RequestedChunks(Frozen):
    """The chunks of one log request, from the position `start` on."""

    options: LogRequestOptions
    selection: StreamSelection
    layout: SelectionLayout
    start: OutputPosition
    to_skip: int  # how far the requested offset lies beyond the end of the logs; that much new output is skipped
    files: OutputFiles
    turns: FairShare
    live: LiveRunStatus

    async def batches(self) -> AsyncGenerator[PieceBatch]:
        """Yield the chunks in batches, in the requested order, and up to a limit in bytes or chunks.

        A limit on lines is left to the caller.
        """
        options = self.options
        # For each source, the record number from which on all logs are later than the requested time range.
        ends = [self.layout.end_in_time(source) for source in range(len(self.layout.counts))]
        walk = RecordWalk(
            files=self.files,
            selection=self.selection,
            live=self.live,
            ends=ends,
            is_followed=options.is_followed,
            has_all_times=options.has_lines,  # the caller filters lines by time itself
        )
        limit = WITHOUT_LIMIT if options.counts_lines else options.limit
        async with (
            aclosing(walk.batches(self.start)) as arrived,
            aclosing(sorted_by_time(arrived) if options.is_by_time else arrived) as ordered,
            aclosing(limit_batches(ordered, options.by, self.to_skip, limit)) as wanted,
        ):
            async for batch in wanted:
                yield batch

    def with_contents(self, batches: AsyncIterator[PieceBatch]) -> AsyncIterator[list[tuple[OutputPiece, bytes]]]:
        """Read the bytes of each chunk in `batches`."""
        # A chunk of up to 256 KiB stays in memory while a client is slow. To save memory, chunks can be split, but only
        # for responses in raw bytes or text.
        is_bytes_or_text = self.options.form in {LogResponseFormat.BYTES, LogResponseFormat.TEXT}
        if is_bytes_or_text and not self.options.has_lines and self.turns.readers > _FEW_READERS:
            return with_data(self.files, self.selection, split_large(batches, _SMALL_READ_BYTES), _SMALL_READ_BYTES)
        return with_data(self.files, self.selection, batches, _READ_BYTES)


class ChunkSender:
    """Sends a response that consists of chunks, not of lines."""

    def __init__(self, chunks: RequestedChunks, sender: SlicedResponse) -> None:
        self._chunks = chunks
        self._options = chunks.options
        self._selection = chunks.selection
        self._sender = sender

    async def write(self) -> None:
        """Send all requested chunks in the requested format."""
        async with aclosing(self._chunks.batches()) as batches:
            match self._options.form:
                case LogResponseFormat.BYTES:
                    await self._write_bytes(batches)
                case LogResponseFormat.TEXT:
                    await self._write_text(batches)
                case LogResponseFormat.JSON:
                    await self._write_json(batches)
                case LogResponseFormat.EVENTS:
                    await self._write_events(batches)
                case _:
                    assert_never(self._options.form)

    async def _write_bytes(self, batches: AsyncIterator[PieceBatch]) -> None:
        cutter = _LineCutter(skip=self._chunks.to_skip, limit=self._options.limit)
        async for pieces in self._chunks.with_contents(batches):
            data = b"".join(data for _, data in pieces) if len(pieces) > 1 else pieces[0][1]
            pieces.clear()
            if self._options.by is OutputUnit.LINE:  # a request such as "the raw bytes of 10 lines"
                data = cutter.cut(data)
            sending = self._sender.send(data)
            del data  # like `pieces.clear()`, this frees memory while a slow client is awaited
            await sending
            if not cutter.lines_left:
                return

    async def _write_text(self, batches: AsyncIterator[PieceBatch]) -> None:
        text = TextFormat(has_controls=self._options.has_controls)
        async for pieces in self._chunks.with_contents(batches):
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

    async def _write_json(self, batches: AsyncIterator[PieceBatch]) -> None:
        json_format = JsonFormat(self._selection)
        async for pieces in self._chunks.with_contents(batches):
            for item, data in pieces:
                encoded = json_format.piece(item, data) if item.missing is None else json_format.gap(item, item.missing)
                await self._sender.add(encoded + "\n")
            await self._sender.flush()

    async def _write_events(self, batches: AsyncIterator[PieceBatch]) -> None:
        json_format = JsonFormat(self._selection)
        async for pieces in self._chunks.with_contents(batches):
            for item, data in pieces:
                if item.missing is None:
                    for event_id, _, encoded in encode_events(json_format, item, data):
                        await self._sender.event(event_id, "output", encoded)
                else:
                    await self._sender.event(str(item.id), "gap", json_format.gap(item, item.missing))
            await self._sender.flush()
        await self._sender.end_events()


class _LineCutter:
    """Cuts a range of lines out of bytes that arrive in blocks: it skips `skip` lines, and then passes `limit`."""

    def __init__(self, *, skip: int, limit: int) -> None:
        self._lines_to_skip = skip
        self.lines_left = limit

    def cut(self, data: bytes) -> bytes:
        """Trim a block of log bytes to the range of lines that the client requested.

        Successive calls continue counting lines where the previous block ended.
        """
        start = self._skip_lines(data)
        end = self._take_lines(data, start) if self.lines_left < WITHOUT_LIMIT else len(data)
        return data[start:end]

    def _skip_lines(self, data: bytes) -> int:
        """Count `_lines_to_skip` down over the lines of `data`, and return the offset of the first byte to send."""
        start = 0
        while self._lines_to_skip and start < len(data):
            newline = data.find(b"\n", start)
            if newline >= 0:
                start = newline + 1
                self._lines_to_skip -= 1
            else:
                start = len(data)
        return start

    def _take_lines(self, data: bytes, start: int) -> int:
        """Count `lines_left` down over the lines from `start` on, and return the offset after the last byte to send."""
        end = start
        while self.lines_left:
            newline = data.find(b"\n", end)
            if newline < 0:
                return len(data)
            end = newline + 1
            self.lines_left -= 1
        return end
