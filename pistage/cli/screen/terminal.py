"""Protects the terminal from escape sequence injection: strips control sequences and splits overlong lines.

Logs, names and reasons come from steps and other users, so they are untrusted. A control sequence could overwrite
earlier output, change the window title or the clipboard, or make the terminal generate input.
"""

from __future__ import annotations

import codecs
import io
import math
import os
import re
import sys
from collections.abc import Callable, Iterator
from typing import Final
lazy import shutil

lazy from rich.cells import cell_len

lazy from pistage.core.values.plaintext import to_plain_text

#: Longer lines are split at this many characters, because a step may print a gigabyte without a newline.
LINE_CHARS_MAX: Final = 16 * 1024

#: Line and paragraph separators and implicit direction marks, which `clean` also removes.
_MARKS: Final = "[\u061c\u200e\u200f\u2028\u2029]"
#: Characters that JSON leaves unescaped but that a terminal interprets.
_UNESCAPED: Final = "[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
#: Matches only colour and font weight (SGR) sequences.
_COLOUR: Final = r"(\x1b\[(?:[0-9]{1,3}(?:[;:][0-9]{0,3}){0,15})?m)"
_COLOUR_OFF: Final = "\x1b[0m"
_FOREGROUND: Final = {
    "red": "\x1b[31m",
    "green": "\x1b[32m",
    "yellow": "\x1b[33m",
    "blue": "\x1b[34m",
    "cyan": "\x1b[36m",
    "bright_black": "\x1b[90m",
}


def clean(text: str) -> str:
    """Remove all control sequences and control characters from `text`, except newlines and tabs."""
    if text.isprintable():
        return text
    return re.sub(_MARKS, "", to_plain_text(text))


def coloured(text: str) -> str:
    """Remove terminal control sequences from untrusted `text`, except colors.

    If it has any colors, append a color reset.
    """
    parts = re.split(_COLOUR, text)  # alternates between text and colour sequences
    if len(parts) == 1:
        return clean(text)
    kept = "".join(clean(part) if index % 2 == 0 else part for index, part in enumerate(parts))
    return kept + _COLOUR_OFF


def escaped(json_text: str) -> str:
    """Return equivalent JSON in which the characters that a terminal would interpret are escaped."""
    return re.sub(_UNESCAPED, lambda found: f"\\u{ord(found[0]):04x}", json_text)


def one_line(text: str) -> str:
    """Sanitize `text` like `clean`, and collapse all whitespace so that it forms one line."""
    return " ".join(clean(text).split())


def styled(text: str, *, fg: str | None = None, bold: bool = False) -> str:
    """Add colour or bold to `text`. `echo` strips the styling if the output is not a terminal."""
    weight = "\x1b[1m" if bold else ""
    return f"{_FOREGROUND[fg] if fg else ''}{weight}{text}{_COLOUR_OFF}"


def accept_all_characters() -> None:
    """Prevent encoding errors on stdout: use UTF-8 in an ASCII locale, else print `?` for unsupported characters."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        encoding = codecs.lookup(sys.stdout.encoding).name
        if encoding != "utf-8":
            sys.stdout.reconfigure(encoding="utf-8" if encoding == "ascii" else encoding, errors="replace")


def echo(text: str = "", *, err: bool = False, nl: bool = True) -> None:
    """Print to stdout or stderr, and flush."""
    stream = sys.stderr if err else sys.stdout
    if "\x1b" in text and not (stream.isatty() and _has_colours()):
        text = re.sub(r"\x1b\[[0-?]*[ -/]*[@-~]", "", text)  # any ANSI control sequence, such as ESC [ 31 m
    stream.write(f"{text}\n" if nl else text)
    stream.flush()


def is_interactive() -> bool:
    """Return whether the user can be prompted, which requires that stdin and stderr are terminals."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def confirms(question: str) -> bool:
    """Ask a yes/no question on the terminal, and return whether the answer is yes. The default is no."""
    echo(f"{question} [y/N] ", err=True, nl=False)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}


def columns() -> float:
    """Return the width of the terminal, or infinity if stdout is not a terminal."""
    if not sys.stdout.isatty():
        return math.inf
    return shutil.get_terminal_size().columns


def width(text: str) -> int:
    """Return the number of terminal columns that `text` occupies. A wide character such as 夜 takes two."""
    if text.isascii():
        return len(text)
    return cell_len(text)


def truncate_to_width(text: str, room: float) -> str:
    """Truncate `text` with an ellipsis so that it occupies at most `room` terminal columns."""
    if width(text) <= room:
        return text
    kept = text[: int(room)]
    while width(kept) > room - 1:
        kept = kept[:-1]
    return f"{kept.rstrip()}…"


def _has_colours() -> bool:
    """Return whether to use colours: not with NO_COLOR (https://no-color.org) or on a dumb terminal."""
    return not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


class TerminalLines:
    """Decodes chunks of bytes into complete lines, and sanitizes each line with the function `shown`.

    A carriage return also ends a line, because progress bars use it.
    """

    def __init__(self, shown: Callable[[str], str] = clean) -> None:
        self._decode = codecs.getincrementaldecoder("utf-8")(errors="replace").decode
        self._shown = shown
        self._rest = ""

    def feed(self, data: bytes) -> Iterator[str]:
        """Decode `data`, append it to the buffered partial line, and return every line that is now complete, sanitized
        for display.
        """
        return self.feed_text(self._decode(data))

    def feed_text(self, text: str) -> Iterator[str]:
        """Append `text` to the buffered partial line, and yield every line that is now complete, sanitized for
        display.
        """
        text = self._rest + text
        # Keep a final carriage return for the next call, because it may be the first half of a CRLF.
        held = "\r" if text.endswith("\r") else ""
        text = text.removesuffix(held).replace("\r\n", "\n").replace("\r", "\n")
        *lines, rest = text.split("\n")
        self._rest = rest + held
        yield from (self._shown(part) for line in lines for part in cut(line))
        if len(self._rest) > LINE_CHARS_MAX:
            *whole, self._rest = cut(self._rest)
            yield from (self._shown(part) for part in whole)

    def end(self) -> Iterator[str]:
        """Yield the final line if it had no newline."""
        rest = (self._rest + self._decode(b"", True)).rstrip("\r")
        self._rest = ""
        if rest:
            yield self._shown(rest)


def cut(line: str) -> list[str]:
    """Split a line into parts of at most `LINE_CHARS_MAX` characters."""
    if len(line) <= LINE_CHARS_MAX:
        return [line]
    return [line[start : start + LINE_CHARS_MAX] for start in range(0, len(line), LINE_CHARS_MAX)]
