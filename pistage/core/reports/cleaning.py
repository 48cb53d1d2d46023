"""Sanitizes test and coverage reports: converts any encoding to UTF-8, and removes characters that XML forbids."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress
from typing import Final

from pistage.core.values.text import NoTextError, encoding_of

#: Captures the encoding in `<?xml version="1.0" encoding="UTF-8"?>`.
_DECLARED: Final = re.compile(rb"""\s*+<\?xml\s[^>]{0,100}?encoding\s*=\s*["']([\w.-]+)""")
_DECLARATION: Final = re.compile(r"\s*+<\?xml\s[^>]*+>")
#: The ESC character: raw, or as a decimal or hexadecimal character reference.
_ESCAPE: Final = r"(?:\x1b|&#0{0,8}27;|&#x0{0,8}1[bB];)"
#: ANSI colors and other control characters, which tools copy from test output either raw or as character references.
#: The alternatives are a color sequence, a raw control character, and any numeric reference, which `_allowed` judges.
_FORBIDDEN: Final = re.compile(
    rf"{_ESCAPE}\[[0-9;]{{0,40}}+m|[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|&#(?P<code>[0-9]{{1,10}}|x[0-9a-fA-F]{{1,10}});"
)
#: An incomplete sequence at the end of a chunk, which the next chunk may complete to a match of `_FORBIDDEN`.
_BEGUN: Final = re.compile(rf"(?:{_ESCAPE}(?:\[[0-9;]{{0,40}})?|&(?:#x?[0-9a-fA-F]{{0,10}})?)\Z")
_BEGUN_CHARS_MAX: Final = 64


class ReportCleaner:
    """Sanitizes one XML report chunk by chunk, preserving line numbers.

    The first chunk must contain the whole XML declaration.
    """

    def __init__(self) -> None:
        self._decoder: codecs.IncrementalDecoder | None = None
        self._begun = ""  # held back for the next chunk; never flushed, since no valid report ends this way

    def feed(self, data: bytes) -> bytes:
        """Return the next chunk as UTF-8, without byte order mark, XML declaration or control characters."""
        if self._decoder is None:  # this is the first chunk
            self._decoder = codecs.getincrementaldecoder(_encoding(data))("replace")
            text = _without_declaration(self._decoder.decode(data).removeprefix("\ufeff"))
        else:
            text = self._begun + self._decoder.decode(data)
        complete = self._hold_back_incomplete_end(text)
        return _FORBIDDEN.sub(_allowed, complete).encode("utf-8", "replace")

    def _hold_back_incomplete_end(self, text: str) -> str:
        """Return `text` without an incomplete sequence at its end, such as `&#2`, and keep that for the next chunk."""
        begun = _BEGUN.search(text, max(0, len(text) - _BEGUN_CHARS_MAX))
        self._begun = begun[0] if begun else ""
        return text[: begun.start()] if begun else text


def _without_declaration(text: str) -> str:
    """Remove the XML declaration, but keep its newlines, so that line numbers stay the same."""
    declaration = _DECLARATION.match(text)
    if declaration is None:
        return text
    newlines = "\n" * declaration[0].count("\n")
    return newlines + text[declaration.end() :]


def _allowed(found: re.Match[str]) -> str:
    """Return the replacement for a matched control character or character reference, such as `&#27;`, in an XML report.

    A reference to a character that XML allows (XML 1.0, section 2.2) is returned unchanged. Anything else is replaced
    by "".
    """
    if (written := found["code"]) is None:
        return ""
    code = int(written[1:], 16) if written.startswith("x") else int(written)
    is_allowed = code in {0x9, 0xA, 0xD} or 0x20 <= code < 0xD800 or 0xE000 <= code < 0xFFFE or 0xFFFF < code < 0x110000
    return found[0] if is_allowed else ""


def _encoding(start: bytes) -> str:
    """Detect the character encoding of a test or coverage report from its first bytes.

    The encoding in the XML declaration is trusted only if the declaration's own bytes are in that encoding. The check
    is needed because .NET declares UTF-16 in files that are really UTF-8.
    """
    with suppress(LookupError, UnicodeError):
        if declared := _DECLARED.match(start):
            name = declared[1].decode()
            if b"<?xml".decode(name, "replace") == "<?xml":
                return name
    try:
        return encoding_of(start)[1]
    except NoTextError:
        return "utf-32"
