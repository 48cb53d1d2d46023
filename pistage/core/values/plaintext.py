"""Strips ANSI escape sequences and control characters from log output, leaving valid UTF-8 plain text."""

from __future__ import annotations

import codecs
import re
from typing import Final

# There are three kinds of escape sequences (ECMA-48, as xterm implements it). ESC is the character \x1b. Each of the
# next three patterns matches one kind without its end. `_SEQUENCE` adds the ends.

# A control sequence such as `ESC [ 1;31 m`, which sets a color or moves the cursor.
_CSI = (
    r"(?:\x1b\[|\x9b)"  # `ESC [`, or its one-character form
    r"[0-?]*+"  # parameter bytes, such as `1;31`
    r"[ -/]*+"  # intermediate bytes, which range from the space to `/`
)
# A string sequence such as `ESC ] 0;title BEL`, which sets a title, a link or the clipboard.
_STRING = (
    r"(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f])"  # ESC and one of `]PX^_`, or the one-character form of such a pair
    r"[^\x07\x18\x1a\x1b\x80-\x9f\n]*+"  # the content, up to a character that can end the sequence
)
# Any other escape sequence, such as `ESC ( B`.
_SHORT = (
    r"\x1b(?![\[\]PX^_])"  # an ESC that starts neither of the kinds above
    r"[ -/]*+"  # intermediate bytes
)
# A complete sequence. `(?!\Z)` accepts a malformed sequence up to where it breaks off, but not at the end of the chunk.
_SEQUENCE: Final = re.compile(
    rf"{_CSI}(?:[@-~]|(?!\Z))"  # ends with a final byte, such as `m`
    rf"|{_STRING}(?:[\x07\x18\x1a\x9c]|\x1b\\"  # ends with a terminator: BEL, CAN, SUB, ST or `ESC \`
    # A string sequence also ends before a newline or another sequence. Otherwise a program that dies in the middle of
    # a string sequence would hide all later output.
    r"|(?=[\n\x80-\x9f])|(?=\x1b[^\\]))"
    rf"|{_SHORT}(?:[0-~]|(?!\Z))"  # ends with a final byte, such as `B`
)
#: An incomplete sequence at the end of a chunk, which the next chunk may complete.
_BEGUN: Final = re.compile(rf"(?:(?P<string>{_STRING})(?P<escape>\x1b?)|(?P<csi>{_CSI})|(?P<short>{_SHORT}))\Z")
#: C0 controls except tab, newline and carriage return; DEL; C1 controls; and bidirectional formatting marks.
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_RETURNS: Final = re.compile("\r+\n?")


class PlainText:
    """Strips terminal control sequences from text that arrives in chunks.

    A carriage return, which progress bars use to redraw a line, becomes a newline. Only a few characters are buffered
    between chunks, whatever the input.
    """

    __slots__ = ("_begun", "_has_returned")

    def __init__(self) -> None:
        self._begun = ""  # a shortened form of the incomplete sequence that ended the last chunk
        self._has_returned = False  # the last chunk ended with "\r", which has been held back

    def feed(self, text: str, *, is_last: bool = False) -> str:
        """Strip terminal control sequences from the next chunk of a log, and return the remaining text.

        An incomplete sequence or line ending at the end of the chunk is buffered until the next call.
        """
        has_buffer = self._begun or self._has_returned
        if not has_buffer and (text.isprintable() or not _has_controls(text)):
            return text
        text = self._strip_sequences(text, is_last=is_last)
        text = _CONTROL.sub("", text)
        return self._convert_returns(text, is_last=is_last)

    def _strip_sequences(self, text: str, *, is_last: bool) -> str:
        """Remove escape sequences. An incomplete sequence at the end is buffered for the next chunk."""
        text = _SEQUENCE.sub("", self._begun + text)
        self._begun = ""
        last_line_start = text.rfind("\n") + 1  # no sequence spans a newline
        begun = _BEGUN.search(text, last_line_start)
        if begun is None:
            return text
        if not is_last:
            self._begun = _shortened(begun)
        return text[: begun.start()]

    def _convert_returns(self, text: str, *, is_last: bool) -> str:
        """Turn carriage returns into newlines. Any at the end are held back, since a newline may still follow."""
        if self._has_returned:
            text = "\r" + text
        self._has_returned = not is_last and text.endswith("\r")
        return _RETURNS.sub("\n", text.rstrip("\r") if self._has_returned else text)


class PlainBytes:
    """Decodes a log stream that arrives in chunks, and strips control sequences unless `has_controls` is set."""

    __slots__ = ("_decode", "_plain")

    def __init__(self, *, has_controls: bool = False) -> None:
        self._decode = codecs.getincrementaldecoder("utf-8")(errors="replace").decode
        self._plain = None if has_controls else PlainText()

    def feed(self, data: bytes, *, is_last: bool = False) -> str:
        """Decode the next chunk of a log, and return its text.

        An incomplete character or control sequence at the end of the chunk is buffered until the next call.
        """
        text = self._decode(data, is_last)
        return text if self._plain is None else self._plain.feed(text, is_last=is_last)


def to_plain_text(text: str) -> str:
    """Strip terminal control sequences from a complete string."""
    return PlainText().feed(text, is_last=True)


def _has_controls(text: str) -> bool:
    # A fast path of two searches in C, since most log output has no control characters.
    return "\r" in text or _CONTROL.search(text) is not None


def _shortened(begun: re.Match[str]) -> str:
    """Replace an unfinished terminal escape sequence at the end of a log chunk with a short equivalent.

    The sequence must be buffered until the next chunk arrives, and shortening it bounds that buffer. The short form
    leaves the parser in the same state as the original would.
    """
    if begun["string"]:
        return f"\x1b]{begun['escape']}"  # a trailing ESC is kept, since it may be the first half of the terminator
    # An intermediate byte changes which characters may follow. One space stands for any number of such bytes.
    if begun["csi"]:
        ends_with_intermediate = " " <= begun["csi"][-1] <= "/"
        return "\x1b[ " if ends_with_intermediate else "\x1b["
    has_intermediate = begun["short"] != "\x1b"
    return "\x1b " if has_intermediate else "\x1b"
