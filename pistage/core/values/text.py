"""Text decoding for files, requests and pipes, and helpers for invisible characters. Errors never quote the content.

UTF-8 and UTF-16 are accepted, with or without a byte-order mark. Line endings are normalized to newlines.
"""

from __future__ import annotations

import codecs
import re
from typing import Final

#: Invisible characters that YAML, JSON, shells and tokens do not treat as whitespace. Joiners are excluded, since some
#: writing systems and emoji need them.
INVISIBLE: Final = (
    "\u0085\u00a0\u00ad\u1680\u180e\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u200b"
    "\u2028\u2029\u202f\u205f\u2060\u3000\ufeff"
)
_AROUND: Final = f" \t\n\v\f\r\x1c\x1d\x1e\x1f{INVISIBLE}"
#: Typographic ("smart") quotes from word processors and web pages, which do not work as quotes.
TYPOGRAPHIC_QUOTES: Final = frozenset("\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u00ab\u00bb\u2033\uff02")
_NAMES: Final = {
    "\t": "a tab",
    "\u00a0": "a no-break space",
    "\u00ad": "a soft hyphen",
    "\u200b": "a zero-width space",
    "\u2028": "a line separator",
    "\u2029": "a paragraph separator",
    "\u202f": "a narrow no-break space",
    "\u2060": "a word joiner",
    "\u3000": "an ideographic space",
    "\ufeff": "a byte-order mark",
}
#: An encoding declaration such as `# -*- coding: latin-1 -*-`, on the first line, or after one blank or comment line.
_DECLARED: Final = rb"(?:[ \t\f]*(?:#[^\n]*)?\n)?[ \t\f]*#[^\n]*?coding[:=][ \t]*(?P<name>[-\w.]+)"
_SAVE: Final = "save it as UTF-8"
_REJECTED: Final = ""  # takes the place of an encoding in `_MARKS`
#: Each byte-order mark with its encoding. UTF-32 comes first, since its marks start like those of UTF-16.
_MARKS: Final = (
    (codecs.BOM_UTF32_LE, _REJECTED),
    (codecs.BOM_UTF32_BE, _REJECTED),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class NoTextError(ValueError):
    """Raised if bytes cannot be decoded as text.

    `message` completes a sentence that starts with the name of the input, such as a file name. `line` and `column`
    count from 1.
    """

    def __init__(self, message: str, hint: str, line: int = 1, column: int = 1) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.line = line
        self.column = column


def decode_text(data: bytes) -> str:
    """Decode bytes, drop the byte-order mark and normalize line endings. Raise `NoTextError` if they are not text."""
    return with_newlines(_decoded(data))


def decode_source(data: bytes) -> str:
    """Decode a script, which may declare its encoding in one of its first two lines, as in Python (PEP 263).

    The declaration is rewritten to UTF-8, which is the script's encoding from then on.
    """
    try:
        return decode_text(data)
    except NoTextError:
        text = _decoded_as_declared(data)
        if text is None:
            raise
    return with_newlines(text)


def with_newlines(text: str) -> str:
    """Normalize line endings to newlines.

    A lone carriage return counts as a line ending only if the string contains no newline.
    """
    if "\r" not in text:
        return text
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")


def position_after(before: str) -> tuple[int, int]:
    """Return the 1-based line and column of the character that follows the string `before`."""
    line_start = before.rfind("\n") + 1
    return before.count("\n") + 1, len(before) - line_start + 1


def strip_invisible(text: str) -> str:
    """Strip whitespace and invisible characters from both ends of `text`."""
    return text.strip(_AROUND)


def truncate_end(text: str, chars_max: int) -> str:
    """Truncate `text` to its first `chars_max` characters, ending with `…` if it was cut.

    Secret masking relies on that character to detect a cut.
    """
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"


def end_of(text: str, chars_max: int) -> str:
    """Truncate `text` to its last `chars_max` characters, starting with `…` if it was cut."""
    kept_chars = chars_max - 1  # the ellipsis takes one
    return text if len(text) <= chars_max else f"…{text[-kept_chars:]}"


def describe_character(char: str) -> str:
    """Describe an invisible or misleading character for a message, such as `a no-break space (U+00A0)`."""
    if char.isascii() and char.isprintable():
        return f"'{char}'"
    name = _NAMES.get(char) or (f"'{char}'" if char.isprintable() else "the character")
    return f"{name} (U+{ord(char):04X})"


def encoding_of(data: bytes) -> tuple[bytes, str]:
    """Detect the byte-order mark and the encoding from the first bytes of a file. Raise `NoTextError` for UTF-32."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            if encoding == _REJECTED:
                raise NoTextError("is UTF-32, not UTF-8", _SAVE)
            return mark, encoding
    guessed = _unmarked(data) if b"\0" in data else "utf-8"
    return b"", guessed


def _decoded_as_declared(data: bytes) -> str | None:
    """Decode a script in its declared encoding, and rewrite the declaration to UTF-8. Return None if that fails."""
    declared = re.match(_DECLARED, data)
    if declared is None:
        return None
    try:
        text = data.decode(declared["name"].decode())
    except LookupError, UnicodeError:
        return None
    if not text:
        return None
    return text[: declared.start("name")] + "utf-8" + text[declared.end("name") :]


def _decoded(data: bytes) -> str:
    mark, encoding = encoding_of(data)
    try:
        return data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        before = data[len(mark) :][: error.start].decode(encoding, "replace")
    line, column = position_after(with_newlines(before))
    if encoding != "utf-8":
        raise NoTextError("is not UTF-8, and as UTF-16 it is truncated or damaged", _SAVE, line, column)
    raise NoTextError("is not UTF-8: the bytes here are binary or in another encoding", _SAVE, line, column)


def _unmarked(data: bytes) -> str:
    """Guess the encoding of data without a byte-order mark. In UTF-16, every other byte of ASCII is zero."""
    start = data[:4096]
    even_bytes = start[0::2]
    odd_bytes = start[1::2]
    if _looks_like_utf16(high_bytes=odd_bytes, low_bytes=even_bytes):
        return "utf-16-le"
    if _looks_like_utf16(high_bytes=even_bytes, low_bytes=odd_bytes):
        return "utf-16-be"
    return "utf-8"


def _looks_like_utf16(*, high_bytes: bytes, low_bytes: bytes) -> bool:
    """Return whether two-byte units with these high and low bytes are mostly ASCII characters."""
    unit_count = (len(high_bytes) + len(low_bytes)) / 2
    high_zeros = high_bytes.count(0)
    is_mostly_ascii = high_zeros > 1 and high_zeros > unit_count / 2
    has_few_low_zeros = low_bytes.count(0) < high_zeros / 8  # some are normal: 一 and 😀 have one
    return is_mostly_ascii and has_few_low_zeros
