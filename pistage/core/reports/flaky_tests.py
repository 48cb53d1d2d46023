"""Flaky test detection: finds tests that failed in one attempt of a task and passed in a later one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

_OUTCOMES = ("passed", "failed", "skipped")


def passed_on_repeat(earlier: Sequence[Mapping[str, Any]], later: Mapping[str, Any]) -> list[str]:
    """Return the names of flaky tests: those that failed in an earlier attempt of a task and passed later.

    `later` is the test summary of the later attempt. It is compared with the last summary in `earlier` that has any
    tests.

    Summaries name only failed tests, so a pass must be inferred. A test that is missing from `later` counts as passed
    only if the same number of tests ran, no more tests were skipped, and all reports were read.
    """
    before = next(filter(_has_tests, reversed(earlier)), None)
    if before is None or not later.get("tests") or later["tests"].get("is_incomplete"):
        return []
    was = before["tests"]
    now = later["tests"]
    ran_same_tests = _total(was) == _total(now) and now["skipped"] <= was["skipped"]
    failing = [one["name"] for one in later["failures"]]
    names_all_failures = len(failing) >= now["failed"]  # a summary lists only a limited number of them
    if not ran_same_tests or not names_all_failures:
        return []
    failed_before = dict.fromkeys(one["name"] for one in before["failures"])
    return [name for name in failed_before if name not in failing]


def _has_tests(summary: Mapping[str, Any]) -> bool:
    counts = summary.get("tests", {})
    return any(counts.get(outcome) for outcome in _OUTCOMES)


def _total(counts: Mapping[str, int]) -> int:
    return sum(counts[outcome] for outcome in _OUTCOMES)
