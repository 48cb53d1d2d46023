"""Tracks a log reader's position, so that it can resume after a disconnect and discard what it already received.

The three classes share an interface. The reader sends `parameters()` with each request, calls `begin` on each new
connection, passes what it receives through `fresh`, and stops once `is_done`. A log stream is one step's stdout or
stderr.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

#: The keys that can hold the content of a log chunk.
_CONTENT_KEYS: Final = ("text", "data")
#: Stands for the number of the last complete line in a stream that has no complete line yet.
_BEFORE_FIRST_LINE: Final = -1


class PiecePosition:
    """Tracks which log chunks of a run a client has received, so that reading can resume after a disconnect.

    Reading starts at chunk number `start`. Identifiers call a chunk a "piece".

    A large chunk arrives in parts, and the client cannot know which part is the last. After a disconnect, the latest
    chunk is therefore always requested again.

    If the logs are sorted by time (`is_by_time`), chunks do not arrive in the order of their numbers. All chunks are
    then requested again, and the new chunks are identified separately for each log stream (a step's stdout or stderr).
    """

    is_done = False

    def __init__(self, start: int = 0, *, is_by_time: bool = False) -> None:
        self._next_chunk = start
        self._is_by_time = is_by_time
        self._latest_by_stream: dict[object, tuple[int, int]] = {}  # a chunk's number and end offset

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next log request resume at the right chunk."""
        return {"offset": str(self._next_chunk)}

    def begin(self) -> None:
        """Do nothing when the log reader reconnects.

        Unlike other kinds of reading position, this one has no per-connection state to reset.
        """

    def fresh(self, piece: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the part of a log chunk that the client has not received before, or None if nothing is new.

        The master can repeat data after a reconnect. `piece` may also be a marker for missing output, which is returned
        only once.
        """
        number = int(piece["number"])
        start = int(piece["offset"])
        is_gap = piece.get("kind") == "gap"
        end = start if is_gap else start + len(bytes_of(piece))
        stream_key = _stream_key(piece)
        last = self._latest_by_stream.get(stream_key)
        # Nothing is new in an earlier chunk, or in a part of the latest chunk that ends within what was received.
        if last is not None and (number, end) <= last:
            return None
        self._latest_by_stream[stream_key] = number, end
        if not self._is_by_time:
            self._next_chunk = max(self._next_chunk, number)
        if last is None:
            return dict(piece)
        last_number, last_end = last
        if number > last_number or start >= last_end:
            return dict(piece)
        return _without_prefix(piece, last_end - start)


class LinePosition:
    """Tracks which log lines a client has received, so that reading can resume without repeating any text.

    Reading starts at line `offset`, and covers at most `limit` lines. A negative `offset` counts from the end of the
    log.

    Set `come_again` if the master sends all lines again after a reconnect, as it does for logs sorted by time and for a
    search of many runs. New lines are then recognized by their numbers, which increase within each log stream (a step's
    stdout or stderr).

    The master sends four kinds of JSON objects:

    - A complete line.
    - A cut line (`is_cut`): a part of a long line, which continues in the next object.
    - An open line (`is_open`): text that has no newline yet.
    - A gap: a marker for lost output. It ends the open line of its stream, so later text is a separate line.

    Only the number of a complete line is final. In other lines, new text is therefore found by counting characters.
    For example, the client receives the open line "Down", and is disconnected. The new connection sends "Downloading"
    for that line. Four of its characters were received before, so `fresh` returns only "loading".
    """

    def __init__(self, offset: int = 0, limit: int | None = None, *, come_again: bool = False) -> None:
        self._next_line = offset  # where the next request starts
        self._lines_left = limit  # the limit minus the complete lines received, or None without a limit
        self._lines_ended_by_gaps = 0  # these count for `is_done`, but not for the limit in requests
        self._restarts_on_reconnect = come_again
        self._streams: defaultdict[object, _StreamProgress] = defaultdict(_StreamProgress)
        self._streams_with_open_line: set[_StreamProgress] = set()  # on the current connection
        self._streams_with_gap: set[_StreamProgress] = set()  # their character counts may include text before a gap

    @property
    def is_done(self) -> bool:
        """Return whether the client has received as many log lines as it asked for, so that reading can stop."""
        return self._lines_left is not None and self._lines_left <= self._lines_ended_by_gaps

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next log request resume at the right line."""
        query = {"by": "line", "offset": str(self._next_line)}
        return query if self._lines_left is None else query | {"limit": str(self._lines_left)}

    def begin(self) -> None:
        """Prepare for a new connection, on which the master sends each unfinished line again from its start."""
        for stream in self._streams.values():
            stream.chars_on_connection = 0
        self._streams_with_open_line.clear()

    def fresh(self, line: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the part of a log line that the client has not received before, or None if nothing is new.

        The master can repeat data after a reconnect. `line` may also be a marker for missing output, and repeated
        markers are dropped as well.
        """
        stream = self._streams[_stream_key(line)]
        if line.get("kind") == "gap":
            return self._fresh_gap(stream, line)
        return self._fresh_text(stream, line)

    def _fresh_text(self, stream: _StreamProgress, line: Mapping[str, Any]) -> dict[str, Any] | None:
        number = int(line["line"])
        text = str(line["text"])
        if number <= stream.last_complete_line:
            return None
        counts_from_end = self._next_line < 0
        if counts_from_end and not self._restarts_on_reconnect:
            # Replace the negative offset with a line number, so that later requests start at the same line.
            self._next_line = number
        is_open = bool(line.get("is_open"))
        if not is_open:
            self._infer_gaps()
        new_chars = stream.receive(len(text))
        if is_open and stream.has_caught_up:
            self._streams_with_open_line.add(stream)
        is_complete = not is_open and not line.get("is_cut")
        if is_complete:
            self._complete_line(stream, number)
        elif not new_chars:
            return None
        return dict(line) | {"text": text[len(text) - new_chars :]}

    def _fresh_gap(self, stream: _StreamProgress, gap: Mapping[str, Any]) -> dict[str, Any] | None:
        if gap["number"] in stream.gap_numbers:
            return None
        stream.gap_numbers.add(gap["number"])
        self._streams_with_open_line.discard(stream)
        self._record_gap(stream)
        return dict(gap)

    def _infer_gaps(self) -> None:
        """Record a gap after each open line so far, because a complete or cut line has followed it.

        The master sends an open line only before a gap, or at the end of a response. Search responses have no gap
        markers, so this is the only sign of a gap in them.
        """
        for stream in self._streams_with_open_line:
            self._record_gap(stream)
        self._streams_with_open_line.clear()

    def _record_gap(self, stream: _StreamProgress) -> None:
        """End the unfinished line of `stream`, if it has one, because the output that followed was lost."""
        self._streams_with_gap.add(stream)
        has_unfinished_line = stream.chars_after_gap > 0
        if has_unfinished_line and not self._restarts_on_reconnect:  # otherwise only the master applies the limit
            self._lines_ended_by_gaps += 1
        stream.chars_after_gap = 0

    def _complete_line(self, stream: _StreamProgress, number: int) -> None:
        """Record that the line `number` is complete, and let the next request start after it."""
        stream.complete_line(number)
        self._streams_with_gap.discard(stream)
        if self._restarts_on_reconnect:
            return
        if self._lines_left is not None:
            self._lines_left -= 1
        self._next_line = max(self._next_line, number + 1)
        # A request from the new offset does not repeat the lines that gaps have ended.
        for other in self._streams_with_gap:
            other.forget_text_before_gap()
        self._streams_with_gap.clear()


class BytePosition:
    """Tracks how many raw log bytes a client has received, so that reading can resume after a disconnect.

    Reading starts at `offset`, whose unit is given by `by`: bytes, lines or chunks. `lines_max` limits the number of
    lines, which are counted only if `by` is "line".

    Normally, only the remaining bytes are requested after a disconnect. Set `must_repeat` if a request cannot start in
    the middle of the output. The original request is then repeated, and the bytes that were already received are
    dropped.
    """

    def __init__(
        self, by: str = "byte", offset: int = 0, *, lines_max: int | None = None, must_repeat: bool = False
    ) -> None:
        self._unit = by
        self._offset = offset
        self._lines_max = lines_max
        self._lines_left = lines_max  # the limit minus the complete lines received, or None without a limit
        self._must_repeat = must_repeat or by == "piece"  # raw bytes do not show where a chunk ends
        self._bytes_after_offset = 0  # received bytes that a request from `_offset` would repeat
        self._bytes_to_drop = 0  # how many of those the current connection has yet to repeat

    @property
    def is_done(self) -> bool:
        """Return whether the client has received as many log lines as it asked for, so that reading can stop."""
        return self._lines_left is not None and self._lines_left <= 0

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next request for raw log bytes resume at this position."""
        query = {"by": self._unit, "offset": str(self._offset)}
        limit = self._lines_max if self._must_repeat else self._lines_left
        return query if limit is None else query | {"limit": str(limit)}

    def begin(self) -> None:
        """Prepare to skip the log bytes that the master will repeat on a new connection.

        After a reconnect, the master sends the log from the starting offset again. `fresh` then drops the bytes that
        the client already has.
        """
        self._bytes_to_drop = self._bytes_after_offset

    def fresh(self, data: bytes) -> bytes:
        """Drop the leading bytes of `data` that a reconnect has repeated, and return the rest.

        The reading position advances past the returned bytes.
        """
        if self._bytes_to_drop:
            dropped = min(self._bytes_to_drop, len(data))
            self._bytes_to_drop -= dropped
            data = data[dropped:]
        # Count newlines only if the offset is in lines, so that complete lines need not be requested again.
        newlines = data.count(b"\n") if self._unit == "line" else 0
        self._lines_left = None if self._lines_left is None else self._lines_left - newlines
        if self._must_repeat:  # the offset never moves
            self._bytes_after_offset += len(data)
        elif self._unit == "byte":
            self._offset += len(data)
        elif newlines:
            self._offset += newlines
            _, _, unfinished_line = data.rpartition(b"\n")
            self._bytes_after_offset = len(unfinished_line)
        else:  # the current line continues
            self._bytes_after_offset += len(data)
        return data


def bytes_of(piece: Mapping[str, Any]) -> bytes:
    """Return the bytes of a log chunk. Its JSON has them as `text` if they are UTF-8, else as base64 in `data`."""
    if "data" in piece:
        return base64.b64decode(piece["data"])
    return str(piece["text"]).encode("utf-8", "replace")


class _StreamProgress:
    """What a `LinePosition` has received of one log stream.

    The character counts start after the last complete line. After "abc", a gap and "de", `chars` is 5 and
    `chars_after_gap` is 2.
    """

    def __init__(self) -> None:
        self.last_complete_line = _BEFORE_FIRST_LINE
        self.gap_numbers: set[object] = set()
        self.chars = 0  # the most that any connection has sent
        self.chars_after_gap = 0  # the part of `chars` that follows the latest gap, or all of it without a gap
        self.chars_on_connection = 0  # what the current connection has sent

    @property
    def has_caught_up(self) -> bool:
        """Return whether the current connection has repeated all the text that earlier ones had sent."""
        return self.chars_on_connection == self.chars

    def receive(self, length: int) -> int:
        """Count a text of `length` characters, and return how many at its end no earlier connection has sent."""
        self.chars_on_connection += length
        new_chars = max(0, self.chars_on_connection - self.chars)
        self.chars += new_chars
        self.chars_after_gap += new_chars
        return new_chars

    def complete_line(self, number: int) -> None:
        self.last_complete_line = number
        self.chars = self.chars_after_gap = self.chars_on_connection = 0

    def forget_text_before_gap(self) -> None:
        chars_before_gap = self.chars - self.chars_after_gap
        self.chars = self.chars_after_gap
        self.chars_on_connection = max(0, self.chars_on_connection - chars_before_gap)


def _stream_key(value: Mapping[str, Any]) -> object:
    """Return a key for the log stream that a chunk, line or gap belongs to."""
    return value.get("run"), value["task"], value["attempt"], value["step"], value["stream"]


def _without_prefix(piece: Mapping[str, Any], count: int) -> dict[str, Any]:
    """Return a copy of a log chunk without its first `count` bytes."""
    rest = bytes_of(piece)[count:]
    bare = {key: value for key, value in piece.items() if key not in _CONTENT_KEYS}
    bare["offset"] = int(piece["offset"]) + count
    try:
        return bare | {"text": rest.decode()}
    except UnicodeDecodeError:
        return bare | {"data": base64.b64encode(rest).decode()}
