"""API routes that show repositories: the state of their refs, and the outcome of their events.

A "head" is a ref (a branch, a tag or a pull request) with its latest commit. A paginated route reads one row more than
its `limit`. If that row exists, there is a next page, and the cursor describes the last row that is shown.
"""

from __future__ import annotations

import re
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.repository_states import RepositoryDelivery, RepositoryHead, RepositoryState
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import limit_in, page, paginated_response
from pistage.master.api.views.repositories import HEAD_KINDS, RepositoryView
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import head_queries
from pistage.master.web import csrf, http
from pistage.master.web.permissions import Permission

_LAST: Final = (1 << 63) - 1  # greater than any stored time or number
#: The update time and name of the last ref on the previous page, such as "1767225600000-refs/heads/main".
_HEAD_CURSOR: Final = re.compile(r"(?P<at>[0-9]{1,18})-(?P<ref>refs/.+)", re.DOTALL)


class RepositoryStateHandlers(ClientHandlers, kw_only=False):
    """The read-only routes under /api/v1/repositories."""

    @Route(
        "GET",
        "/api/v1/repositories",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(RepositoryState)},
    )
    @summary("List repositories by name, each with the `head` of its default branch; ?limit= &cursor=.")
    async def every(self, request: web.Request) -> web.Response:
        async def view(snapshot: Snapshot, row: Row) -> RepositoryState:
            return await self._view(request, snapshot, row).repository()

        return await paginated_response(self.replica, self.callers, request, head_queries.repositories, view)

    @Route(
        "GET", "/api/v1/repositories/{name}", Permission.VIEWER, By.READ, query="branch", answers={200: RepositoryState}
    )
    @summary("Show a repository with the `head` of its default branch, or of ?branch=.")
    async def show(self, request: web.Request) -> web.Response:
        branch = request.query.get("branch")
        async with self.replica.reader.snapshot() as snapshot:
            view = await self._load_view(request, snapshot)
            shown = await view.repository(branch)
        if branch and shown["head"] is None:
            raise PistageError(Code.NOT_FOUND, f"{shown['name']} has no branch {branch[:100]!r}")
        return http.answer(shown)

    @Route(
        "GET",
        "/api/v1/repositories/{name}/heads",
        Permission.VIEWER,
        By.READ,
        query="kind limit cursor",
        answers={200: PageOf(RepositoryHead)},
    )
    @summary("""List branches, or with ?kind= (branch, tag or pull_request) other refs, most recently updated first,
    each with the latest run of each pipeline file; &limit= &cursor=.""")
    async def heads(self, request: web.Request) -> web.Response:
        kind = request.query.get("kind", "branch")
        limit = limit_in(request)
        after = _head_cursor_in(request)
        if kind not in HEAD_KINDS:
            raise PistageError(Code.USAGE, f"kind: expected one of {', '.join(HEAD_KINDS)}, got {kind[:50]!r}")
        async with self.replica.reader.snapshot() as snapshot:
            view = await self._load_view(request, snapshot)
            rows = await head_queries.heads(snapshot, view.row["id"], HEAD_KINDS[kind], after, limit + 1)
            shown = rows[:limit]
            cursor = f"{shown[-1]['at']}-{shown[-1]['ref']}" if len(rows) > limit else None
            return await page(snapshot, await view.heads(shown), cursor)

    @Route(
        "GET",
        "/api/v1/repositories/{name}/deliveries",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(RepositoryDelivery)},
    )
    @summary("""List recent events, newest first, with their runs or the reason why they started none; ?limit=
    &cursor=.""")
    async def deliveries(self, request: web.Request) -> web.Response:
        limit = limit_in(request)
        before = http.number_in(request, "cursor", _LAST)
        async with self.replica.reader.snapshot() as snapshot:
            view = await self._load_view(request, snapshot)
            rows = await head_queries.deliveries(snapshot, view.row["id"], before, limit + 1)
            shown = rows[:limit]
            cursor = str(shown[-1]["number"]) if len(rows) > limit else None
            return await page(snapshot, await view.deliveries(shown), cursor)

    async def _load_view(self, request: web.Request, snapshot: Snapshot) -> RepositoryView:
        name = request.match_info["name"]
        row = await head_queries.repository(snapshot, self.callers.project_of(request), name)
        if row is None:
            raise PistageError(Code.NOT_FOUND, f"no repository {name[:200]!r}", hint="see pistage repo ls")
        return self._view(request, snapshot, row)

    def _view(self, request: web.Request, snapshot: Snapshot, row: Row) -> RepositoryView:
        is_public = self.callers.projects[self.callers.project_of(request)].is_public
        public_url = csrf.url_of(request) if csrf.has_public_url(request) else ""
        return RepositoryView(snapshot, row, is_public, public_url)


def _head_cursor_in(request: web.Request) -> tuple[int, str]:
    """Return the update time and ref after which the page starts. Without a cursor, it starts at the newest ref."""
    cursor = request.query.get("cursor")
    if cursor is None:
        return _LAST, ""
    found = _HEAD_CURSOR.fullmatch(cursor)
    if found is None:
        raise PistageError(Code.USAGE, f"cursor: expected the `next` of a page, got {cursor[:50]!r}")
    return int(found["at"]), found["ref"]
