"""The result of one <testcase> element of a JUnit report, with the text of its failure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core.values.text import truncate_end
from pistage.value import Mutable, field

MESSAGE_CHARS_MAX: Final = 500
TEXT_CHARS_MAX: Final = 4_000


class BoundedText:
    """A bounded buffer that retains only the start and the end of a string that arrives in chunks."""

    def __init__(self) -> None:
        self._begin = ""
        self._end = ""
        self._is_cut = False

    def write(self, piece: str) -> None:
        half = TEXT_CHARS_MAX // 2
        if room := half - len(self._begin):
            self._begin += piece[:room]
            piece = piece[room:]
        self._is_cut = self._is_cut or len(self._end) + len(piece) > half
        self._end = (self._end + piece)[-half:]

    def read(self) -> str:
        return f"{self._begin}{' … ' if self._is_cut else ''}{self._end}".strip()


class ReportedTest(Mutable, kw_only=False):
    """The result of one test, as parsed from one XML element."""

    name: str
    identity: int = 0  # hash of the full test name, or 0 for a failure of a whole suite
    time: str = ""
    group: str = ""  # the attribute `classname`
    file: str = ""
    line: int | None = None
    stands_for: int = 1  # number of failures represented, for a suite that counts failures without naming them
    has_failed: bool = False
    is_said_to_fail: bool = False  # an attribute marks it as failed; a child element may give the reason
    is_error: bool = False  # failed with an error rather than an assertion
    is_torn_down: bool = False  # its teardown raised an error after it had failed
    is_skipped: bool = False
    is_expected_to_fail: bool = False
    is_repeated: bool = False  # it was tried more than once, so it is flaky if it passed
    message: str = ""
    text: BoundedText = field(default_factory=BoundedText)

    def fail(self, about: Mapping[str, str], *, is_error: bool) -> None:
        """Record a failure. `about` holds the attributes of the element that reports it."""
        self.has_failed = not self.is_expected_to_fail
        self.is_error = is_error
        self.message = truncate_end(about.get("message") or about.get("type") or "", MESSAGE_CHARS_MAX)
