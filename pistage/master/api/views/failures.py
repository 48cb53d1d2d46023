"""Describes failed tasks for `pistage why`.

For each task it finds the step that failed, the annotations and failed tests ("problems"), and the commands that
reproduce the failure locally. Each failed test is also compared with the "baseline", the pipeline's recent runs on the
default branch, to tell whether it is flaky, fails there too, or fails only here.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from sqlite3 import Row
from typing import Any, Final, NamedTuple, cast

from pistage.api_types.artifacts import TestReport
from pistage.api_types.explanations import DefaultBranchResult, ExplainedProblem, ExplainedTask, TaskFailure
from pistage.core import codec
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.definition.planner.graph import all_upstream_of
from pistage.core.definition.readers.captions import supplied_parameters
from pistage.core.failed_steps import first_failed_step_of
from pistage.core.model import State
from pistage.core.plans.calls import calls_around
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.shared_parameters import plan_for_display
from pistage.core.reports.comparison import counterparts, is_conclusive
from pistage.core.reports.summary import shortened
from pistage.master.api.views.statistics import flaky_runs
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries, statistics_queries, task_queries
from pistage.master.state.queries.artifact_queries import test_reports
from pistage.master.state.queries.call_queries import callers_in
from pistage.master.state.queries.problem_queries import run_problems
from pistage.value import Frozen

_FAILURES_MAX: Final = 5
_PROBLEMS_MAX: Final = 10  # of a task's failed tests, and again of its annotations
_TEXT_CHARS_MAX: Final = 1_000
_COMMAND_CHARS_MAX: Final = 4_000
_FLAKY_RUNS: Final = 20  # runs of the default branch that are searched for flaky tests
_COMPARED_RUNS: Final = 3  # finished runs of the default branch that are searched for a report of the same task

_Summaries = Mapping[str, Mapping[str, Any]]  # the latest test summary of each task


async def add_failures(snapshot: Snapshot, head: Row, tasks: Sequence[ExplainedTask]) -> None:
    """Set `failure` in the first few of a run's `tasks` that failed in an attempt. `head` is the run's row."""
    failed = [task for task in tasks if task["state"] == State.FAILED and task["attempts"]][:_FAILURES_MAX]
    if not failed:
        return
    plan = await run_queries.plan_of(snapshot, head["id"])
    attempts = await task_queries.attempts_by_position(snapshot, head["id"])
    steps = await task_queries.steps_by_attempt(snapshot, head["id"])
    summaries = _latest_summaries(await test_reports(snapshot, head["id"]))
    has_failed_tests = any(summaries.get(task["name"], {}).get("failures") for task in failed)
    baseline = await _load_baseline(snapshot, head) if has_failed_tests else None
    callers = await callers_in(snapshot, head["id"])
    matrices = {one.name for one in plan.tasks if one.matrix}
    for task in failed:
        [row] = await task_queries.tasks_to_show(snapshot, head["id"], task["name"])
        spec: Task = codec.from_json(Task, row["spec"])
        attempt = attempts[row["position"]][-1]
        step_rows = steps.get(attempt["id"], {})
        step = first_failed_step_of(spec, attempt, step_rows)
        problems, omitted = await _load_problems(snapshot, head["id"], task["name"], summaries, baseline)
        selection = _selection_for(task["name"], row["leg_of"], spec, callers, matrices)
        # A local run would not repeat a failure that came before the first step, such as that of the checkout.
        has_run = bool(step) or any(one["started_at"] is not None for one in step_rows.values())
        is_reproducible = has_run and not _deploys(plan, selection.planned_task)
        task["failure"] = TaskFailure(
            attempt=attempt["number"],
            step=step.id if step else None,
            step_name=step.name if step else None,
            problems=problems,
            omitted=omitted,
            reproduce=_reproduction_commands(plan, selection.only, head) if is_reproducible else [],
        )


class _ComparedRun(Frozen):
    """A finished run of the default branch."""

    title: str
    summaries: _Summaries
    succeeded: frozenset[str]  # task names


class _BranchReport(NamedTuple):
    """What one run of the default branch reports about the tests of a failed task."""

    run_title: str | None  # None if no run has such a report
    summaries: _Summaries
    is_conclusive: bool  # a test that the summaries do not list as failed has not failed


class _Selection(NamedTuple):
    """What to run in order to repeat a failed task. For the job `test:linux`, this is (`test:linux`, `test`)."""

    only: str  # the value for `pistage run --only`
    planned_task: str  # the task of the plan to which `only` belongs


class _Baseline(Frozen):
    """The recent test results of a pipeline on its default branch."""

    branch: str
    pipeline: str
    runs: Sequence[Row]  # searched for flaky tests, newest first
    reports: Sequence[Row]  # of `runs`
    compared: Sequence[_ComparedRun]  # newest first

    def results_of(self, task: str, summary: Mapping[str, Any]) -> Iterator[DefaultBranchResult]:
        """Compare each test that failed in `task`, whose report is `summary`, with the same task on the branch."""
        report = self._newest_report(task, summary)
        failing = {failure["name"] for one in report.summaries.values() for failure in one["failures"]}
        compared_tasks = {task, *report.summaries}
        flaky = flaky_runs(self.runs, [row for row in self.reports if row["task"] in compared_tasks])
        titles_by_id = {run["id"]: f"{self.pipeline}#{run['number']}" for run in self.runs}
        for test in (failure["name"] for failure in summary["failures"]):
            if test in flaky:
                newest_flaky_run = flaky[test][-1]
                yield {"branch": self.branch, "state": "flaky", "run": titles_by_id[newest_flaky_run]}
            elif test in failing:
                yield {"branch": self.branch, "state": "failing", "run": report.run_title}
            elif report.is_conclusive:
                yield {"branch": self.branch, "state": "not_failing", "run": report.run_title}
            else:
                yield {"branch": self.branch, "state": "unknown", "run": report.run_title}

    def _newest_report(self, task: str, summary: Mapping[str, Any]) -> _BranchReport:
        """Find the newest compared run that has summaries of the same tests as `summary`."""
        for run in self.compared:
            summaries = counterparts(run.summaries, task, summary)
            if summaries:
                return _BranchReport(run.title, summaries, is_conclusive(summaries, run.succeeded))
        return _BranchReport(run_title=None, summaries={}, is_conclusive=False)


async def _load_baseline(snapshot: Snapshot, failed_run: Row) -> _Baseline | None:
    project = failed_run["project"]
    name = failed_run["name"]
    if (branch := await statistics_queries.default_branch(snapshot, project, name)) is None:
        return None
    runs = await statistics_queries.last_runs(snapshot, project, name, branch, _FLAKY_RUNS)
    reports = await statistics_queries.reports_of(snapshot, [run["id"] for run in runs])
    others = [run for run in runs if run["id"] != failed_run["id"] and run["state"] in {State.SUCCEEDED, State.FAILED}]
    compared = [await _load_compared_run(snapshot, run, name) for run in others[:_COMPARED_RUNS]]
    return _Baseline(branch=branch, pipeline=name, runs=runs, reports=reports, compared=compared)


async def _load_compared_run(snapshot: Snapshot, run: Row, pipeline: str) -> _ComparedRun:
    tasks = await task_queries.tasks_to_explain(snapshot, run["id"])
    return _ComparedRun(
        title=f"{pipeline}#{run['number']}",
        summaries=_latest_summaries(await test_reports(snapshot, run["id"])),
        succeeded=frozenset(task["name"] for task in tasks if task["state"] == State.SUCCEEDED),
    )


def _latest_summaries(reports: Sequence[TestReport]) -> _Summaries:
    """Return each task's latest summary that has test results."""
    return {report["task"]: report["summary"] for report in reports if "tests" in report["summary"]}


async def _load_problems(
    snapshot: Snapshot, run_id: str, task: str, summaries: _Summaries, baseline: _Baseline | None
) -> tuple[list[ExplainedProblem], int]:
    """Return the first annotations and failed tests of a task, and the number of the others."""
    page = await run_problems(snapshot, run_id, task)
    items = cast("list[ExplainedProblem]", page["items"])
    shown_annotations = [problem for problem in items if problem["test"] is None][:_PROBLEMS_MAX]
    summary = summaries.get(task, {})
    failed_tests = [problem for problem in items if problem["test"] is not None][:_PROBLEMS_MAX]
    # Each failed test among the problems is paired with the summary's failure at the same position.
    for problem, failure in zip(failed_tests, summary.get("failures", ()), strict=False):
        problem["text"] = shortened(failure["text"], _TEXT_CHARS_MAX)
    if failed_tests and baseline is not None:
        for problem, result in zip(failed_tests, baseline.results_of(task, summary), strict=False):
            problem["default_branch"] = result
    shown = [*shown_annotations, *failed_tests]
    for problem in shown:
        problem["message"] = shortened(problem["message"], _TEXT_CHARS_MAX)
    total = len(items) + page["omitted"]
    return shown, total - len(shown)


def _selection_for(
    name: str, matrix_task: str | None, spec: Task, callers: Mapping[str, str], matrices: set[str]
) -> _Selection:
    """Choose what `pistage run --only` must select in order to repeat the failed task `name`.

    `matrix_task` is set if the task is a matrix job. `matrices` names the plan's tasks that have a matrix. `callers`
    maps each task of a called pipeline to the task that calls it.
    """
    planned_task = matrix_task or name
    # A task that splits its tests over several jobs is selected as a whole. A local run lacks the cluster's timings,
    # so a single job would get other test files than those that failed.
    only = planned_task if spec.split else name
    # A call with a matrix has one item per combination. The tasks inside an item are created during the run, so they
    # cannot be selected. Select the whole item instead, and the outermost one if items are nested.
    for enclosing in calls_around(planned_task, callers):
        is_item = callers.get(enclosing) in matrices
        if is_item:
            planned_task = callers[enclosing]
            only = enclosing
    return _Selection(only, planned_task)


def _deploys(plan: Plan, name: str) -> bool:
    """Return whether a task or one that it needs deploys, which a suggested command must not do."""
    needs = {task.name: task.needs for task in plan.tasks}
    included = {name, *all_upstream_of([name] if name in needs else [], needs)}
    return any(task.deploys for task in plan.tasks if task.name in included)


def _reproduction_commands(plan: Plan, only: str, failed_run: Row) -> list[str]:
    """Return the shell commands that run the task `only` in a clone of the run's repository, or [] if there are none.

    A run of a working tree (`git.directory` or `git.remote`) needs no commands to check out its commit.
    """
    git = plan.git
    if git is None or not git.file:
        return []
    if any(pin.commit for pin in plan.pins):  # the run calls a file of another repository
        return []
    words = ["pistage", "run", f"{git.directory}/{git.file}" if git.directory else git.file, "--like", failed_run["id"]]
    if failed_run["project"] != DEFAULT_PROJECT:
        words += ["--project", failed_run["project"]]
    if git.directory:
        words.append("--server=")  # an empty value overrides a configured server
    words += ["--only", only]
    for name, value in supplied_parameters(plan_for_display(plan).tasks).items():
        if isinstance(value, str):
            words += ["--with", f"{name}={value}"]
    if failed_run["is_untrusted"]:
        words.append("--untrusted")
    command = shlex.join(words)
    if len(command) > _COMMAND_CHARS_MAX or not command.isprintable():  # a terminal would show another command
        return []
    checkout = [f"git fetch origin {git.commit}", f"git switch --detach {git.commit}"]
    return [command] if git.directory or git.remote else [*checkout, command]
