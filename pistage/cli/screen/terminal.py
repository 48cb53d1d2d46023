"""Foreign text made safe for a terminal: control sequences are removed, long lines are cut.

Output, names and reasons come from jobs and other users. A control sequence could overwrite what was printed, change
the title or the clipboard, or make the terminal answer with input.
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

#: Longer lines are cut into pieces of this many characters: a job may print a gigabyte without a newline.
LINE_CHARS_MAX: Final = 16 * 1024

#: Also removed: separators of lines and paragraphs, and weak direction marks.
_MARKS: Final = "[\u061c\u200e\u200f\u2028\u2029]"
#: Characters that JSON does not escape, but to which a terminal reacts.
_UNESCAPED: Final = "[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
#: Colours and weights (SGR), and no other sequences.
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
    """`text` without anything that a terminal reacts to; newlines and tabs stay."""
    if text.isprintable():
        return text
    from pistage.core.values.plaintext import to_plain_text  # imported here because most texts do not need it

    return re.sub(_MARKS, "", to_plain_text(text))


def coloured(text: str) -> str:
    """`text` cleaned except for its colours, which are reset at the end."""
    parts = re.split(_COLOUR, text)  # text, colour, text, …
    if len(parts) == 1:
        return clean(text)
    kept = "".join(part if place % 2 else clean(part) for place, part in enumerate(parts))
    return kept + _COLOUR_OFF


def escaped(json_text: str) -> str:
    """The same JSON with the characters escaped to which a terminal would react."""
    return re.sub(_UNESCAPED, lambda found: f"\\u{ord(found[0]):04x}", json_text)


def one_line(text: str) -> str:
    """`text` cleaned, on one line."""
    return " ".join(clean(text).split())


def styled(text: str, *, fg: str | None = None, bold: bool = False) -> str:
    """`text` in a colour or bold; `echo` removes that if the output is not a terminal."""
    weight = "\x1b[1m" if bold else ""
    return f"{_FOREGROUND[fg] if fg else ''}{weight}{text}{_COLOUR_OFF}"


def accept_all_characters() -> None:
    """Let stdout take what its locale has no bytes for: as UTF-8 where none is set up, else as `?`."""
    if isinstance(sys.stdout, io.TextIOWrapper) and (name := codecs.lookup(sys.stdout.encoding).name) != "utf-8":
        sys.stdout.reconfigure(encoding="utf-8" if name == "ascii" else name, errors="replace")


def echo(text: str = "", *, err: bool = False, nl: bool = True) -> None:
    """Print to stdout or stderr, and flush."""
    stream = sys.stderr if err else sys.stdout
    if "\x1b" in text and not (stream.isatty() and _has_colours()):
        text = re.sub(r"\x1b\[[0-?]*[ -/]*[@-~]", "", text)
    stream.write(f"{text}\n" if nl else text)
    stream.flush()


def is_interactive() -> bool:
    """Whether a person can be asked."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def confirms(question: str) -> bool:
    """Ask on the terminal; the default is no."""
    echo(f"{question} [y/N] ", err=True, nl=False)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}


def columns() -> float:
    """The width of the terminal; infinite if stdout is not one."""
    if not sys.stdout.isatty():
        return math.inf
    import shutil

    return shutil.get_terminal_size().columns


def width(text: str) -> int:
    """The number of terminal cells that `text` takes: 夜 takes two."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def fitted(text: str, room: float) -> str:
    """`text`, cut to `room` cells if it is longer."""
    if width(text) <= room:
        return text
    kept = text[: int(room)]
    while width(kept) > room - 1:
        kept = kept[:-1]
    return f"{kept.rstrip()}…"


def _has_colours() -> bool:
    """Whether to use colours: not with NO_COLOR (https://no-color.org) or a terminal without them."""
    return not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


class TerminalLines:
    """Turns chunks of bytes into whole lines of text, each passed through `shown`.

    A carriage return also ends a line, since progress bars use it.
    """

    def __init__(self, shown: Callable[[str], str] = clean) -> None:
        self._decode = codecs.getincrementaldecoder("utf-8")(errors="replace").decode
        self._shown = shown
        self._rest = ""

    def feed(self, data: bytes) -> Iterator[str]:
        """The lines that `data` completes."""
        return self.feed_text(self._decode(data))

    def feed_text(self, text: str) -> Iterator[str]:
        """The lines that `text` completes."""
        text = self._rest + text
        held = "\r" if text.endswith("\r") else ""  # it may be the first half of a CRLF
        text = text[: len(text) - len(held)].replace("\r\n", "\n").replace("\r", "\n")
        *lines, rest = text.split("\n")
        self._rest = rest + held
        yield from (self._shown(part) for line in lines for part in cut(line))
        if len(self._rest) > LINE_CHARS_MAX:
            *whole, self._rest = cut(self._rest)
            yield from (self._shown(part) for part in whole)

    def end(self) -> Iterator[str]:
        """The last, unfinished line."""
        rest = (self._rest + self._decode(b"", True)).rstrip("\r")
        self._rest = ""
        if rest:
            yield self._shown(rest)


def cut(line: str) -> list[str]:
    """Split a line into pieces of at most LINE_CHARS_MAX characters."""
    if len(line) <= LINE_CHARS_MAX:
        return [line]
    return [line[start : start + LINE_CHARS_MAX] for start in range(0, len(line), LINE_CHARS_MAX)]
