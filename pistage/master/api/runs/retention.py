"""API routes for the retention of logs and runs: retention settings, pinning runs, and deleting a run."""

from __future__ import annotations

import asyncio
from typing import cast

from aiohttp import web

from pistage.api_types.requests.runs import RetentionBody
from pistage.api_types.runs import Retention, Run
from pistage.core import limits
from pistage.core.commands import DeleteRetention, PinRun, PutRetention, RemoveRuns
from pistage.core.retention import ALL_PIPELINES, Drop, RetainedTotals
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.agents.cleanup import Cleanup
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.pagination import page
from pistage.master.api.run_warnings import unknown_pipelines
from pistage.master.api.views import runs
from pistage.master.logs.retention import OutputRetention
from pistage.master.state.queries import retention_queries, run_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission

_EXPECTED = '{"age_s": seconds or null, "bytes_max": bytes or null, "runs_max": number of runs or null}'


class RetentionHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/retention, and the routes that pin, unpin and delete runs."""

    retention: OutputRetention  # deletes old logs in the background
    cleanup: Cleanup  # removes old runs from the state, according to the `history_*` limits
    why_waiting: runs.WhyWaiting

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a policy until the change is stored

    @Route("GET", "/api/v1/retention", Permission.VIEWER, By.READ, answers={200: PageOf(Retention)})
    @summary("""List the retention settings of all pipelines ("*") and of single ones, with how many bytes of logs
    they have.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            settings = await retention_queries.retention_settings(snapshot)
            # `bounds` has an entry for each (project, pipeline name) with settings. The list always starts with "*".
            with_policy = {name for its_project, name in settings.bounds if its_project == project} - {ALL_PIPELINES}
            pipelines = [(project, name) for name in (ALL_PIPELINES, *sorted(with_policy))]
            items = [
                _view(settings, pipeline, await retention_queries.usage(snapshot, pipeline)) for pipeline in pipelines
            ]
            return await page(snapshot, items)

    @Route(
        "PUT",
        "/api/v1/retention/{name}",
        Permission.ADMIN,
        By.LEADER,
        body=RetentionBody,
        needs_body=False,
        answers={200: Retention},
    )
    @summary("""Set how long the logs of {name}, or of all other pipelines ("*"), are stored: {"age_s", "bytes_max",
    "runs_max"}. An omitted key keeps its value, and null means no limit.
    {"history_age_s", "history_runs_max"} limit the runs themselves, which are otherwise stored forever.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = _name_in(request)
        sent = await bodies.read(request, RetentionBody, expected=_EXPECTED)
        async with self._change_lock:
            async with self.replica.reader.snapshot() as snapshot:
                settings = await retention_queries.retention_settings(snapshot)
            bounds = sent.bounds(settings.of((project, name)))
            command = PutRetention(project=project, name=name, retention=bounds, create_key=create_key_of(request))
            await self.replica.propose(command)
        self.retention.wake()
        self.cleanup.wake()
        async with self.replica.reader.snapshot() as snapshot:
            kept = await retention_queries.usage(snapshot, (project, name))
            shown = _view(await retention_queries.retention_settings(snapshot), (project, name), kept)
        warnings = await unknown_pipelines(self.replica, {name} - {ALL_PIPELINES}, project, path="name")
        if warnings:
            return http.answer(shown | {"warnings": warnings})
        return http.answer(shown)

    @Route("DELETE", "/api/v1/retention/{name}", Permission.ADMIN, By.LEADER, answers={204: None})
    @summary('Reset the retention of a pipeline to that of "*", or of "*" to 90 days.')
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.replica.propose(DeleteRetention(project=project, name=name))
        self.retention.wake()
        return web.Response(status=204)

    @Route("DELETE", "/api/v1/runs/{id}", Permission.ADMIN, By.LEADER, answers={204: None})
    @summary("""Remove a finished run with its logs; 409 if it is running, is pinned, or a retry reuses some of its
    tasks.""")
    async def remove_run(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            title_of = await run_queries.run_titles(snapshot, [run_id])  # turns the id into a title such as `ci#42`
        owner = self.callers.owner_of(request)
        removal = Drop(run_id=run_id, reason=f"it was removed by {owner}")
        outcome = await self.replica.propose(RemoveRuns(removals=(removal,), owner=owner))
        refused = cast("dict[str, tuple[str, str]]", outcome.value["refused"])
        if refused:
            reason, hint = (displayed(text) for text in refused[run_id])
            raise PistageError(Code.CONFLICT, f"{title_of(run_id)} cannot be removed: {reason}", hint=hint)
        return web.Response(status=204)

    @Route("POST", "/api/v1/runs/{id}/pin", Permission.EDITOR, By.LEADER, answers={200: Run})
    @summary("Pin a run: retention does not delete its logs.")
    async def pin(self, request: web.Request) -> web.Response:
        return await self._set_pin(request, is_pinned=True)

    @Route("POST", "/api/v1/runs/{id}/unpin", Permission.EDITOR, By.LEADER, answers={200: Run})
    @summary("Unpin a run: retention applies to its logs again.")
    async def unpin(self, request: web.Request) -> web.Response:
        return await self._set_pin(request, is_pinned=False)

    async def _set_pin(self, request: web.Request, *, is_pinned: bool) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
        owner = self.callers.owner_of(request)
        await self.replica.propose(PinRun(run_id=run_id, is_pinned=is_pinned, owner=owner))
        if not is_pinned:
            self.retention.wake()
        return await run_response(self.replica, run_id, self.why_waiting)


def _name_in(request: web.Request) -> str:
    name = request.match_info["name"]
    if len(name) > limits.NAME_CHARS_MAX or not name.isprintable():
        raise PistageError(
            Code.INVALID,
            f"{name[:100]!r} is not a valid pipeline name",
            hint=f'give a name of at most {limits.NAME_CHARS_MAX} characters, or "*" for all pipelines',
        )
    return name


def _view(
    settings: retention_queries.RetentionSettings, pipeline: retention_queries.Pipeline, kept: RetainedTotals
) -> Retention:
    _project, name = pipeline
    bounds = settings.of(pipeline)
    return {
        "name": name,
        "age_s": None if bounds.age_ms is None else bounds.age_ms / 1000,
        "bytes_max": bounds.bytes_max,
        "runs_max": bounds.runs_max,
        "history_age_s": None if bounds.history_age_ms is None else bounds.history_age_ms / 1000,
        "history_runs_max": bounds.history_runs_max,
        "is_set": pipeline in settings.bounds,
        "runs": kept.runs,
        "output_bytes": kept.output_bytes,
    }
