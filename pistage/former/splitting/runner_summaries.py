"""Recognizes the summary that pytest, Jest or gotestsum prints when it has run all of its tests.

A runner may stop at a failure and leave other files half done. A JUnit report does not show that, and neither do
earlier runs, because a file's tests can be generated from anything. Output that is not recognized proves nothing.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.plaintext import PlainText
from pistage.value import Frozen, replace

_LINE_BYTES_MAX: Final = 1_000  # of a line that continues in the next chunk
_LINE: Final = re.compile(
    r"""^(?:
      (?P<stop>!+\ | =+\ xdist:\ | ERROR\ ending\ test\ run | Test\ Suites:\ .*\ of\ )
    | (?:=+\ )?(?P<pytest>(?:\d+\ (?:x?failed|x?passed|skipped|deselected)|no\ tests\ ran).*)\ in\ \d+\.\d+s
    | Test\ Suites:\ (?P<failed_suites>\d{1,9})\ failed,
    | Tests:\ +(?:\d+\ \w+,\ )*(?P<jest>\d{1,9})\ total$
    | DONE\ (?P<gotestsum>\d{1,9})\ tests?\b.*
    )""",
    re.MULTILINE | re.VERBOSE,
)
_PYTEST_COUNT: Final = re.compile(r"\b(\d{1,9}) (?:x?failed|x?passed|skipped)\b")


class RunnerSummary(Frozen):
    """What the output of a step shows about its test runner. It vouches only for reports with the same totals."""

    tests: int | None = None  # in the last summary; None if there is none, or if a runner has stopped early
    failed_suites: int | None = None  # Jest's report omits a file that could not be loaded
    passes: int = 0  # the number of summaries without a failure


class RunnerOutput:
    """Finds the summaries in the output of a step, which arrives in chunks."""

    def __init__(self) -> None:
        self._found = RunnerSummary()
        self._has_stopped = False
        self._begun: dict[int, bytes] = {}  # the incomplete last line of each stream

    @property
    def summary(self) -> RunnerSummary:
        return replace(self._found, tests=None) if self._has_stopped else self._found

    def feed(self, stream: int, data: bytes) -> None:
        """Read the next chunk of stdout or stderr."""
        lines, _, begun = (self._begun.get(stream, b"") + data).rpartition(b"\n")
        self._begun[stream] = begun[:_LINE_BYTES_MAX]
        for line in _LINE.finditer(PlainText().feed(lines.decode(errors="replace"), is_last=True)):
            if line["stop"]:  # pytest's banner, xdist's limit on crashes, gotestsum's --max-fails, or Jest's --bail
                self._has_stopped = True
            elif line["failed_suites"]:
                self._found = replace(self._found, failed_suites=int(line["failed_suites"]))
            else:
                counts = _PYTEST_COUNT.findall(line[0]) if line["pytest"] else [line["jest"] or line["gotestsum"]]
                passes = self._found.passes + (" fail" not in line[0])
                self._found = replace(self._found, tests=sum(map(int, counts)), passes=passes)
