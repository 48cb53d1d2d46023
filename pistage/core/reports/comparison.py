"""Compares the test summaries of two runs of a pipeline."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

_Summary = Mapping[str, Any]


def counterparts(summaries: Mapping[str, _Summary], task: str, summary: _Summary) -> dict[str, _Summary]:
    """Find the summaries of another run that cover the same tests as `summary`, which belongs to `task`.

    `summaries` and the result map task names to summaries. Normally, the counterpart is the task with the same name.
    A task with `split` divides its tests among several jobs, and a test may run in a different job each time. The
    counterparts of such a job are therefore all the jobs of that split in the other run.
    """
    if "split" in summary:
        title = summary["split"]["title"]
        return {name: one for name, one in summaries.items() if one.get("split", {}).get("title") == title}
    return {task: summaries[task]} if task in summaries else {}


def is_conclusive(same: Mapping[str, _Summary], succeeded: Container[str]) -> bool:
    """Return whether `same`, a result of `counterparts`, proves that none of those tests failed in the other run.

    `succeeded` has the tasks that succeeded in their run. Any other task may have stopped early, as `pytest -x` does.
    """
    for task, summary in same.items():
        if task not in succeeded:
            return False
        if summary["tests"]["failed"] or summary["tests"].get("is_incomplete"):
            return False
        job_count = summary.get("split", {}).get("jobs", 1)
        if job_count != len(same):  # the summary of some job is missing
            return False
    return bool(same)
