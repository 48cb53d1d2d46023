"""API routes for pipeline statistics: success rates, durations and flaky tests of recent runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import NamedTuple

from aiohttp import web

from pistage import wire
from pistage.api_types.statistics import PipelineDetails, PipelineStatistics
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import limit_in
from pistage.master.api.views import statistics as views
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import statistics_queries as queries
from pistage.master.state.queries.phase_queries import RunTimes, load_times
from pistage.master.state.queries.run_list_queries import waiting_by_pipeline
from pistage.master.state.queries.run_queries import name_last_run
from pistage.master.web import http
from pistage.master.web.permissions import Permission

_RUNS_DEFAULT = 30  # how many recent runs the statistics cover by default
_RUNS_MAX = 100


class _ListedPipeline(NamedTuple):
    """A pipeline's row, and its recent runs on `branch`, or on any branch if that is None."""

    row: Row
    branch: str | None
    runs: list[Row]


class _ExecutedTasks(NamedTuple):
    """The tasks that were executed in some runs: their definitions, their steps, and the times of their runs."""

    specs: list[Row]
    steps: list[Row]
    times_by_run: dict[str, RunTimes]


class StatisticsHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/statistics, which summarize the recent runs of pipelines."""

    @Route(
        "GET",
        "/api/v1/statistics",
        Permission.VISITOR,
        By.READ,
        query="name name_part waiting by_activity existing last limit cursor",
        answers={200: PageOf(PipelineStatistics)},
    )
    @summary("""List pipelines by name, with their ?last= runs (default 30; for a repository, those of its default
    branch), success rate, median duration and wait, and next scheduled run; &name_part= &limit= &cursor=.
    &waiting=true lists only those with a run that is waiting for an approval or has a paused step. &name=,
    which can be repeated, lists only the named ones. &by_activity=true sorts by the latest run on any branch.
    &existing=true omits those that are not on their repository's default branch, and adds those without runs.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        after = request.query.get("cursor", "")
        limit = limit_in(request)
        run_count = _run_count_in(request)
        part = request.query.get("name_part", "")
        only_existing = http.is_set(request, "existing")
        async with self.replica.reader.snapshot() as snapshot:
            waiting = await waiting_by_pipeline(snapshot, project)
            among = _selected_names(request, waiting)
            rows = await queries.pipelines(
                snapshot,
                project,
                after,
                limit + 1,  # the extra row shows whether there is a next page
                name_part=part,
                among=among,
                is_by_activity=http.is_set(request, "by_activity"),
                only_existing=only_existing,
                with_unrun=only_existing and not self.callers.is_visitor(request),
            )
            by_name = {row["name"]: row for row in rows[:limit]}
            schedules = await self._schedules(request, snapshot, [*by_name])
            listed = await _load_recent_runs(snapshot, project, by_name, run_count)
            applied_index = await snapshot.applied_index()

        def items() -> Sequence[PipelineStatistics]:
            next_by_name = views.next_by_pipeline(schedules, wire.now_ms())
            return [
                views.pipeline_view(name, pipeline.branch, pipeline.runs, next_by_name.get(name), waiting.get(name, 0))
                | views.activity_view(pipeline.row)
                for name, pipeline in listed.items()
            ]

        cursor = rows[limit - 1]["cursor"] if len(rows) > limit else None
        return http.answer({"items": await asyncio.to_thread(items), "next": cursor, "applied_index": applied_index})

    @Route(
        "GET",
        "/api/v1/statistics/{name}",
        Permission.VISITOR,
        By.READ,
        query="branch last",
        answers={200: PipelineDetails},
    )
    @summary("""Show the statistics of one pipeline, or of its runs on a ?branch=, with the trend of each task, the
    slowest steps, the flaky tests, and the hits, misses and saved time of `reuse`; &last=.""")
    async def show(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        requested_name = request.match_info["name"]  # may be short: `CI` for `shop/CI`
        async with self.replica.reader.snapshot() as snapshot:
            name = await name_last_run(snapshot, project, requested_name)
            branch = request.query.get("branch") or await queries.default_branch(snapshot, project, name)
            pipelines = await queries.pipelines(snapshot, project, after="", count=1, name_part="", among=[name])
            run_count = _run_count_in(request)
            runs = await queries.last_runs(snapshot, project, name, branch, run_count) if pipelines else []
            if not runs:
                where = "" if branch is None else f" on the branch {branch[:100]!r}"
                hint = "pistage stats lists the pipelines"
                raise PistageError(Code.NOT_FOUND, f"no pipeline {name[:100]!r} has runs{where}", hint=hint)
            (pipeline,) = pipelines
            run_ids = [run["id"] for run in runs if not run["is_debugged"]]
            schedules = await self._schedules(request, snapshot, [name])
            tasks = await queries.tasks_of(snapshot, run_ids)
            executed = await _load_executed_tasks(snapshot, run_ids)
            reports = await queries.reports_of(snapshot, run_ids)
            waiting = await waiting_by_pipeline(snapshot, project)
            applied_index = await snapshot.applied_index()

        def details() -> PipelineDetails:
            next_at = views.next_by_pipeline(schedules, wire.now_ms()).get(name)
            times = executed.times_by_run
            phases = [(task["name"], times[task["run_id"]].phases_of(task["name"])) for task in executed.specs]
            return {
                **views.pipeline_view(name, branch, runs, next_at, waiting.get(name, 0)),
                **views.activity_view(pipeline),
                **views.task_trends(tasks, phases),
                "slowest_steps": views.slowest_steps(executed.specs, executed.steps),
                "flaky_tests": views.flaky_tests(runs, reports),
                "applied_index": applied_index,
            }

        return http.answer(await asyncio.to_thread(details))

    async def _schedules(self, request: web.Request, snapshot: Snapshot, names: Sequence[str]) -> Sequence[Row]:
        """Return the schedules of the named pipelines. Visitors of a public project see only runs, so they get none."""
        if self.callers.is_visitor(request):
            return ()
        return await queries.schedules_of(snapshot, self.callers.project_of(request), names)


async def _load_recent_runs(
    snapshot: Snapshot, project: str, rows_by_name: Mapping[str, Row], count: int
) -> dict[str, _ListedPipeline]:
    """Load the last `count` runs of each pipeline. Omit a pipeline that has only had runs of some of its tasks."""
    listed = {}
    for name, row in rows_by_name.items():
        branch = await queries.default_branch(snapshot, project, name)
        runs = await queries.last_runs(snapshot, project, name, branch, count)  # without partial runs
        has_never_run = row["active_at"] is None
        if runs or has_never_run:
            listed[name] = _ListedPipeline(row, branch, runs)
    return listed


async def _load_executed_tasks(snapshot: Snapshot, run_ids: Sequence[str]) -> _ExecutedTasks:
    specs = await queries.specs_of(snapshot, run_ids)
    # The steps of old runs are stored compressed. `of_runs` returns a snapshot in which they can be queried.
    with_steps = await snapshot.of_runs({task["run_id"] for task in specs})
    steps = await queries.steps_of(with_steps, [task["attempt_id"] for task in specs])
    distinct_run_ids = dict.fromkeys(task["run_id"] for task in specs)
    times_by_run = {run_id: await load_times(snapshot, run_id) for run_id in distinct_run_ids}
    return _ExecutedTasks(specs, steps, times_by_run)


def _selected_names(request: web.Request, waiting: Mapping[str, int]) -> list[str] | None:
    """Return the pipelines that ?name= and ?waiting= select, or None if the request has neither filter.

    `waiting` has the pipelines with a run that waits for an approval or has a paused step.
    """
    named = request.query.getall("name", None)
    if not http.is_set(request, "waiting"):
        return named
    if not named:
        return list(waiting)
    return [name for name in named if name in waiting]


def _run_count_in(request: web.Request) -> int:
    return http.number_in(request, "last", _RUNS_DEFAULT, least=1, most=_RUNS_MAX)
