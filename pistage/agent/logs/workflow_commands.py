"""Finds GitHub Actions workflow commands, such as `::error file=a.py::text`, in a stream of step output.

The syntax is that of GitHub's runner: a command starts a line, possibly indented, and its name and property names
ignore case. A carriage return also ends a line. The result does not depend on how the stream is split into chunks.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

import re2

from pistage.core import limits
from pistage.value import Frozen

ADD_MASK: Final = "add-mask"
SEVERITIES: Final = ("error", "warning", "notice")
_STOP: Final = "stop-commands"
# Matches the start of a command that Pistage handles, such as "::error " or "::Add-Mask:".
# RE2 searches ordinary output several times faster than `re`.
_HANDLED_COMMAND: Final = re2.compile(f"::(?i:{'|'.join((*SEVERITIES, ADD_MASK, _STOP))})[ :]".encode())
re2.purge()  # every `re2.compile` in Pistage is followed by this, since other expressions may hold secrets or be large
_ANY_COMMAND: Final = re.compile(b"::")
_INDENT: Final = re.compile(rb"[ \t]*")
_MASK_STARTS: Final = (b"::add-mask:", b"::add-mask ")
_MASK_START_BYTES: Final = len(_MASK_STARTS[0])
# Percent escapes: CR, LF and "%" in a message, and also ":" and "," in the value of a property.
_IN_MESSAGE: Final = re.compile("%(0D|0A|25)")
_IN_PROPERTY: Final = re.compile("%(0D|0A|25|3A|2C)")


class WorkflowCommand(Frozen):
    """A parsed command. Its name and the keys of its properties are lowercase, and its values are unescaped."""

    name: str
    properties: Mapping[str, str]
    message: str


class CommandLine(Frozen):
    """A line with an annotation or `add-mask`. `is_cut` is set if `text` is only the start of an overlong line."""

    name: str
    text: str  # invalid UTF-8 is represented by surrogate escapes
    end: bytes  # the byte that ended the line, if any
    is_cut: bool


def parse_command(line: str) -> WorkflowCommand | None:
    """Parse a line that has no indentation or line ending. Return None if it is not a command."""
    head, separator, message = line[2:].partition("::")
    if not (line.startswith("::") and separator):
        return None
    name, _, listed = head.partition(" ")
    pairs = (one.partition("=") for one in listed.strip().split(","))
    properties = {key.strip().lower(): _unescaped(value, _IN_PROPERTY) for key, _, value in pairs if key and value}
    return WorkflowCommand(name=name.lower(), properties=properties, message=_unescaped(message, _IN_MESSAGE))


class CommandScanner:
    """Splits one stream into output and commands.

    The output is the stream without its `add-mask` lines, because those lines contain secrets. A chunk may end in the
    middle of a line, so the start of a line is withheld until it is clear what it is. After a chunk that ends with
    "::add", the next one may continue with "-mask::secret", or with "ed". In the second case, "::add" is output late.

    The line `::stop-commands::TOKEN` suspends annotations (`error`, `warning` and `notice`) until the line `::TOKEN::`.
    It does not suspend `add-mask`, so that text which a step merely prints cannot turn masking off.
    """

    def __init__(self) -> None:
        # A "candidate" is a line that may be a command. All other lines are skipped without being copied.
        self._is_skipping = False  # the current line is no candidate
        self._candidate = bytearray()  # the current line so far, without its indentation; empty while skipping
        self._resume_token: str | None = None  # set while commands are stopped

    def feed(self, data: bytes) -> Iterator[bytes | CommandLine]:
        """Yield the output and commands in the next chunk."""
        text = data.replace(b"\r", b"\n")  # for finding line ends; positions are the same in `text` and `data`
        output_start = 0  # the start of the output that has not been yielded yet
        end = 0
        while end < len(data) and (start := self._advance_to_candidate(text, end)) is not None:
            newline = text.find(b"\n", start)
            is_line_complete = newline >= 0
            end = newline if is_line_complete else len(data)

            withheld = _withheld_prefix(self._candidate)
            _extend_line(self._candidate, data, start=start, end=end)
            if _may_add_mask(self._candidate):  # cut the line and its line ending out of the output
                yield data[output_start:start]
                output_start = end + 1
            elif withheld:
                yield withheld

            if is_line_complete:
                yield from self._end_line(data[end : end + 1])
            elif not b"::".startswith(self._candidate[:2]):  # the unfinished line can no longer become a command
                self._skip_rest_of_line()
        yield data[output_start:]

    def finish(self) -> Iterator[bytes | CommandLine]:
        """Yield what remains of a last line that has no line ending."""
        yield from self._end_line(b"")

    def _advance_to_candidate(self, text: bytes, at: int) -> int | None:
        """Return the first position from `at` on where a candidate continues or starts, after any indentation.

        The unfinished last line of `text` is a candidate too. Return None if `text` ends within a skipped line.
        """
        if self._is_skipping:
            skipped_line_end = text.find(b"\n", at)
            if skipped_line_end < 0:
                return None
            # While commands are stopped, any "::" may start the line that resumes them.
            found = (_HANDLED_COMMAND if self._resume_token is None else _ANY_COMMAND).search(text, skipped_line_end)
            within_candidate = found.start() if found else len(text)
            at = text.rfind(b"\n", skipped_line_end, within_candidate) + 1
            self._is_skipping = False
        if not self._candidate and (indent := _INDENT.match(text, at)):
            return indent.end()
        return at

    def _skip_rest_of_line(self) -> None:
        self._candidate = bytearray()
        self._is_skipping = True

    def _end_line(self, end: bytes) -> Iterator[bytes | CommandLine]:
        """Finish the current line, and yield it if it is a command to report, or output that was withheld."""
        line = self._candidate
        self._skip_rest_of_line()
        if not line.startswith(b":"):
            return
        text = line.decode(errors="surrogateescape")
        is_cut = len(line) > limits.COMMAND_LINE_BYTES_MAX
        command = parse_command(text)
        if _may_add_mask(line):
            is_mask = is_cut or (command is not None and command.name == ADD_MASK)
            if is_mask:
                yield CommandLine(name=ADD_MASK, text=text, end=end, is_cut=is_cut)
            else:  # the line was withheld, but is ordinary output
                yield bytes(line) + end
            return
        if command is None:
            return
        if self._resume_token is not None:
            if command.name == self._resume_token:
                self._resume_token = None
        elif command.name == _STOP:
            self._resume_token = command.message.lower() or None
        elif command.name in SEVERITIES:
            yield CommandLine(name=command.name, text=text, end=end, is_cut=is_cut)


def _extend_line(line: bytearray, data: bytes, *, start: int, end: int) -> None:
    """Append `data[start:end]` to `line`, up to one byte beyond the length limit. That byte marks an overlong line."""
    room = limits.COMMAND_LINE_BYTES_MAX + 1 - len(line)
    line += data[start : min(end, start + room)]


def _may_add_mask(line: bytearray) -> bool:
    """Return whether `line` starts like an `add-mask` command, or is a prefix of such a start, like "::add"."""
    start = line[:_MASK_START_BYTES].lower()
    return bool(line) and any(one.startswith(start) for one in _MASK_STARTS)


def _withheld_prefix(line: bytearray) -> bytes:
    """Return `line` if it is too short to tell whether it starts `::add-mask`, as "::add" is. Otherwise return b""."""
    is_undecided = _may_add_mask(line) and len(line) < _MASK_START_BYTES
    return bytes(line) if is_undecided else b""


def _unescaped(text: str, escapes: re.Pattern[str]) -> str:
    return escapes.sub(lambda found: chr(int(found[1], 16)), text)
