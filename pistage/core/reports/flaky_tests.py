"""Flaky test detection: finds tests that failed in one attempt of a task and passed in a later one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def passed_on_repeat(earlier: Sequence[Mapping[str, Any]], later: Mapping[str, Any]) -> list[str]:
    """Return the names of flaky tests: those that failed in an earlier attempt of a task and passed later.

    `later` is the test summary of the later attempt. It is compared with the last summary in `earlier` that has any
    tests.

    Summaries name only failed tests, so a pass must be inferred. A test that is missing from `later` counts as passed
    only if the same number of tests ran, no more tests were skipped, and all reports were read.
    """
    before = next((one for one in reversed(earlier) if any(one.get("tests", {}).get(key) for key in _ENDS)), None)
    if before is None or not later.get("tests") or later["tests"].get("is_incomplete"):
        return []
    was = before["tests"]
    now = later["tests"]
    is_same = sum(was[key] for key in _ENDS) == sum(now[key] for key in _ENDS) and now["skipped"] <= was["skipped"]
    failing = [one["name"] for one in later["failures"]]
    if not is_same or len(failing) < now["failed"]:
        return []
    return [name for name in dict.fromkeys(one["name"] for one in before["failures"]) if name not in failing]


_ENDS = ("passed", "failed", "skipped")
