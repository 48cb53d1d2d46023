"""Formats log chunks, gaps and lines as JSON or as human-readable text."""

from __future__ import annotations

import base64
import json
from functools import lru_cache
from json.encoder import encode_basestring as quoted
from typing import Final

from pistage.core.values.plaintext import PlainBytes, to_plain_text
from pistage.master.logs.reading.gaps import MissingOutput
from pistage.master.logs.reading.lines import LineSpan
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.logs.reading.walk import OutputPiece
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.master.state.timestamps import rfc3339

STREAM_NAMES: Final = {1: "stdout", 2: "stderr"}
_CACHED_ORIGINS_MAX = 4096


class JsonFormat:
    """Encodes log chunks, gaps and lines as JSON. Fields that are constant within a stream are encoded once."""

    def __init__(self, selection: StreamSelection, more: str = "") -> None:
        self._selection = selection
        self._more = more  # extra JSON members for each line, ending in ", "
        self._origins: dict[StreamKey, str] = {}

    def piece(self, item: OutputPiece, data: bytes) -> str:
        """Encode a chunk of step output, or a part of a chunk, as an object for a JSON log response.

        `data` holds the bytes to encode, and `item.skip` is their offset within the chunk.
        """
        try:
            content = f'"text": {quoted(data.decode())}'
        except UnicodeDecodeError:
            content = f'"data": "{base64.b64encode(data).decode()}"'
        record = item.record
        return (
            f'{{"kind": "output", "number": {item.id}, {self._origin(record)}, '
            f'"offset": {record.offset + item.skip}, "at": {_json_time(record.at)}, {content}}}'
        )

    def gap(self, item: OutputPiece, missing: MissingOutput) -> str:
        """Encode a marker for missing output."""
        record = item.record
        return (
            f'{{"kind": "gap", "number": {item.id}, {self._origin(record)}, "offset": {record.offset}, '
            f'"at": {_json_time(record.at)}, "missing": {json.dumps(missing.count)}, '
            f'"reason": {quoted(missing.reason)}, "text": {quoted(missing.text)}}}'
        )

    def line(self, line: LineSpan, data: bytes, *, is_cut: bool) -> str:
        """Encode a log line as a JSON object.

        `is_cut` marks it as a part of a long line that continues in the next object.
        """
        record = line.record
        marks = (', "is_cut": true' if is_cut else "") + (', "is_open": true' if line.is_open else "")
        return (
            f'{{"kind": "line", {self._more}"line": {line.number}, {self._origin(record)}, '
            f'"at": {_json_time(record.at)}, "text": {quoted(data.decode("utf-8", "replace"))}{marks}}}'
        )

    def _origin(self, record: FrameRecord) -> str:
        """Return the JSON members that name the record's task, attempt, step and stream."""
        origin = self._origins.get(record.key)
        if origin is None:
            task, attempt, *_ = self._selection.origin(record.attempt_id)
            origin = (
                f'"task": {quoted(task)}, "attempt": {attempt}, "attempt_id": {quoted(record.attempt_id)}, '
                f'"step": {quoted(record.step)}, "stream": {quoted(STREAM_NAMES.get(record.stream, ""))}'
            )
            if len(self._origins) >= _CACHED_ORIGINS_MAX:
                self._origins.clear()
            self._origins[record.key] = origin
        return origin


class TextFormat:
    """Converts the raw output of steps to plain text for a log response, chunk by chunk in the order of arrival."""

    def __init__(self, *, has_controls: bool) -> None:
        self._has_controls = has_controls
        self._streams: dict[StreamKey, PlainBytes] = {}
        self._is_at_start = True  # the output is at the start of a line

    def piece(self, record: FrameRecord, data: bytes) -> str:
        """Decode a chunk of step output to text.

        If the chunk ends in the middle of a multi-byte character, those bytes are buffered until the next chunk of the
        same log stream.
        """
        stream = self._streams.get(record.key)
        if stream is None:
            stream = self._streams[record.key] = PlainBytes(has_controls=self._has_controls)
        return self._note_line_end(stream.feed(data))

    def gap(self, record: FrameRecord, missing: MissingOutput) -> str:
        """Return a text notice, in brackets and on its own line, that some log output is missing.

        Any text still buffered for that log stream precedes the notice.
        """
        stream = self._streams.pop(record.key, None)
        rest = "" if stream is None else self._note_line_end(stream.feed(b"", is_last=True))
        line_break = "" if self._is_at_start else "\n"
        return rest + self._note_line_end(f"{line_break}[{missing.text}]\n")

    def rest(self) -> str:
        """Return the text that is still buffered for any log stream, and empty the buffers."""
        streams, self._streams = self._streams, {}
        return "".join(self._note_line_end(stream.feed(b"", is_last=True)) for stream in streams.values())

    def _note_line_end(self, text: str) -> str:
        """Record whether `text` ends with a newline, and return it unchanged."""
        if text:
            self._is_at_start = text.endswith("\n")
        return text


class LineFormat:
    """Converts log lines to text, prefixing each with a timestamp if `has_times` is true.

    Terminal control sequences, such as colors, are removed unless `has_controls` is true.
    """

    def __init__(self, *, has_controls: bool, has_times: bool) -> None:
        self._has_controls = has_controls
        self._has_times = has_times
        self._line: PlainBytes | None = None  # set while a long line is written in parts

    def line(self, line: LineSpan, data: bytes, *, is_cut: bool) -> str:
        """Format a log line for a plain text response, with a timestamp if requested.

        `is_cut` means that `data` is only part of a long line, and that the rest follows.
        """
        starts_line = self._line is None
        head = f"{_text_time(line.record.at)} " if self._has_times and starts_line else ""
        if starts_line and not is_cut:
            return head + self._whole_line(data)
        return head + self._part_of_long_line(data, is_last=not is_cut)

    def gap(self, record: FrameRecord, missing: MissingOutput) -> str:
        """Return a line of text, in brackets, that notifies the reader of missing log output."""
        head = f"{_text_time(record.at)} " if self._has_times else ""
        return f"{head}[{missing.text}]\n"

    def _whole_line(self, data: bytes) -> str:
        text = data.decode("utf-8", "replace")
        if not self._has_controls and not text.isprintable():
            text = to_plain_text(text).removesuffix("\n")  # produced by a carriage return before the newline
        return f"{text}\n"

    def _part_of_long_line(self, data: bytes, *, is_last: bool) -> str:
        """Decode the next part of a long line. Only the last part ends with a newline."""
        if self._line is None:
            self._line = PlainBytes(has_controls=self._has_controls)
        text = self._line.feed(data, is_last=is_last)
        if not is_last:
            return text
        self._line = None
        if not self._has_controls:
            text = text.removesuffix("\n")
        return f"{text}\n"


@lru_cache(maxsize=4096)
def _json_time(ms: int) -> str:
    return json.dumps(rfc3339(ms))


@lru_cache(maxsize=4096)
def _text_time(ms: int) -> str:
    return str(rfc3339(ms))
