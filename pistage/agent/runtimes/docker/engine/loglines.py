"""Restores the exact bytes of a container's output from the messages in the engine's log.

An engine splits lines longer than 16 KiB into messages with the same timestamp. Before API 1.42, the `local` log driver
drops the newline of such a line. A change of timestamp shows where the newline was. At the very end of the stream, a
long last line is assumed to have had one.
"""

from __future__ import annotations

from datetime import datetime

_CUT_BYTES = 16 * 1024


def time_of(message: bytes) -> int:
    """Return the time at which the engine read a log message, in UTC nanoseconds on the engine's clock."""
    written = message[: message.index(b" ")].decode()  # RFC 3339 with nine digits, in the engine's own time zone
    # In "2024-05-01T12:00:00.123456789+02:00", the fraction is at 20 to 28. `datetime` would keep only six digits.
    seconds = written[:19]
    nanoseconds = written[20:29]
    zone = written[29:]
    return int(datetime.fromisoformat(seconds + zone).timestamp()) * 1_000_000_000 + int(nanoseconds)


def strip_timestamp(message: bytes) -> bytes:
    """Return a log message without its timestamp."""
    return message.partition(b" ")[2]


class LineReassembler:
    """Reassembles one output stream from log messages, restoring the newlines that the engine dropped.

    Call `feed` for each message, then `finish` once.
    """

    def __init__(self, *, loses_newlines: bool) -> None:
        # Whether the latest message is a piece of a split line. All pieces have the time at which the line began.
        self.is_last_line_split = False
        self._loses_newlines = loses_newlines
        # A line is "open" until its newline arrives. These are the open line's timestamp and its size so far.
        self._open_since: bytes | None = None
        self._open_bytes = 0

    def feed(self, message: bytes) -> bytes:
        """Return the output bytes that a timestamped log message adds to the stream."""
        space = message.index(b" ")
        timestamp = message[:space]
        text = message[space + 1 :]
        continues_line = timestamp == self._open_since
        self.is_last_line_split = continues_line or len(text) >= _CUT_BYTES
        restored_newline = b""
        if self._may_lack_newline() and not continues_line:
            restored_newline = b"\n"
            self._open_bytes = 0
        if text.endswith(b"\n"):
            self._open_since = None
            self._open_bytes = 0
        else:
            self._open_since = timestamp
            self._open_bytes += len(text)
        return restored_newline + text

    def finish(self) -> bytes:
        """Return the final newline if the container engine is assumed to have dropped it, and otherwise empty bytes.

        Some engines drop the newline after a very long line. Call this at the end of the stream.
        """
        is_long = self._open_bytes >= _CUT_BYTES
        return b"\n" if self._may_lack_newline() and is_long else b""

    def _may_lack_newline(self) -> bool:
        """Return whether the engine may have dropped a newline after the latest message."""
        has_open_line = self._open_since is not None
        return self._loses_newlines and has_open_line
