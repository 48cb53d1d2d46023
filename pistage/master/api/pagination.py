"""Pages of lists that are sorted by name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from sqlite3 import Row

from aiohttp import web

from pistage.core import limits
from pistage.master.api.callers import Callers
from pistage.master.group.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.web import http


async def answer_page(
    replica: Replica,
    callers: Callers,
    request: web.Request,
    load: Callable[[Snapshot, str, str, int], Awaitable[list[Row]]],
    view: Callable[[Snapshot, Row], Awaitable[Mapping[str, object]]],
) -> web.Response:
    """Answer with ?limit= rows after the name ?cursor=.

    `load` takes the project, that name and a count. `view` turns a row into JSON with a "name".
    """
    project = callers.project_of(request)
    limit = http.number_in(request, "limit", limits.PAGE_DEFAULT, least=1, most=limits.PAGE_MAX)
    async with replica.reader.snapshot() as snapshot:
        rows = await load(snapshot, project, request.query.get("cursor", ""), limit + 1)
        items = [await view(snapshot, row) for row in rows[:limit]]
        applied_index = await snapshot.applied_index()
    cursor = items[-1]["name"] if len(rows) > limit else None
    return http.answer({"items": items, "next": cursor, "applied_index": applied_index})
