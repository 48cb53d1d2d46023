"""Tests of the summary of a task's test and coverage reports: its contents, its size limit and flaky test detection."""

import json
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.reports import CoverageReport, JUnitResults, passed_on_repeat, summary_of
from pistage.core.reports.junit import FAILURES_MAX


def summary(*ends: str, text: str = "", coverage: str = "") -> dict[str, Any]:
    """Return the summary of tests with these results. Each test is named after its position."""
    results, report = JUnitResults(), CoverageReport()
    bodies = {"failed": f"<failure message='{text}'>{text}</failure>", "skipped": "<skipped/>"}
    tests = "".join(f"<testcase name='t{n}{text}'>{bodies.get(end, '')}</testcase>" for n, end in enumerate(ends))
    reader = results.reader()
    reader.feed(f"<testsuite>{tests}</testsuite>".encode())
    reader.close()
    if coverage:
        lines = report.reader()
        lines.feed(coverage.encode())
        lines.close()
    said = summary_of(results, report)
    assert len(said.encode()) <= limits.REPORT_BYTES_MAX
    return dict(json.loads(said or "{}"))


def test_a_summary_has_the_counts_and_the_coverage() -> None:
    made = summary("passed", "failed", "skipped", text="x", coverage="SF:a\nDA:1,1\nDA:2,1\nDA:3,0\nend_of_record")
    assert made["tests"] == {"passed": 1, "failed": 1, "skipped": 1, "time_s": 0.0}
    assert made["failures"] == [{"name": "t1x", "message": "x", "text": "x"}]
    assert made["coverage"] == {"percent": 66.6, "covered": 2, "lines": 3}
    assert summary() == {}
    assert summary_of(JUnitResults(), CoverageReport(), ["a is not valid XML"]) == '{"notes": ["a is not valid XML"]}'


@pytest.mark.parametrize("text", ["a" * 10_000, "日" * 10_000, "\\" * 10_000, "\n" * 10_000 + "x"])
def test_summary_never_exceeds_the_size_limit(text: str) -> None:
    made = summary(*["failed"] * 500, text=text)
    assert made["tests"]["failed"] == 500
    assert 0 < len(made["failures"]) <= FAILURES_MAX


@pytest.mark.parametrize(
    ("first", "second", "repeated"),
    [
        (["passed", "failed"], ["passed", "passed"], ["t1"]),
        (["failed", "failed"], ["passed", "failed"], ["t0"]),
        (["failed", "passed"], ["failed", "passed"], []),
        (["failed", "passed"], ["skipped", "passed"], []),
        (["failed", "passed"], ["passed"], []),
        (["passed"], ["failed"], []),
    ],
)
def test_failed_test_is_flaky_only_if_it_reran_and_passed(
    first: list[str], second: list[str], repeated: list[str]
) -> None:
    assert passed_on_repeat([summary(*first)], summary(*second)) == repeated
    assert passed_on_repeat([summary(*first), {"notes": ["x"]}], summary(*second)) == repeated
    assert passed_on_repeat([], summary(*second)) == []


def test_summary_without_tests_can_be_marked_incomplete() -> None:
    nothing = json.loads(summary_of(JUnitResults(is_incomplete=True), CoverageReport()))
    assert nothing["tests"] == {"passed": 0, "failed": 0, "skipped": 0, "time_s": 0.0, "is_incomplete": True}
    assert passed_on_repeat([summary("failed"), nothing], summary("passed")) == ["t0"]
    partly = summary("passed")
    partly["tests"]["is_incomplete"] = True
    assert passed_on_repeat([summary("failed")], partly) == []
