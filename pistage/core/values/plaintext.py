"""Strips ANSI escape sequences and control characters from log output, leaving valid UTF-8 plain text."""

from __future__ import annotations

import codecs
import re
from typing import Final

# ECMA-48, as xterm implements it. A string sequence (a title, a link, the clipboard) also ends at a newline or at the
# start of another sequence. Otherwise a program that dies in the middle of one would hide all later output.
# Each of the next three patterns matches a sequence without its end. `_SEQUENCE` adds the ends.
# A control sequence such as `ESC [ 1;31 m`: the introducer, parameter bytes (0 to ?), intermediate bytes (space to /).
_CSI = r"(?:\x1b\[|\x9b)[0-?]*+[ -/]*+"
# A string sequence such as `ESC ] 0;title BEL`: the introducer and the content.
_STRING = r"(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f])[^\x07\x18\x1a\x1b\x80-\x9f\n]*+"
# Any other escape sequence, such as `ESC ( B`: the ESC and intermediate bytes.
_SHORT = r"\x1b(?![\[\]PX^_])[ -/]*+"
_SEQUENCE: Final = re.compile(  # a malformed sequence is removed up to where it breaks off
    rf"{_CSI}(?:[@-~]|(?!\Z))"  # colors and cursor movement
    rf"|{_STRING}(?:[\x07\x18\x1a\x9c]|\x1b\\|(?=[\n\x80-\x9f])|(?=\x1b[^\\]))"
    rf"|{_SHORT}(?:[0-~]|(?!\Z))"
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
        text = _SEQUENCE.sub("", self._begun + text)
        self._begun = ""
        begun = _BEGUN.search(text, text.rfind("\n") + 1)  # no sequence spans a newline
        if begun is not None:
            text = text[: begun.start()]
            self._begun = "" if is_last else _shortened(begun)
        text = _CONTROL.sub("", text)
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
        return f"\x1b]{begun['escape']}"
    if begun["csi"]:
        # After an intermediate byte no parameter may follow.
        return "\x1b[ " if " " <= begun["csi"][-1] <= "/" else "\x1b["
    return "\x1b " if len(begun["short"]) > 1 else "\x1b"
