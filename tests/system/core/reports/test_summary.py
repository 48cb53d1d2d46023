"""The summary of an attempt's reports is bounded, whatever they hold; tests that passed on a repeat are known by it."""

import json
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.reports import CoverageReport, JUnitResults, passed_on_repeat, summary_of
from pistage.core.reports.junit import FAILURES_MAX


def summary(*ends: str, text: str = "", coverage: str = "") -> dict[str, Any]:
    """The summary of tests that are named by their place, and ended like this."""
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
def test_a_summary_is_never_larger_than_a_master_keeps(text: str) -> None:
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
def test_a_test_passed_on_a_repeat_if_it_ran_again_and_did_not_fail(
    first: list[str], second: list[str], repeated: list[str]
) -> None:
    assert passed_on_repeat([summary(*first)], summary(*second)) == repeated
    assert passed_on_repeat([summary(*first), {"notes": ["x"]}], summary(*second)) == repeated
    assert passed_on_repeat([], summary(*second)) == []


def test_a_summary_says_that_it_is_incomplete_even_without_a_test() -> None:
    nothing = json.loads(summary_of(JUnitResults(is_incomplete=True), CoverageReport()))
    assert nothing["tests"] == {"passed": 0, "failed": 0, "skipped": 0, "time_s": 0.0, "is_incomplete": True}
    assert passed_on_repeat([summary("failed"), nothing], summary("passed")) == ["t0"]
    partly = summary("passed")
    partly["tests"]["is_incomplete"] = True
    assert passed_on_repeat([summary("failed")], partly) == []
