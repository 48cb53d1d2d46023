"""Compares the test summaries of two runs of a pipeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def counterparts(
    summaries: Mapping[str, Mapping[str, Any]], task: str, summary: Mapping[str, Any]
) -> list[Mapping[str, Any]]:
    """Return those of another run's `summaries`, by task, that cover the same tests as the `summary` of `task`.

    A test of a split task may have run in any of its jobs.
    """
    if "split" in summary:
        return [one for one in summaries.values() if one.get("split", {}).get("title") == summary["split"]["title"]]
    return [summaries[task]] if task in summaries else []


def names_every_failure(summaries: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the summaries of one task, or of all its split jobs, name every test that failed."""
    return bool(summaries) and all(
        not one["tests"].get("is_incomplete")
        and len(one["failures"]) == one["tests"]["failed"]
        and one.get("split", {}).get("jobs", 1) == len(summaries)
        for one in summaries
    )
