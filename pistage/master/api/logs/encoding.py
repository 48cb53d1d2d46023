"""Encodes step logs for a response: lines in any format, and chunks as server-sent events of limited size."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing
from typing import Final

from pistage.core import limits
from pistage.master.api.logs.formats import JsonFormat, LineFormat
from pistage.master.api.logs.request import LogRequestOptions, LogResponseFormat
from pistage.master.api.logs.streaming import SLICE_BYTES, SlicedResponse
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.lines import PART_BYTES, LineSpan, parts_of, whole_characters
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.logs.reading.walk import OutputPiece
from pistage.value import replace

_PART_BYTES: Final = 8 * limits.KIB  # chunk bytes per event; the JSON then usually stays within `SLICE_BYTES`


class LineWriter:
    """Writes log lines, and markers for missing output, to a response as JSON, text or raw bytes.

    `more` holds extra JSON members to add to each line.
    """

    def __init__(
        self,
        options: LogRequestOptions,
        selection: StreamSelection,
        files: OutputFiles,
        sender: SlicedResponse,
        *,
        more: str = "",
    ) -> None:
        self._form = options.form
        self._selection = selection
        self._files = files
        self._sender = sender
        self._json = JsonFormat(selection, more)
        self._text = LineFormat(has_controls=options.has_controls, has_times=options.has_times)

    async def line(self, line: LineSpan) -> None:
        """Add a line to the response, splitting a long line into parts."""
        if line.data is not None and line.length <= PART_BYTES:
            await self._write(line, line.data, is_cut=False)
            return
        async with aclosing(parts_of(line, self._files, self._selection.sources[line.source])) as parts:
            async for data, is_cut in parts:
                await self._write(line, data, is_cut=is_cut)

    async def gap(self, item: OutputPiece) -> None:
        """Add a marker for missing output to the response."""
        assert item.missing is not None, "a gap"
        if self._form is LogResponseFormat.JSON:
            await self._sender.add(self._json.gap(item, item.missing) + "\n")
        elif self._form is LogResponseFormat.TEXT:
            await self._sender.add(self._text.gap(item.record, item.missing))

    async def _write(self, line: LineSpan, data: bytes, *, is_cut: bool) -> None:
        if self._form is LogResponseFormat.JSON:
            await self._sender.add(self._json.line(line, data, is_cut=is_cut) + "\n")
        elif self._form is LogResponseFormat.TEXT:
            await self._sender.add(self._text.line(line, data, is_cut=is_cut))
        else:
            await self._sender.add_bytes(data if is_cut else data + b"\n")


def encode_events(json_format: JsonFormat, item: OutputPiece, data: bytes) -> Iterator[tuple[str, int, str]]:
    """Split a log chunk into server-sent events of limited size.

    For each event, yield its id, the offset within the chunk at which it ends, and its JSON data.

    The id tells a reconnecting client's position: "7.8192" is the first 8,192 bytes of chunk 7, and "7" is all of it.
    """
    at = 0
    size = _PART_BYTES
    while True:
        part = data[at : at + size]
        is_last = at + len(part) == len(data)
        if not is_last:
            part = part[: whole_characters(part)]
        encoded = json_format.piece(replace(item, skip=item.skip + at), part)
        if len(encoded) > SLICE_BYTES and len(part) > 1:
            size = max(1, len(part) // 2)  # JSON escapes made the event too large, so retry with half the bytes
            continue
        at += len(part)
        end_offset = item.skip + at
        event_id = str(item.id) if is_last else f"{item.id}.{end_offset}"
        yield event_id, end_offset, encoded
        if is_last:
            return
