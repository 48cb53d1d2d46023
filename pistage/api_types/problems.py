"""API response types for the problems of a run: annotations that steps printed, and failed tests."""

from __future__ import annotations

from typing import TypedDict


class Problem(TypedDict, total=False):
    """An `::error`, `::warning` or `::notice` line of a step, or a failed test. Its strings are the step's own text."""

    task: str
    step: str | None  # the id of the step that printed the annotation; null for a failed test
    severity: str  # error, warning or notice
    message: str  # may have several lines
    title: str
    file: str | None  # relative to the repository, unless the file is outside the workspace
    line: int | None
    test: str | None  # the name of a failed test
    url: str | None  # the file and line in the run's commit, at the Git provider


class RunProblems(TypedDict, total=False):
    """The problems in the latest attempt of each task of a run: errors first, then warnings, then notices."""

    items: list[Problem]
    omitted: int  # the number of further problems, which exceeded a limit
