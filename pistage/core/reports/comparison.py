"""Compares the test summaries of two runs of a pipeline."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

_Summary = Mapping[str, Any]


def counterparts(summaries: Mapping[str, _Summary], task: str, summary: _Summary) -> dict[str, _Summary]:
    """Return those of another run's `summaries`, by task, that cover the same tests as the `summary` of `task`.

    A test of a split task may have run in any of its jobs.
    """
    if "split" in summary:
        title = summary["split"]["title"]
        return {name: one for name, one in summaries.items() if one.get("split", {}).get("title") == title}
    return {task: summaries[task]} if task in summaries else {}


def is_conclusive(same: Mapping[str, _Summary], succeeded: Container[str], summary: _Summary) -> bool:
    """Return whether the counterparts `same` of `summary` would name a test of `summary` that also fails in their run.

    `succeeded` has the tasks that succeeded in that run. Any other task may have stopped early, as `pytest -x` does, so
    it must have run at least as many tests. Split jobs cannot be compared in that way, because their files differ.
    """
    for task, one in same.items():
        tests = one["tests"]
        has_passed = task in succeeded and not tests["failed"]
        has_got_as_far = "split" not in summary and _executed(one) >= _executed(summary)
        is_listed = not tests.get("is_incomplete") and len(one["failures"]) == tests["failed"]
        if not (has_passed or has_got_as_far) or not is_listed or one.get("split", {}).get("jobs", 1) != len(same):
            return False
    return bool(same)


def _executed(summary: _Summary) -> int:
    return int(summary["tests"]["passed"] + summary["tests"]["failed"])
