"""Formats of output: pieces, gaps and lines as JSON, and as text for people."""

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
_PAIRS_AT_ONCE = 4096


class JsonFormat:
    """Encodes pieces, gaps and lines of a selection as JSON text. The part that a stream's objects share is cached."""

    def __init__(self, selection: StreamSelection, more: str = "") -> None:
        self._selection = selection
        self._more = more  # more keys and values for each object, with ", " at the end
        self._origins: dict[StreamKey, str] = {}

    def piece(self, item: OutputPiece, data: bytes) -> str:
        """A piece. `data` are its bytes from `item.skip` on, or some of them."""
        try:
            content = f'"text": {quoted(data.decode())}'
        except UnicodeDecodeError:
            content = f'"data": "{base64.b64encode(data).decode()}"'
        record = item.record
        return (
            f'{{"kind": "output", "number": {item.id}, {self._origin(record)}, '
            f'"offset": {record.offset + item.skip}, "at": {_at(record.at)}, {content}}}'
        )

    def gap(self, item: OutputPiece, missing: MissingOutput) -> str:
        """A gap."""
        record = item.record
        return (
            f'{{"kind": "gap", "number": {item.id}, {self._origin(record)}, "offset": {record.offset}, '
            f'"at": {_at(record.at)}, "missing": {json.dumps(missing.count)}, "reason": {quoted(missing.reason)}, '
            f'"text": {quoted(missing.text)}}}'
        )

    def line(self, line: LineSpan, data: bytes, *, is_cut: bool) -> str:
        """A line, or a part of one."""
        record = line.record
        marks = (', "is_cut": true' if is_cut else "") + (', "is_open": true' if line.is_open else "")
        return (
            f'{{"kind": "line", {self._more}"line": {line.number}, {self._origin(record)}, '
            f'"at": {_at(record.at)}, "text": {quoted(data.decode("utf-8", "replace"))}{marks}}}'
        )

    def _origin(self, record: FrameRecord) -> str:
        origin = self._origins.get(record.key)
        if origin is None:
            task, attempt, _ = self._selection.origin(record.attempt_id)
            origin = (
                f'"task": {quoted(task)}, "attempt": {attempt}, "attempt_id": {quoted(record.attempt_id)}, '
                f'"step": {quoted(record.step)}, "stream": {quoted(STREAM_NAMES.get(record.stream, ""))}'
            )
            if len(self._origins) >= _PAIRS_AT_ONCE:
                self._origins.clear()
            self._origins[record.key] = origin
        return origin


class TextFormat:
    """Turns pieces, in the order of arrival, into text."""

    def __init__(self, *, has_controls: bool) -> None:
        self._has_controls = has_controls
        self._streams: dict[StreamKey, PlainBytes] = {}
        self._is_at_start = True  # of a line

    def piece(self, record: FrameRecord, data: bytes) -> str:
        """The text of a piece. A character that is cut off waits for the next piece of its stream."""
        stream = self._streams.get(record.key)
        if stream is None:
            stream = self._streams[record.key] = PlainBytes(has_controls=self._has_controls)
        return self._note_line_end(stream.feed(data))

    def gap(self, record: FrameRecord, missing: MissingOutput) -> str:
        """The rest of the stream, then the gap as a line in brackets."""
        stream = self._streams.pop(record.key, None)
        rest = "" if stream is None else self._note_line_end(stream.feed(b"", is_last=True))
        return rest + self._note_line_end(f"{'' if self._is_at_start else chr(10)}[{missing.text}]\n")

    def rest(self) -> str:
        """The rest of every stream."""
        streams, self._streams = self._streams, {}
        return "".join(self._note_line_end(stream.feed(b"", is_last=True)) for stream in streams.values())

    def _note_line_end(self, text: str) -> str:
        if text:
            self._is_at_start = text.endswith("\n")
        return text


class LineFormat:
    """Turns lines into text, each with its time if `has_times`."""

    def __init__(self, *, has_controls: bool, has_times: bool) -> None:
        self._has_controls, self._has_times = has_controls, has_times
        self._line: PlainBytes | None = None  # in the middle of its parts

    def line(self, line: LineSpan, data: bytes, *, is_cut: bool) -> str:
        """The text of a line, or of a part of one."""
        head = f"{_time(line.record.at)} " if self._has_times and self._line is None else ""
        if self._line is None and not is_cut:
            text = data.decode("utf-8", "replace")
            if not self._has_controls and not text.isprintable():
                text = to_plain_text(text).removesuffix("\n")  # of a return before the newline
            return f"{head}{text}\n"
        if self._line is None:
            self._line = PlainBytes(has_controls=self._has_controls)
        text = self._line.feed(data, is_last=not is_cut)
        if is_cut:
            return head + text
        self._line = None
        return f"{head}{text if self._has_controls else text.removesuffix(chr(10))}\n"

    def gap(self, record: FrameRecord, missing: MissingOutput) -> str:
        """A gap as a line in brackets."""
        return f"{f'{_time(record.at)} ' if self._has_times else ''}[{missing.text}]\n"


@lru_cache(maxsize=4096)
def _at(ms: int) -> str:
    return json.dumps(rfc3339(ms))


@lru_cache(maxsize=4096)
def _time(ms: int) -> str:
    return str(rfc3339(ms))
