"""Answers about how the last runs of pipelines went. A figure is None where there is too little to make it of."""

from __future__ import annotations

from typing import TypedDict

from pistage.api_types.runs import TimedRun


class Figures(TypedDict, total=False):
    """How a pipeline or a task fares."""

    name: str
    success_rate: float | None  # 0 to 1, of what succeeded, failed or was lost
    usual_s: float | None  # the median duration of successes; of failures if there are only these
    change: float | None  # by what share the newer half of the successes takes longer than the older half


class RunOfPipeline(TimedRun, total=False):
    """One of the last runs of a pipeline."""

    is_debugged: bool  # somebody had a shell in it, so its result counts for no figure
    has_hits: bool  # it reused a result, so its duration counts for `usual_with_hits_s` alone


class PipelineStatistics(Figures, total=False):
    """A pipeline by its last runs, the newest first."""

    branch: str | None  # whose runs these are; None for all runs of that name
    runs: list[RunOfPipeline]
    usual_with_hits_s: float | None  # as `usual_s`, of the runs that reused a result; one that ran no task took 0
    usual_wait_s: float | None  # the median time from the making of a run to its start, without waits for approvals
    waiting_runs: int  # how many of its runs wait for a person, on any branch
    next_at: str | None  # of its schedules


class ReuseCounts(TypedDict, total=False):
    """How often tasks with `reuse` took an earlier result, and how often they ran."""

    hits: int
    misses: int
    saved_s: float  # the sum of the durations of the attempts that were reused


class TaskInRun(TypedDict, total=False):
    """How a task ended in the run with this id, and how long all its attempts took."""

    id: str
    state: str
    took_s: float | None
    is_hit: bool  # it reused a result, and counts for `reuse` alone


class TaskTrend(Figures, total=False):
    """A task in the last runs, the newest first."""

    runs: list[TaskInRun]
    reuse: ReuseCounts | None  # None without `reuse`


class SlowStep(TypedDict, total=False):
    """A step with its median duration and processor time, and its highest peak of memory."""

    task: str
    name: str
    usual_s: float
    cpu_s: float | None
    memory_bytes: int | None


class NumberedRun(TypedDict, total=False):
    """A run of the pipeline."""

    id: str
    number: int


class FlakyTest(TypedDict, total=False):
    """A test that failed and then passed on the same code, in so many runs."""

    name: str
    runs: int
    last_run: NumberedRun


class PipelineDetails(PipelineStatistics, total=False):
    """The same with its tasks and its steps, the slowest first. `more_tasks` is how many tasks were left out."""

    tasks: list[TaskTrend]
    more_tasks: int
    reuse: ReuseCounts | None  # of all tasks, including those that were left out
    slowest_steps: list[SlowStep]
    flaky_tests: list[FlakyTest]
    applied_index: int
