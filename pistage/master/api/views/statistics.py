"""Computes pipeline statistics from database rows, and converts them to their API form.

A "hit" is a task that reused an earlier result instead of running. Hits shorten a run, so the durations of runs with
hits are reported separately. `usual_s` is a typical duration in seconds.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from sqlite3 import Row
from typing import NamedTuple, cast

from pistage.api_types.runs import TimedRun
from pistage.api_types.statistics import (
    Figures,
    FlakyTest,
    PipelineDetails,
    PipelineStatistics,
    ReuseCounts,
    SlowStep,
    TaskInRun,
    TaskTrend,
)
from pistage.core import codec, statistics
from pistage.core.cron import Schedule
from pistage.core.model import State
from pistage.core.phases import PhaseInterval, totals_ms
from pistage.core.plans.plan import Task
from pistage.core.statistics import ReportOfRun, Timing
from pistage.master.api.views.triggers import next_times
from pistage.master.state.timestamps import rfc3339

_TASKS_SHOWN = 100
_STEPS_SHOWN = 10
_TESTS_SHOWN = 20
# A run that skipped its deployment counts as a success without a duration, since it is unusually short.
_PASSED = Timing(state=State.SUCCEEDED, took_ms=None)


class _StepKey(NamedTuple):
    """Identifies a step of a task across runs, in which its id may differ."""

    name: str
    occurrence: int  # how many earlier steps of the task have the same name


def pipeline_view(
    name: str, branch: str | None, runs: Sequence[Row], next_at: str | None, waiting_runs: int = 0
) -> PipelineStatistics:
    """Return a pipeline's statistics, computed from its recent runs (newest first).

    Runs that had a debug shell are listed but not counted, because their result does not reflect the code.
    """
    timings = []
    timings_with_hits = []
    for run in runs:
        if run["is_debugged"]:
            continue
        timing = _timing_of_run(run)
        if run["has_hits"]:  # it counts towards the success rate, but its duration is reported separately
            timings.append(Timing(state=timing.state, took_ms=None))
            timings_with_hits.append(timing)
        else:
            timings.append(timing)
    started = [run for run in runs if run["started_at"] is not None]
    waits = [max(0, run["started_at"] - run["created_at"] - run["idle_before_start_ms"]) for run in started]
    return {
        "name": name,
        "branch": branch,
        "runs": [
            {**timed_run(run), "is_debugged": bool(run["is_debugged"]), "has_hits": bool(run["has_hits"])}
            for run in runs
        ],
        **cast("PipelineStatistics", _figures(timings)),
        "usual_with_hits_s": statistics.typical_duration_s(timings_with_hits),
        "usual_wait_s": statistics.median_s(waits),
        "next_at": next_at,
        "waiting_runs": waiting_runs,
    }


def activity_view(pipeline: Row) -> PipelineStatistics:
    """Return the fields by which the console groups and sorts pipelines."""
    shown: PipelineStatistics = {"repository": pipeline["repository"], "is_absent": bool(pipeline["is_absent"])}
    if active_at := rfc3339(pipeline["active_at"]):
        shown["active_at"] = active_at
    return shown


def timed_run(run: Row) -> TimedRun:
    """Return a run's state and times, as needed for a duration chart."""
    return {
        "id": run["id"],
        "number": run["number"],
        "state": run["state"],
        "created_at": rfc3339(run["created_at"]),
        "started_at": rfc3339(run["started_at"]),
        "finished_at": rfc3339(run["finished_at"]),
        "idle_s": run["idle_ms"] / 1000,
        "awaits_person": bool(run["awaits_person"]),
        "is_undeployed": bool(run["is_undeployed"]),
    }


def next_by_pipeline(schedules: Sequence[Row], now: int) -> dict[str, str]:
    """Return the time of each pipeline's next scheduled run, by pipeline name."""
    found: dict[str, str] = {}
    for row in schedules:
        schedule = codec.from_json_or_none(Schedule, row["spec"])
        if not schedule:
            continue
        # Occurrences up to `decided_until` have been processed. Subtracting 1 ms includes one that is due right now.
        after = max(row["decided_until"], now - 1)
        for at in filter(None, next_times(schedule, after, count=1)):
            found[row["pipeline"]] = min(at, found.get(row["pipeline"], at))  # a pipeline may have several schedules
    return found


def task_trends(tasks: Sequence[Row], phases: Sequence[tuple[str, Sequence[PhaseInterval]]] = ()) -> PipelineDetails:
    """Compute the per-task part of a pipeline's statistics from the task rows of its recent runs.

    The result has the slowest tasks in descending order (`tasks`), the number of tasks omitted (`more_tasks`), and how
    often results were reused (`reuse`). `phases` has the task name and the phases of each recent execution.
    """
    by_name: dict[str, list[Row]] = defaultdict(list)
    for task in tasks:
        by_name[task["name"]].append(task)
    timings = {}
    for name, rows in by_name.items():
        timings[name] = [_timing(row) for row in rows if row["reuse_state"] != "hit"]

    def usual_s(name: str) -> float:
        """Return a task's typical duration in seconds.

        If the task never ran because it always reused an earlier result, return the median time saved by reuse.
        """
        if typical_s := statistics.typical_duration_s(timings[name]):
            return typical_s
        saved_ms = [row["saved_ms"] or 0 for row in by_name[name]]
        return statistics.median_s(saved_ms) or 0

    slowest = sorted(by_name, key=usual_s, reverse=True)
    shown: list[TaskTrend] = []
    for name in slowest[:_TASKS_SHOWN]:
        own_phases = [parts for task_name, parts in phases if task_name == name]
        shown.append(
            {
                "name": name,
                **_figures(timings[name]),
                "runs": [_task_in_run(row) for row in by_name[name]],
                "phases_s": _mean_phases_s(own_phases),
                "reuse": _reuse_counts(by_name[name]),
            }
        )
    return {"tasks": shown, "more_tasks": len(slowest) - len(shown), "reuse": _reuse_counts(tasks)}


def slowest_steps(tasks: Sequence[Row], steps: Sequence[Row]) -> list[SlowStep]:
    """Return the steps with the longest typical duration.

    Steps are matched across runs by task and name, because their ids may change.
    """
    step_keys_by_spec = {spec: _step_keys(spec) for spec in {task["spec"] for task in tasks}}
    task_of = {task["attempt_id"]: task for task in tasks}
    executions: dict[tuple[str, _StepKey], list[Row]] = defaultdict(list)  # by task name and step
    for step in steps:
        task = task_of[step["attempt_id"]]
        step_key = step_keys_by_spec[task["spec"]].get(step["id"])
        if step_key is not None:
            executions[task["name"], step_key].append(step)
    found: list[SlowStep] = []
    for (task_name, key), rows in executions.items():
        usual_s = statistics.typical_duration_s([_timing(row) for row in rows])
        if usual_s is None:
            continue
        measured = [row for row in rows if row["cpu_ms"] is not None]
        found.append(
            {
                "task": task_name,
                "name": key.name,
                "usual_s": usual_s,
                "cpu_s": statistics.median_s([row["cpu_ms"] for row in measured]),
                "memory_bytes": max((row["memory_bytes"] for row in measured), default=None),
            }
        )
    return sorted(found, key=lambda step: -step["usual_s"])[:_STEPS_SHOWN]


def flaky_tests(runs: Sequence[Row], reports: Sequence[Row]) -> list[FlakyTest]:
    """Return a pipeline's flakiest tests, ranked by the number of `runs` in which each test was flaky.

    Each entry also names the latest run in which the test was flaky.
    """
    found = flaky_runs(runs, reports)
    number_of = {run["id"]: run["number"] for run in runs}

    def flakiness(test: tuple[str, list[str]]) -> tuple[int, str]:
        """Rank by the number of flaky runs, and break ties by the id of the latest one."""
        _name, run_ids = test
        return len(run_ids), run_ids[-1]

    worst = sorted(found.items(), key=flakiness, reverse=True)[:_TESTS_SHOWN]
    return [
        {"name": name, "runs": len(run_ids), "last_run": {"id": run_ids[-1], "number": number_of[run_ids[-1]]}}
        for name, run_ids in worst
    ]


def flaky_runs(runs: Sequence[Row], reports: Sequence[Row]) -> dict[str, list[str]]:
    """Map each flaky test to the ids of the `runs` in which it passed after a failure, oldest first.

    `runs` starts with the newest run. `reports` has the summary of the test report of each attempt.
    """
    # Runs with the same subject tested the same code. The subject is the run's commit. Without a commit, it is the id
    # of the original run, which its retries inherit.
    subject_of: dict[str, str] = {}
    for run in reversed(runs):
        if run["git_commit"]:
            subject_of[run["id"]] = run["git_commit"]
        elif run["retry_of"]:
            subject_of[run["id"]] = subject_of.get(run["retry_of"], run["retry_of"])
        else:
            subject_of[run["id"]] = run["id"]
    return statistics.flaky_tests(
        ReportOfRun(run_id=run_id, subject=subject_of[run_id], task=task, summary=json.loads(summary))
        for run_id, task, _attempt, summary in sorted(reports, key=lambda row: (row["run_id"], row["attempt"]))
    )


def _figures(timings: Sequence[Timing]) -> Figures:
    return {
        "success_rate": statistics.success_rate(timings),
        "usual_s": statistics.typical_duration_s(timings),
        "change": statistics.change(timings),
    }


def _mean_phases_s(executions: Sequence[Sequence[PhaseInterval]]) -> dict[str, float]:
    """Return the mean duration of each phase. Medians would not add up to the task's."""
    totals = totals_ms(part for parts in executions for part in parts)
    return {phase: round(ms / len(executions)) / 1000 for phase, ms in totals.items()}


def _task_in_run(task: Row) -> TaskInRun:
    took_ms = _timing(task).took_ms
    is_hit = task["reuse_state"] == "hit"
    took_s = took_ms / 1000 if took_ms else took_ms  # None, for an unknown duration, stays None
    return {"id": task["run_id"], "state": task["state"], "took_s": took_s, "is_hit": is_hit}


def _reuse_counts(tasks: Sequence[Row]) -> ReuseCounts | None:
    states = [task["reuse_state"] for task in tasks]
    hits = states.count("hit")
    misses = states.count("miss")
    saved_s = sum(max(0, task["saved_ms"] or 0) for task in tasks) / 1000
    return {"hits": hits, "misses": misses, "saved_s": saved_s} if hits or misses else None


def _timing_of_run(run: Row) -> Timing:
    if run["is_undeployed"]:
        return _PASSED
    if run["has_hits"] and run["started_at"] is None:  # it reused results and started no task, so it took no time
        return Timing(state=run["state"], took_ms=0)
    return _timing(run, run["idle_ms"])


def _timing(row: Row, idle_ms: int = 0) -> Timing:
    """Extract the state and duration from a database row, such as a task's, for statistics.

    The duration is omitted if a failed step was paused for debugging (`was_held`).
    """
    finished_at = None if row["was_held"] else row["finished_at"]
    return Timing.between(row["state"], row["started_at"], finished_at, idle_ms)


def _step_keys(spec: str) -> dict[str, _StepKey]:
    """Map each step id of a task to a key that identifies the same step in other runs.

    `spec` is the task's plan as JSON.
    """
    task: Task | None = codec.from_json_or_none(Task, spec)
    keys = {}
    counts = defaultdict[str, int](int)
    for step in task.steps() if task is not None else ():
        keys[step.id] = _StepKey(step.name, occurrence=counts[step.name])
        counts[step.name] += 1
    return keys
