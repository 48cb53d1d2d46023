"""The API route that stops a preview environment.

A preview is the deployment of one pull request. It is normally removed ("retired") when the pull request is closed, by
a task that has the key `retires`. This route runs that task while the pull request is still open.
"""

from __future__ import annotations

from functools import partial

from aiohttp import web

from pistage.api_types.runs import Run
from pistage.core.commands import SubmitRun, versions
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.views.runs import WhyWaiting
from pistage.master.planning.planner import Planner
from pistage.master.repositories.closed_pull_requests import retirement_of
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries.repositories import deployment_queries, environment_queries
from pistage.master.web.permissions import Permission


class RetirementHandlers(ClientHandlers, kw_only=False):
    """The route that retires a preview while its pull request stays open."""

    planner: Planner
    watcher: Watcher
    why_waiting: WhyWaiting

    @Route(
        "POST", "/api/v1/environments/{name}/stop", Permission.RUNNER, By.LEADER, query="repository", answers={201: Run}
    )
    @summary("Run the task that would retire a preview if its pull request were closed. 409 if there is none.")
    async def stop(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        if self.replica.command_version < versions.PAUSES_SINCE:
            raise PistageError(Code.CONFLICT, "this needs version 0.6.0 on every master", hint="finish the upgrade")
        async with self.replica.reader.snapshot() as snapshot:
            row = await environment_queries.named(snapshot, project, name, request.query.get("repository", ""))
            last = await environment_queries.current(snapshot, project, name, row["scope"])
            repository_id = last["repository_id"] if last else ""
            previews = await deployment_queries.live_previews(snapshot, project, repository_id)
        pull_request = previews.get(name)
        if pull_request is None:
            hint = "remove other previews with a manual run whose task has `retires`"
            raise PistageError(Code.CONFLICT, f"{name!r} is not the deployed preview of a pull request", hint=hint)
        # Poll the repository, and plan the retiring task from its current commits.
        plan_retirement = partial(retirement_of, self.planner, project, name, pull_request)
        run = await self.watcher.read_now(repository_id, plan_retirement)
        if run is None:
            hint = "add a task with `retires` to a file with `on: pull_request_closed` on the default branch"
            raise PistageError(Code.CONFLICT, f"no task retires {name!r}", hint=hint)
        command = SubmitRun(
            run_id=run.run_id,
            project=project,
            owner=self.callers.owner_of(request),
            plan=run.plan,
            source=run.source,
            repository_id=repository_id,
            known_by=self.callers.known_by_of(request, self.replica.command_version),
        )
        await self.replica.propose(command)
        return await run_response(self.replica, run.run_id, self.why_waiting, status=201)
