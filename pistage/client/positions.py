"""Tracks a log reader's position, so that it can resume after a disconnect and discard what it already received.

The three classes share an interface. The reader sends `parameters()` with each request, calls `begin` on each new
connection, passes what it receives through `fresh`, and stops once `is_done`. An `origin` is the key of one log stream.
"""

from __future__ import annotations

import base64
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
        self._next = start
        self._is_by_time = is_by_time
        self._received: dict[object, tuple[int, int]] = {}  # per stream: the latest chunk's number and end offset

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next log request resume at the right chunk."""
        return {"offset": str(self._next)}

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
        origin = _origin(piece)
        last = self._received.get(origin)
        # Nothing is new in an earlier chunk, or in a part of the latest chunk that ends within what was received.
        if last is not None and (number, end) <= last:
            return None
        self._received[origin] = number, end
        if not self._is_by_time:
            self._next = max(self._next, number)
        if last is None:
            return dict(piece)
        last_number, last_end = last
        if number > last_number or start >= last_end:
            return dict(piece)
        return _without(piece, last_end - start)


class LinePosition:
    """Tracks which log lines a client has received, so that reading can resume without repeating any text.

    Reading starts at line `offset`, and covers at most `limit` lines. A negative `offset` counts from the end of the
    log.

    Set `come_again` if the master sends all lines again after a reconnect, as it does for logs sorted by time and for a
    search of many runs. New lines are then recognized by their numbers, which increase within each log stream (a step's
    stdout or stderr).

    The master sends four kinds of JSON objects:

    - A complete line.
    - A "cut" line (`is_cut`): a part of a long line, which continues in the next object.
    - An "open" line (`is_open`): text that has no newline yet.
    - A gap: a marker for lost output.

    Only the number of a complete line is final. In other lines, new text is therefore found by counting the characters
    received since the stream's last complete line.

    For example, the client receives the open line "Down", and is disconnected. The new connection sends "Downloading"
    for that line. Four of its characters were received before, so `fresh` returns only "loading".

    A gap "breaks off" the open line of its stream: later text is a separate line.

    Search responses have no gap markers, so gaps are inferred. The master sends an open line in only two places: before
    a gap, and at the end of a response. If a complete or cut line follows, the open line was not at the end, so it was
    before a gap.
    """

    def __init__(self, offset: int = 0, limit: int | None = None, *, come_again: bool = False) -> None:
        self._next = offset  # the line at which the next request starts
        self._left = limit  # the limit minus the complete lines received, or None without a limit
        # The number of open lines that a gap broke off. They count for `is_done`, but not for the limit in requests.
        self._lines_ended_by_gaps = 0
        self._comes_again = come_again

        # What all connections together have delivered.
        self._ended: dict[object, int] = {}  # per stream: the number of the last complete line
        self._received: dict[object, _Received] = {}  # per stream: characters received since that line
        self._gaps: set[object] = set()  # the stream and number of each gap received
        self._broken_off: set[object] = set()  # streams with a gap since their last complete line

        # What the current connection has delivered. `begin` resets these two.
        self._sent_on_connection: dict[object, int] = {}  # per stream: characters since the last complete line
        self._opened: set[object] = set()  # streams whose latest data is an open line

    @property
    def is_done(self) -> bool:
        """Return whether the client has received as many log lines as it asked for, so that reading can stop."""
        return self._left is not None and self._left <= self._lines_ended_by_gaps

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next log request resume at the right line."""
        asked = {"by": "line", "offset": str(self._next)}
        return asked if self._left is None else asked | {"limit": str(self._left)}

    def begin(self) -> None:
        """Reset the line counters after a reconnect, because the master sends a partly received log line again from its
        start.
        """
        self._sent_on_connection.clear()
        self._opened.clear()

    def fresh(self, line: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the part of a log line that the client has not received before, or None if nothing is new.

        The master can repeat data after a reconnect. `line` may also be a marker for missing output, and repeated
        markers are dropped as well.
        """
        origin = _origin(line)
        if line.get("kind") == "gap":
            return self._fresh_gap(origin, line)
        return self._fresh_text(origin, line)

    def _fresh_text(self, origin: object, line: Mapping[str, Any]) -> dict[str, Any] | None:
        number = int(line["line"])
        text = str(line["text"])
        if number <= self._ended.get(origin, _BEFORE_FIRST_LINE):  # the line was already received in full
            return None
        counts_from_end = self._next < 0
        if counts_from_end and not self._comes_again:
            # Replace the negative offset with a line number, so that later requests start at the same line.
            self._next = number
        is_open = bool(line.get("is_open"))
        if not is_open:
            self._break_off_open_lines()
        new_chars = self._count_new_chars(origin, text)
        # An open line that repeats only a part of the received text is not the stream's latest data.
        if is_open and self._has_caught_up(origin):
            self._opened.add(origin)
        is_complete = not is_open and not line.get("is_cut")  # a cut line continues in the next object
        if is_complete:
            self._end(origin, number)
        elif not new_chars:
            return None
        return dict(line) | {"text": text[len(text) - new_chars :]}

    def _break_off_open_lines(self) -> None:
        """End all open lines, on the assumption that output was lost after them. The class docstring explains why."""
        for origin in self._opened:
            self._break_off(origin)
        self._opened.clear()

    def _count_new_chars(self, origin: object, text: str) -> int:
        """Record `text` as received, and return how many characters at its end are new.

        Text is new only where this connection has sent more of the line than any earlier connection did.
        """
        received = self._received.setdefault(origin, _Received())
        sent_chars = self._sent_on_connection.get(origin, 0) + len(text)
        self._sent_on_connection[origin] = sent_chars
        new_chars = max(0, sent_chars - received.all)
        received.all += new_chars
        received.behind_gap += new_chars
        return new_chars

    def _has_caught_up(self, origin: object) -> bool:
        """Return whether this connection has repeated all of a stream's unfinished line that earlier ones had sent."""
        return self._sent_on_connection[origin] == self._received[origin].all

    def _fresh_gap(self, origin: object, gap: Mapping[str, Any]) -> dict[str, Any] | None:
        name = (origin, gap["number"])
        if name in self._gaps:
            return None
        self._gaps.add(name)
        self._opened.discard(origin)
        self._break_off(origin)
        return dict(gap)

    def _break_off(self, origin: object) -> None:
        """End the unfinished last line of a log stream, because the output that followed that line was lost.

        `origin` identifies the stream, such as one step's stdout. Any later text counts as a new line.
        """
        self._broken_off.add(origin)
        received = self._received.setdefault(origin, _Received())
        has_open_line = received.behind_gap > 0
        if has_open_line and not self._comes_again:  # if all lines come again, only the master applies the limit
            self._lines_ended_by_gaps += 1
        received.behind_gap = 0

    def _end(self, origin: object, number: int) -> None:
        """Record that the line `number` of a stream is complete, and let the next request start after it."""
        self._ended[origin] = number
        del self._received[origin], self._sent_on_connection[origin]
        self._broken_off.discard(origin)
        if self._comes_again:
            return
        self._left = None if self._left is None else self._left - 1
        self._next = max(self._next, number + 1)
        self._forget_text_before_gaps()

    def _forget_text_before_gaps(self) -> None:
        """Stop counting the text that came before a gap, because requests from the new offset do not repeat it.

        For example, a stream has sent "abc", a gap, and the open line "de". Its count then drops from 5 to 2.
        """
        for other in self._broken_off:
            received = self._received[other]
            before_gap = received.all - received.behind_gap
            received.all = received.behind_gap
            self._sent_on_connection[other] = max(0, self._sent_on_connection.get(other, 0) - before_gap)
        self._broken_off.clear()


class _Received:
    """Counts the characters of an unfinished log line that a client has received, to skip them if they repeat.

    The master sends such characters again after a reconnect. `all` is the count since the end of the last complete
    line, and `behind_gap` counts only those after the latest gap. After "abc", a gap and "de", they are 5 and 2.
    """

    def __init__(self) -> None:
        self.all = 0
        self.behind_gap = 0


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
        self._by = by
        self._offset = offset
        self._lines_max = lines_max
        self._left = lines_max  # the limit minus the complete lines received, or None without a limit
        self._must_repeat = must_repeat or by == "piece"  # raw bytes do not show where a chunk ends
        self._received = 0  # bytes received after `offset`
        self._drop = 0  # bytes to drop because they were received before

    @property
    def is_done(self) -> bool:
        """Return whether the client has received as many log lines as it asked for, so that reading can stop."""
        return self._left is not None and self._left <= 0

    def parameters(self) -> dict[str, str]:
        """Return the query parameters that make the next request for raw log bytes resume at this position."""
        asked = {"by": self._by, "offset": str(self._offset)}
        limit = self._lines_max if self._must_repeat else self._left
        return asked if limit is None else asked | {"limit": str(limit)}

    def begin(self) -> None:
        """Prepare to skip the log bytes that the master will repeat on a new connection.

        After a reconnect, the master sends the log from the starting offset again. `fresh` then drops the bytes that
        the client already has.
        """
        self._drop = self._received

    def fresh(self, data: bytes) -> bytes:
        """Drop the leading bytes of `data` that a reconnect has repeated, and return the rest.

        The reading position advances past the returned bytes.
        """
        if self._drop:
            dropped = min(self._drop, len(data))
            self._drop -= dropped
            data = data[dropped:]
        # Count newlines only if the offset is in lines, so that complete lines need not be requested again.
        newlines = data.count(b"\n") if self._by == "line" else 0
        self._left = None if self._left is None else self._left - newlines
        if self._must_repeat:  # the offset never moves
            self._received += len(data)
        elif self._by == "byte":
            self._offset += len(data)
        elif newlines:
            self._offset += newlines
            _, _, unfinished_line = data.rpartition(b"\n")
            self._received = len(unfinished_line)
        else:  # the current line continues
            self._received += len(data)
        return data


def bytes_of(piece: Mapping[str, Any]) -> bytes:
    """Return the bytes of a log chunk. Its JSON has them as `text` if they are UTF-8, else as base64 in `data`."""
    if "data" in piece:
        return base64.b64decode(piece["data"])
    return str(piece["text"]).encode("utf-8", "replace")


def _origin(value: Mapping[str, Any]) -> object:
    """Return a key for the log stream that a chunk, line or gap belongs to."""
    return value.get("run"), value["task"], value["attempt"], value["step"], value["stream"]


def _without(piece: Mapping[str, Any], count: int) -> dict[str, Any]:
    """Return a copy of a log chunk without its first `count` bytes."""
    rest = bytes_of(piece)[count:]
    bare = {key: value for key, value in piece.items() if key not in _CONTENT_KEYS}
    bare["offset"] = int(piece["offset"]) + count
    try:
        return bare | {"text": rest.decode()}
    except UnicodeDecodeError:
        return bare | {"data": base64.b64encode(rest).decode()}
