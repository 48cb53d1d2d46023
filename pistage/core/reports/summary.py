"""Builds the JSON summary of an attempt's test and coverage reports.

Its size is bounded because it is stored in the state of every master.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from pistage.core import limits
from pistage.core.plans.splits import Share
from pistage.core.reports.contradictions import Contradiction
from pistage.core.reports.coverage import CoverageReport
from pistage.core.reports.junit import FailedTest, JUnitResults
from pistage.core.values.text import truncate_end

_INCOMPLETE: Final = {"is_incomplete": True}
_NOTES_MAX: Final = 10
_NOTE_CHARS_MAX: Final = 300


def summary_of(
    tests: JUnitResults,
    coverage: CoverageReport,
    notes: Sequence[str] = (),
    share: Share | None = None,
    contradictions: Mapping[str, Contradiction] | None = None,
) -> str:
    """Return the JSON summary of the reports, or "" if it would be empty. `notes` describe unreadable reports."""
    summary: dict[str, Any] = {}
    if tests.count or tests.is_incomplete:
        summary["tests"] = {
            "passed": tests.passed,
            "failed": tests.failed,
            "skipped": tests.skipped,
            "time_s": round(tests.time_s, 3),
        } | (_INCOMPLETE if tests.is_incomplete else {})
        summary["slowest"] = [{"name": name, "time_s": time_s} for name, time_s in tests.slowest]
        summary["failures"] = list(map(_failure, tests.failures))
        summary["flaky"] = tests.flaky
    if lines := coverage.lines:
        # Rounded down, so that only complete coverage shows as 100 %.
        percent = coverage.covered * 1000 // lines / 10
        summary["coverage"] = {"percent": percent, "covered": coverage.covered, "lines": lines}
        summary["coverage"] |= _INCOMPLETE if coverage.is_incomplete else {}
    if notes:
        summary["notes"] = [truncate_end(note, _NOTE_CHARS_MAX) for note in notes[:_NOTES_MAX]]
    if contradictions:
        summary["contradictions"] = contradictions
    if summary and share is not None:
        summary["split"] = {"title": share.title, "jobs": share.jobs}
    return _fitted(summary) if summary else ""


def _failure(test: FailedTest) -> dict[str, Any]:
    place = {} if test.place is None else {"file": test.place.file, "line": test.place.line}
    return {"name": test.name, "message": test.message, "text": test.text} | place


def _fitted(summary: dict[str, Any]) -> str:
    """Encode the summary within the size limit, first by shortening failure output and then by dropping failures."""
    chars_max = 4_000
    while True:
        text = json.dumps(summary, ensure_ascii=False)
        if len(text.encode("utf-8", "replace")) <= limits.REPORT_BYTES_MAX:
            return text
        failures = summary["failures"]
        if chars_max > 100:
            chars_max //= 2
            summary["failures"] = [one | {"text": shortened(one["text"], chars_max)} for one in failures]
        else:
            summary["failures"] = failures[: len(failures) // 2]
            summary["flaky"] = summary["flaky"][: len(summary["flaky"]) // 2]


def shortened(text: str, chars_max: int) -> str:
    """Shorten `text` by cutting out its middle, since tools put the cause of a failure at the start or the end."""
    half = chars_max // 2
    return text if len(text) <= chars_max else f"{text[:half]} … {text[-half:]}"
