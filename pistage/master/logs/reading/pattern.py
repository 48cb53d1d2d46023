"""Matches log lines against a literal string or an RE2 regular expression, in linear time.

This is the only module of the master that imports re2. Each line is matched separately: `^` matches at its start, `$`
at its end, and nothing matches the newline.
"""

from __future__ import annotations

import re
from typing import Final

import re2

from pistage.errors import Code, PistageError

PATTERN_BYTES_MAX: Final = 1_000
_MEMORY_BYTES_MAX: Final = 8 * 1024 * 1024  # per compiled expression; at the limit, RE2 slows down instead of growing
#: Syntax that refers to the whole input or to single bytes. Patterns that use it must be matched one line at a time.
#: It is `\A`, `\z`, `\C`, or a flag group that turns multi-line mode off, such as `(?-m)`.
_WHOLE_INPUT_SYNTAX: Final = re.compile(r"\\[AzC]|\(\?[a-zA-Z]*-[a-zA-Z]*m")


class LinePattern:
    """A compiled, thread-safe search pattern for log lines."""

    def __init__(self, text: str, *, is_regex: bool = False, ignores_case: bool = False) -> None:
        """Compile the pattern. Raises PistageError `usage` if it is invalid."""
        raw = text.encode("utf-8", "surrogatepass")
        if len(raw) > PATTERN_BYTES_MAX:
            raise PistageError(Code.USAGE, f"grep: at most {PATTERN_BYTES_MAX} bytes, not {len(raw):,}")
        if not is_regex and "\n" in text:
            raise PistageError(Code.USAGE, "grep: the pattern cannot contain a newline")
        options = re2.Options()
        options.literal = not is_regex
        options.case_sensitive = not ignores_case
        options.never_nl = options.never_capture = True
        options.log_errors = False
        options.max_mem = _MEMORY_BYTES_MAX
        try:
            self._expression = re2.compile(raw, options)
            if is_regex:  # compile the bare pattern first, because wrapping it in parentheses could make it valid
                self._expression = re2.compile(b"(?m:" + raw + b")", options)
        except re2.error as error:
            reason = error.args[0].decode("utf-8", "replace") if error.args else "not an expression"
            hint = "the syntax is that of RE2: https://github.com/google/re2/wiki/Syntax"
            raise PistageError(Code.USAGE, f"grep: {reason}", hint=hint) from None
        finally:
            re2.purge()  # otherwise re2 caches the last 128 expressions with all their memory
        self._searches_each_line = is_regex and _WHOLE_INPUT_SYNTAX.search(text) is not None

    def matches(self, line: bytes) -> bool:
        """Return whether a line, passed without its newline, matches."""
        return self._expression.search(line) is not None

    def matches_part(self, part: bytes, *, is_first: bool, is_last: bool) -> bool:
        """Return whether the pattern matches one segment of a line that is too long to search at once.

        `is_first` and `is_last` indicate whether the segment starts or ends the line, so that `^` and `$` do not match
        where the line was split. The byte next to each such split is therefore left out of the searched range.
        """
        start = 0 if is_first else 1
        end = len(part) if is_last else len(part) - 1
        return self._expression.search(part, start, end) is not None

    def lines_in(self, data: bytes, start: int, end: int, count_max: int) -> tuple[list[tuple[int, int]], int]:
        """Return the (start, end) offsets of up to `count_max` matching lines, and the offset where the search stopped.

        The range from `start` to `end` must consist of whole lines, including the last newline.
        """
        if self._searches_each_line:
            return self._each_line_in(data, start, end, count_max)
        found: list[tuple[int, int]] = []
        search = self._expression.search
        while start < end and len(found) < count_max:
            match = search(data, start, end)
            if match is None or match.start() >= end:  # an empty match after the last newline is in no line
                return found, end
            at = match.start()
            previous_newline = data.rfind(b"\n", start, at)
            line_start = start if previous_newline < 0 else previous_newline + 1
            line_end = data.find(b"\n", at)
            found.append((line_start, line_end))
            start = line_end + 1
        return found, start

    def _each_line_in(self, data: bytes, start: int, end: int, count_max: int) -> tuple[list[tuple[int, int]], int]:
        found: list[tuple[int, int]] = []
        while start < end and len(found) < count_max:
            line_end = data.find(b"\n", start)
            if self._expression.search(data[start:line_end]) is not None:
                found.append((start, line_end))
            start = line_end + 1
        return found, start
