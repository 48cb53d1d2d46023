"""The API route that lists the problems of a run."""

from __future__ import annotations

from aiohttp import web

from pistage.api_types.problems import RunProblems
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.state.queries.problem_queries import run_problems
from pistage.master.web import http
from pistage.master.web.permissions import Permission


class ProblemHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/problems."""

    @Route("GET", "/api/v1/runs/{id}/problems", Permission.VISITOR, By.READ, answers={200: RunProblems})
    @summary("""List the failed tests and the annotations in the latest attempt of each task, errors first, with their
    file and line. `omitted` counts those that exceeded a limit, and `tasks` lists the failed tasks.""")
    async def problems(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            return http.answer(await run_problems(snapshot, await self.callers.run_of(request, snapshot)))
