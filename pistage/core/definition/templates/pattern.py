r"""Regular expressions of inputs and templates. They come from untrusted files, so RE2 and size limits prevent ReDoS.

No other module imports re2. RE2 matches in linear time and has no backreferences or lookaround. Otherwise it differs
little from the regular expressions of JSON Schema (ECMA-262), which lack `(?i)`, `\\A`, `\\z` and `(?P<name>…)`, and
where `\\s` and `.` recognize more kinds of whitespace and line endings.
"""

from __future__ import annotations

import re2

from pistage.core import limits
from pistage.core.values.nodes import shortened


class PatternError(Exception):
    """A regular expression is invalid or too large. `hint` explains how to fix it."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class InputPattern:
    """A compiled RE2 expression, which matches anywhere in a string unless it is anchored with `^` or `$`.

    The constructor raises PatternError if the expression is invalid.
    """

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
            re2.purge()  # otherwise re2 caches the last 128 expressions and their memory

    @property
    def instructions(self) -> int:
        """Return the size of the compiled program, in which repetitions are expanded."""
        return int(self._expression.programsize)

    def matches(self, text: str) -> bool:
        """Return whether `text` contains a match."""
        return self._expression.search(text) is not None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, InputPattern) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"


def _refused(message: bytes | str) -> PatternError:
    reason = message.decode("utf-8", "replace") if isinstance(message, bytes) else message
    if "too large" in reason:
        return PatternError("is too large once its repetitions are expanded", "use smaller repetitions")
    hint = "the syntax is that of RE2: https://github.com/google/re2/wiki/Syntax"
    return PatternError(f"is not a valid regular expression: {shortened(reason, 200)}", hint)
