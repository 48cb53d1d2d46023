"""Splits log data into lines. Each line belongs to one stream, and is returned when its newline arrives.

A "stream" is the stdout or stderr of one step, and a `place` is a byte offset in a stream's file. The data arrives in
chunks (`OutputPiece`). A chunk's `lines` is the number of newlines before it, and so the number of its first line.
Lines are numbered across all the streams that are being read.

A chunk is the data of one index record, without its first `skip` bytes. `piece.record.place` is where the record
starts in the file, and `piece.place` is where the chunk does. A chunk with `missing` has no data, and marks output that
was not stored.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Iterator, Mapping
from typing import Final

from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.line_starts import LineStart
from pistage.master.logs.reading.walk import OutputPiece
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.value import Frozen, Mutable, replace

PART_BYTES: Final = 64 * 1024  # longer lines are sent in parts of this size
# Memory for unfinished lines; the excess is reread from disk when the line ends.
_HELD_BYTES_MAX: Final = 8 * 1024 * 1024
_UNNUMBERED: Final = 0  # the number of an unfinished line, until `open_lines` gives it a real one

#: A source and a stream. A reader may combine the logs of several runs, and a source is a run's position among them.
Key = tuple[int, StreamKey]


class LineSpan(Frozen, kw_only=False):
    """One log line, described by its location in a stream's file, and optionally with its content.

    The line starts at the file offset `place` and has `length` bytes, not counting the newline. `data` is the content,
    or None if the content must be read from the file. `record` is the log index record that holds the end of the line.
    `is_open` means that no newline terminates the line.
    """

    number: int
    source: int
    record: FrameRecord
    place: int
    length: int
    data: bytes | None
    is_open: bool = False


class _OpenLine(Mutable, kw_only=False):
    """A log line whose newline has not arrived yet. `data` is None if the line is too long to buffer."""

    place: int
    length: int
    data: bytes | None
    source: int
    record: FrameRecord  # the record with the line's latest bytes


class LineSplitter:
    """Assembles log chunks, which must be in order within each stream, into lines.

    Long lines are not buffered in memory, but reread from disk.
    """

    def __init__(self, number: int) -> None:
        self._open_lines: dict[Key, _OpenLine] = {}
        self._held_bytes = 0
        self.number = number  # number of the next line to be completed

    def unknown_streams(self, pieces: Collection[OutputPiece]) -> dict[int, set[StreamKey]]:
        """Return the log streams in which reading may start mid-line, so that the line's start must be looked up.

        Only streams that occur in the log chunks `pieces` are checked. The result is grouped by the run that holds the
        stream. Call `set_line_starts` for these streams before passing the chunks to `feed`.
        """
        first: dict[Key, OutputPiece] = {}
        for piece in pieces:
            first.setdefault((piece.source, piece.record.key), piece)
        found: dict[int, set[StreamKey]] = {}
        for (source, key), piece in first.items():
            # If `skip` is set, the reader asked to start at exactly this byte, so the earlier part of the line is not
            # needed.
            if piece.place > 0 and not piece.skip and (source, key) not in self._open_lines:
                found.setdefault(source, set()).add(key)
        return found

    def set_line_starts(self, source: int, line_starts: Mapping[StreamKey, LineStart]) -> None:
        """Register the partial lines that precede the read position, so that these lines are returned whole.

        `line_starts` gives the start of the current line of each log stream. A reader may combine the logs of several
        runs, and `source` is the list position of the run that holds these streams.
        """
        for key, line_start in line_starts.items():
            self._open_lines[source, key] = _OpenLine(
                place=line_start.place, length=line_start.length, data=None, source=source, record=line_start.last
            )

    def feed(self, piece: OutputPiece, data: bytes) -> Iterator[LineSpan | OutputPiece]:
        """Process the next chunk of log output, and yield the lines that it completes.

        If the chunk marks missing output, yield the unfinished line before it, if any, and then the chunk itself.
        """
        key = (piece.source, piece.record.key)
        open_line = self._open_lines.get(key)
        if open_line is None:
            open_line = _OpenLine(place=piece.place, length=0, data=b"", source=piece.source, record=piece.record)
            self._open_lines[key] = open_line
        if piece.missing is not None:
            if open_line.length:
                yield self._line(open_line, piece.lines, is_open=True)
            self._restart(open_line, piece.record.place)
            yield piece
            return
        record = piece.record
        open_line.record = record
        # The current line has this number, and is `data[start:end]`. `end` is -1 once no newline is left.
        number = piece.lines
        start = 0
        end = data.find(b"\n")
        if end >= 0 and open_line.length:  # the first newline completes a line that began in an earlier chunk
            self._add(open_line, data[:end])
            yield self._line(open_line, number)
            number = number + 1
            start = end + 1
            end = data.find(b"\n", start)
        while end >= 0:  # lines that lie entirely within this chunk
            yield LineSpan(number, piece.source, record, piece.place + start, end - start, data[start:end])
            number = number + 1
            start = end + 1
            end = data.find(b"\n", start)
        if start:  # the chunk had a newline, so a new line begins after the last one
            self._restart(open_line, piece.place + start)
        self.number = max(self.number, number)
        if start < len(data):
            self._add(open_line, data[start:] if start else data)

    @property
    def streams(self) -> Collection[Key]:
        """Return the keys of the log streams, such as a step's stdout, from which chunks have been processed so far."""
        return self._open_lines.keys()

    def unfinished(self) -> dict[Key, LineSpan]:
        """Return each log stream's last line, if its newline has not arrived yet. These lines are not numbered."""
        return {
            key: self._line(open_line, _UNNUMBERED, is_open=True)
            for key, open_line in self._open_lines.items()
            if open_line.length
        }

    def _line(self, open_line: _OpenLine, number: int, *, is_open: bool = False) -> LineSpan:
        return LineSpan(
            number, open_line.source, open_line.record, open_line.place, open_line.length, open_line.data, is_open
        )

    def _restart(self, open_line: _OpenLine, place: int) -> None:
        self._held_bytes -= len(open_line.data or b"")
        open_line.place = place
        open_line.length = 0
        open_line.data = b""

    def _add(self, open_line: _OpenLine, data: bytes) -> None:
        """Extend an unfinished line. Its buffer is dropped if the line, or all buffers together, grow too large."""
        open_line.length += len(data)
        if open_line.data is None:
            return
        if open_line.length > PART_BYTES or self._held_bytes + len(data) > _HELD_BYTES_MAX:
            self._held_bytes -= len(open_line.data)
            open_line.data = None
        else:
            self._held_bytes += len(data)
            open_line.data += data


async def parts_of(line: LineSpan, files: OutputFiles, run_id: str) -> AsyncGenerator[tuple[bytes, bool]]:
    """Yield a line in parts of up to 64 KiB, each with whether more follows. UTF-8 characters are never split."""
    at = 0
    while True:
        size = min(PART_BYTES, line.length - at)
        if line.data is not None:
            data = line.data[at : at + size] if size < line.length else line.data
        else:
            data = await files.read(run_id, line.record.key, line.place + at, size)
        is_cut = at + size < line.length
        if is_cut:
            data = data[: whole_characters(data)]
        at += len(data)
        yield data, is_cut
        if not is_cut:
            return


def open_lines(found: Mapping[Key, LineSpan], number: int) -> list[LineSpan]:
    """Order and number the unterminated last lines of log streams, for sending to a client.

    They get consecutive line numbers starting at `number`, as if their newlines had just arrived.
    """
    keys = sorted(found, key=_order)
    return [replace(found[key], number=number + offset) for offset, key in enumerate(keys)]


def whole_characters(data: bytes) -> int:
    """Return the length of `data`, excluding an incomplete UTF-8 character at its end."""
    # A character has at most 4 bytes, so an incomplete one starts within the last 3 bytes.
    for tail_length, byte in enumerate(reversed(data[-3:]), start=1):
        if _is_continuation_byte(byte):
            continue
        is_incomplete = _character_bytes(byte) > tail_length
        has_earlier_bytes = tail_length < len(data)  # never return 0, or the caller would make no progress
        return len(data) - tail_length if is_incomplete and has_earlier_bytes else len(data)
    return len(data)


def _order(key: Key) -> tuple[int, str, int, int]:
    source, (attempt_id, step, stream) = key
    return source, attempt_id, int(step), stream


def _is_continuation_byte(byte: int) -> bool:
    """Return whether a byte is the second, third or fourth byte of a UTF-8 character."""
    return byte >> 6 == 0b10


def _character_bytes(first_byte: int) -> int:
    """Return the length of a UTF-8 character, which the leading bits of its first byte give."""
    if first_byte >> 5 == 0b110:
        return 2
    if first_byte >> 4 == 0b1110:
        return 3
    if first_byte >> 3 == 0b11110:
        return 4
    return 1
