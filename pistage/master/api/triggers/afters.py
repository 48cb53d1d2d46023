"""API routes for `after` rules (downstream triggers), which start a pipeline when a run of another one finishes."""

from __future__ import annotations

from aiohttp import web

from pistage.api_types.triggers import FollowingDefinition
from pistage.core.commands import DeleteAfter
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.api.views.triggers import rule_view, show_rule
from pistage.master.state.queries import after_queries
from pistage.master.web import http
from pistage.master.web.permissions import Permission


class AfterHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/afters, which list, show and delete `after` rules."""

    @Route(
        "GET",
        "/api/v1/afters",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(FollowingDefinition)},
    )
    @summary("List pipelines that run after others, by name; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, after_queries.rules, rule_view)

    @Route("GET", "/api/v1/afters/{name}", Permission.VIEWER, By.READ, answers={200: FollowingDefinition})
    @summary("Show a pipeline's `after` rule, and the latest upstream runs that it followed.")
    async def show(self, request: web.Request) -> web.Response:
        return http.answer(await show_rule(self.replica, self.callers.project_of(request), request.match_info["name"]))

    @Route("DELETE", "/api/v1/afters/{name}", Permission.EDITOR, By.LEADER, answers={204: None})
    @summary("Delete a pipeline's `after` rule. Its runs remain.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.replica.propose(DeleteAfter(project=project, definition=name))
        return web.Response(status=204)
