"""API response types for statistics on the recent runs of pipelines.

A statistic is null if there is too little data to compute it.
"""

from typing import TypedDict

from pistage.api_types.runs import TimedRun


class Figures(TypedDict, total=False):
    """The success rate, typical duration and duration trend of a pipeline or task."""

    name: str
    success_rate: float | None  # 0 to 1, among results that are succeeded, failed or lost
    usual_s: float | None  # median duration of successes, or of failures if there are no successes
    # Relative slowdown of the newer half of the successful runs, compared with the older half; 0.1 means 10 % slower.
    change: float | None


class RunOfPipeline(TimedRun, total=False):
    """A recent run of a pipeline, as counted in its statistics."""

    is_debugged: bool  # a debug shell was opened in the run, so its result is excluded from statistics
    has_hits: bool  # a task reused an earlier result, so the run's duration counts only toward `usual_with_hits_s`


class PipelineStatistics(Figures, total=False):
    """The statistics of a pipeline, with the recent runs that they are based on, newest first."""

    branch: str | None  # the branch of these runs; None for all runs of the pipeline
    runs: list[RunOfPipeline]
    # Like `usual_s`, for runs that reused a result; a run that executed no task counts as 0.
    usual_with_hits_s: float | None
    usual_wait_s: float | None  # median time from a run's creation to its start, excluding waits for approval
    waiting_runs: int  # runs on any branch that are waiting for a user
    next_at: str | None  # time of the next scheduled run
    repository: str | None  # the repository that has the pipeline's file
    active_at: str  # when the latest run on any branch was created; omitted if there is none
    is_absent: bool  # its file is not on the default branch of its repository, or the repository was removed


class ReuseCounts(TypedDict, total=False):
    """How often tasks with `reuse` reused an earlier result (hits) and how often they had to run (misses)."""

    hits: int
    misses: int
    saved_s: float  # the sum of the durations of the attempts that were reused


class TaskInRun(TypedDict, total=False):
    """A task's result in one run, and the total duration of its attempts. `id` is the run's id."""

    id: str
    state: str
    took_s: float | None
    is_hit: bool  # the task reused a result, so it counts only toward `reuse`


class TaskTrend(Figures, total=False):
    """The statistics of a task, with its results in recent runs, newest first."""

    runs: list[TaskInRun]
    phases_s: dict[str, float]  # the mean duration of each phase in the newest runs that executed the task
    reuse: ReuseCounts | None  # None if the task has no `reuse`


class SlowStep(TypedDict, total=False):
    """One of a pipeline's slowest steps, with its median duration, median CPU time and highest peak memory."""

    task: str
    name: str
    usual_s: float
    cpu_s: float | None
    memory_bytes: int | None


class NumberedRun(TypedDict, total=False):
    """The id and number of a run."""

    id: str
    number: int


class FlakyTest(TypedDict, total=False):
    """A test that failed and then passed on the same code. `runs` is the number of runs in which this happened."""

    name: str
    runs: int
    last_run: NumberedRun


class PipelineDetails(PipelineStatistics, total=False):
    """The statistics of a pipeline, with its tasks and steps, slowest first.

    `more_tasks` is the number of tasks that were omitted.
    """

    tasks: list[TaskTrend]
    more_tasks: int
    reuse: ReuseCounts | None  # totals for all tasks, including omitted ones
    slowest_steps: list[SlowStep]
    flaky_tests: list[FlakyTest]
    applied_index: int
