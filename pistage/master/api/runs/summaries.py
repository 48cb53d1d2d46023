"""The API route for the Markdown summaries of a run."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

from aiohttp import web

from pistage.api_types.common import Page
from pistage.api_types.summaries import StepSummary
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.markdown import parse_markdown
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.state.queries import summary_queries
from pistage.master.web import http
from pistage.master.web.permissions import Permission

#: Parsed summaries by their text. They are kept as JSON, whose size is known.
_PARSED: Final = BoundedCache[str](8 * limits.MIB, entry_bytes_max=2 * limits.MIB)
_BEFORE_FIRST_TASK: Final = -1  # the cursor is a task's position, and positions start at 0


class SummaryHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/summaries."""

    @Route(
        "GET",
        "/api/v1/runs/{id}/summaries",
        Permission.VISITOR,
        By.READ,
        query="needed_by blocks cursor",
        answers={200: PageOf(StepSummary)},
    )
    @summary("""List the Markdown that the tasks of a run wrote to $PISTAGE_SUMMARY, or only the tasks that the task
    ?needed_by= needs; &cursor=. &blocks=1 adds the parsed document.""")
    async def summaries(self, request: web.Request) -> web.Response:
        needed_by = request.query.get("needed_by")
        after = http.number_in(request, "cursor", _BEFORE_FIRST_TASK, least=0, most=10**9)
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=needed_by)
            items, last = await summary_queries.summary_page(snapshot, run_id, after=after, needed_by=needed_by)
            applied_index = await snapshot.applied_index()
        if http.is_set(request, "blocks"):
            for item in items:
                item["blocks"] = await asyncio.to_thread(_blocks_of, item["markdown"])
        cursor = None if last is None else str(last)
        return http.answer(Page(items=list(items), next=cursor, applied_index=applied_index))


def _blocks_of(markdown: str) -> Any:
    encoded = _PARSED.get(markdown)
    if encoded is None:
        encoded = json.dumps(parse_markdown(markdown))
        _PARSED.keep(markdown, encoded, len(markdown.encode()) + len(encoded))
    return json.loads(encoded)
