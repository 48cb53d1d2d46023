"""API response types for the problems of a run: failed tasks, failed tests, annotations and contradictions."""

from typing import NotRequired, TypedDict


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
    code: NotRequired[str]  # set if a report contradicts a success: failed_tests, files_without_results, cached_reports
    same_as: NotRequired[int]  # set for a test that also failed in an earlier task: the index of that item


class FailedTask(TypedDict, total=False):
    """A task or matrix job that failed or was lost."""

    task: str
    attempt: int | None
    step: str | None  # the id of the failed step; null if the task failed outside its steps
    step_name: str | None
    reason: str
    may_fail: bool
    has_errors: bool  # a failed test or an error annotation explains the failure


class RunProblems(TypedDict, total=False):
    """The problems in the latest attempt of each task of a run: errors first, then warnings, then notices."""

    items: list[Problem]
    omitted: int  # the number of further problems, which exceeded a limit
    failed_tests: int  # a test with the same name and file in several tasks counts once
    tasks: list[FailedTask]  # the first failed tasks
    failed_tasks: int
