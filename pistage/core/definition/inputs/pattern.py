"""Patterns that texts must match. They come from untrusted documents, so they are RE2 expressions of bounded size.

No other module imports re2. RE2 matches in linear time. It has no backreferences and no lookaround, and differs little
otherwise from the expressions of JSON Schema (ECMA-262): those lack `(?i)`, `\\A`, `\\z` and `(?P<name>…)`, and their
`\\s` and `.` know more kinds of blanks and line ends.
"""

from __future__ import annotations

import re2

from pistage.core import limits
from pistage.core.values.nodes import shortened


class PatternError(Exception):
    """The text is not a valid expression, or it is too large. `hint` says what to do."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class InputPattern:
    """An expression, which matches anywhere in a text unless it has `^` or `$`. PatternError if it is invalid."""

    __slots__ = ("_expression", "text")

    def __init__(self, text: str) -> None:
        size = len(text.encode())
        if size > limits.INPUT_PATTERN_BYTES_MAX:
            raise PatternError(f"has {size} bytes; at most {limits.INPUT_PATTERN_BYTES_MAX} are allowed", "shorten it")
        self.text = text
        options = re2.Options()
        options.never_capture = True
        options.log_errors = False
        options.max_mem = limits.INPUT_PATTERN_MEMORY_BYTES_MAX
        try:
            self._expression = re2.compile(text, options)
        except re2.error as error:
            raise _refused(error.args[0] if error.args else b"") from None
        finally:
            re2.purge()  # or re2 would cache the last 128 expressions with their memory

    def matches(self, text: str) -> bool:
        """Whether `text` contains a match."""
        return self._expression.search(text) is not None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, InputPattern) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"


def _refused(told: bytes | str) -> PatternError:
    reason = told.decode("utf-8", "replace") if isinstance(told, bytes) else told
    if "too large" in reason:
        return PatternError("is too large once its repetitions are expanded", "use smaller repetitions")
    hint = "the syntax is that of RE2: https://github.com/google/re2/wiki/Syntax"
    return PatternError(f"is not a valid regular expression: {shortened(reason, 200)}", hint)
