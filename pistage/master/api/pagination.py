"""Cursor-based pagination for the API's list routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from sqlite3 import Row

from aiohttp import web

from pistage.api_types.common import Page
from pistage.core import limits
from pistage.master.api.callers import Callers
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.web import http


def limit_in(request: web.Request) -> int:
    """Return the page size from the ?limit= parameter."""
    return http.number_in(request, "limit", limits.PAGE_DEFAULT, least=1, most=limits.PAGE_MAX)


async def page(snapshot: Snapshot, items: Sequence[object], cursor: str | None = None) -> web.Response:
    """Build a page response from items read from `snapshot`. `cursor` points to the next page, if there is one."""
    return http.answer(Page(items=list(items), next=cursor, applied_index=await snapshot.applied_index()))


async def paginated_response(
    replica: Replica,
    callers: Callers,
    request: web.Request,
    load: Callable[[Snapshot, str, str, int], Awaitable[list[Row]]],
    view: Callable[[Snapshot, Row], Awaitable[Mapping[str, object]]],
    *,
    cursor_of: Callable[[Row], str] | None = None,
) -> web.Response:
    """Respond to a request for one page of a list that is ordered by name.

    The page has up to ?limit= items whose names sort after ?cursor=.

    `load(snapshot, project, cursor, count)` fetches the rows. `view(snapshot, row)` converts a row to a JSON object,
    which must have a "name". If names are not unique, `cursor_of(row)` returns the cursor instead.
    """
    project = callers.project_of(request)
    limit = limit_in(request)
    async with replica.reader.snapshot() as snapshot:
        # One extra row shows whether there is another page.
        rows = await load(snapshot, project, request.query.get("cursor", ""), limit + 1)
        items = [await view(snapshot, row) for row in rows[:limit]]
        if len(rows) <= limit:
            return await page(snapshot, items)
        last_row_shown = rows[limit - 1]
        next_cursor = cursor_of(last_row_shown) if cursor_of else str(items[-1]["name"])
        return await page(snapshot, items, next_cursor)
