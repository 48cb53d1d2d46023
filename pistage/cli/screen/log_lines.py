"""Formats logs as sanitized lines, with optional timestamps and task/step prefixes, and marks gaps in them."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, assert_never

from pistage.cli.screen import terminal
from pistage.cli.screen.progress import RunProgress, shortened
from pistage.client import Chunk, Gap, Line, Source

LineSanitizer = Callable[[str], str]
# The start of a workflow command, such as `::error file=a.py,line=3::` or `##[group]`. Captures its name and options.
_COMMAND: Final = r"(?i)[ \t]*(?:::|##\[)(group|endgroup|error|warning|notice)(?: (.*?)::|::|\])"
# A section marker of GitLab, such as `section_start:1700000000:build[collapsed=true]`.
_SECTION: Final = r"section_(?:start|end):\d+:[\w.-]+(?:\[[^\]]*\])?"


def print_object(value: dict[str, Any]) -> None:
    """Print one line of JSON. On a terminal, control characters are escaped, which leaves the JSON equivalent."""
    text = json.dumps(value, ensure_ascii=False)
    sys.stdout.write(f"{terminal.escaped(text) if sys.stdout.isatty() else text}\n")


def gap_marker(gap: Gap) -> str:
    """Return the marker that is shown in place of missing log output."""
    return f"[{terminal.one_line(gap.text)}]"


def readable(lines: Iterable[str]) -> Iterator[str]:
    """Rewrite the group titles and annotations in sanitized lines for a person, and drop the other group markers."""
    for line in lines:
        if found := re.match(_COMMAND, line):
            shown = _command_text(name=found[1].lower(), options=found[2] or "", text=line[found.end() :])
            if shown:
                yield _unescaped(shown)
        elif not re.fullmatch(_SECTION, line):
            yield line


class Printer:
    """Converts the log chunks or lines of one run into printable lines, optionally prefixed with time and task/step.

    `shown` sanitizes each line. With `is_single`, lines have no task/step prefix. With `is_search`, a carriage return
    does not end a line, so that each match stays on one line. With `is_readable`, groups and annotations are rewritten
    by `readable`.
    """

    def __init__(
        self,
        progress: RunProgress,
        *,
        shown: LineSanitizer = terminal.clean,
        has_times: bool = False,
        is_single: bool = False,
        is_search: bool = False,
        is_readable: bool = False,
    ) -> None:
        self._progress = progress
        self._shown = shown
        self._has_times = has_times
        self._is_single = is_single
        self._is_search = is_search
        self._rewrite: Callable[[Iterator[str]], Iterator[str]] = readable if is_readable else iter
        # The line buffer and the latest item of each log stream, by its `origin`: (task, attempt, step, stream name).
        self._streams: dict[tuple[str, int, str, str], tuple[terminal.TerminalLines, Source]] = {}

    def lines(self, item: Chunk | Gap | Line) -> Iterator[str]:
        """Process the next `item` of a run's logs, and return the completed lines, formatted for printing.

        The item is a chunk of bytes, a line, or a marker for missing output. If timestamps are shown, every returned
        line gets the item's timestamp.
        """
        if item.origin in self._streams:
            lines, _ = self._streams[item.origin]
        else:
            lines = terminal.TerminalLines(self._shown)
        self._streams[item.origin] = (lines, item)
        match item:
            case Chunk():
                complete = lines.feed(item.data)
            case Line():
                text = _without_returns(item.text) if self._is_search else item.text
                complete = lines.feed_text(f"{text}\n" if self._ends_line(item) else text)
            case Gap():  # a gap terminates the preceding line
                complete = iter([*lines.end(), gap_marker(item)])
            case _:
                assert_never(item)
        head = self._head(item)
        return (f"{head}{line}\n" for line in self._rewrite(complete))

    def rest(self) -> Iterator[str]:
        """Yield the last line of each log that did not end with a newline, formatted for printing.

        Call this when no more output will arrive.
        """
        for lines, last in self._streams.values():
            for line in self._rewrite(lines.end()):
                yield f"{self._head(last)}{line}\n"
        self._streams.clear()

    def _ends_line(self, item: Line) -> bool:
        """Return whether to end the printed line after `item`, instead of waiting for more of its text."""
        if item.is_cut:  # a long line arrives in parts, and this is not the last part
            return False
        if item.is_open:
            # The line has no newline yet, and its remainder normally arrives after a reconnection. A search must not
            # wait, because a match may be truncated, and no later item would then end the line.
            return self._is_search
        return True

    def _head(self, item: Source) -> str:
        time = f"{item.at} " if self._has_times else ""
        origin = "" if self._is_single else f"{self._progress.label(item)} | "
        return time + origin


class SearchResultPrinter:
    """Formats the log search results from many runs as lines: `run#n task/step line | text`."""

    def __init__(self, *, shown: LineSanitizer = terminal.clean, has_times: bool = False) -> None:
        self._shown = shown
        self._has_times = has_times

    def lines(self, item: Line) -> Iterator[str]:
        """Yield a matching line, split into several if it is too long."""
        time = f"{item.at} " if self._has_times else ""
        title = terminal.one_line(item.title)
        where = f"{shortened(item.task)}/{shortened(item.step)}"
        for part in terminal.cut(_without_returns(item.text)):
            yield f"{time}{title} {where} {item.line} | {self._shown(part)}\n"


def _command_text(*, name: str, options: str, text: str) -> str:
    """Format a workflow command. For example, `::error file=a.py,line=3::oops` becomes "Error: a.py:3: oops"."""
    if name == "group":
        return f"> {text}"
    if name == "endgroup":
        return text
    values = dict(re.findall(r"(?:^|,) *(file|line|title)=([^,]+)", options))  # options are `key=value,key=value`
    place = ":".join(values[key] for key in ("file", "line") if key in values)
    parts = [name.capitalize(), place, values.get("title"), text]
    return ": ".join(filter(None, parts))


def _unescaped(text: str) -> str:
    """Decode the percent escapes of a workflow command. A line break becomes a space, so the text stays on one line."""

    def decode(escape: re.Match[str]) -> str:
        character = chr(int(escape[1], 16))
        return " " if character in "\r\n" else character

    return re.sub("%(0D|0A|25|3A|2C)", decode, text)


def _without_returns(text: str) -> str:
    return text.rstrip("\r").replace("\r", " ")
