"""The API route for a run's events, as a list or as a stream of server-sent events."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Any

from aiohttp import web

from pistage.api_types.runs import RunEvent
from pistage.core import limits
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.wording import displayed_fields
from pistage.master.api import anonymous_fields
from pistage.master.api.declaration import EVENTS, JSON, By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.logs.request import last_run_event
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.state.signals import Signals
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission

_EVENTS_AT_ONCE = 256


class EventHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/events, which lists or streams the events of a run."""

    run_signals: Signals

    @Route(
        "GET",
        "/api/v1/runs/{id}/events",
        Permission.VISITOR,
        By.READ,
        answers={200: {JSON: PageOf(RunEvent, int, has_index=False), **EVENTS}, 204: None},
    )
    @summary("List the events of a run; with `Accept: text/event-stream`, stream them until the run ends.")
    async def events(self, request: web.Request) -> web.StreamResponse:
        after = last_run_event(request)  # the id of the last event that the client has, or 0 if it has none
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            if "text/event-stream" not in request.headers.get("Accept", ""):
                items = await _events_after(snapshot, run_id, after, limits.PAGE_MAX)
                next_id = items[-1]["id"] if len(items) == limits.PAGE_MAX else None
                return http.answer({"items": items, "next": next_id})
            is_over = await run_queries.is_over(snapshot, run_id)
            # A client that reconnects after the last event of a finished run is told to stop reconnecting.
            if after and is_over and not await _events_after(snapshot, run_id, after, count=1):
                return http.no_more_events()
        sender = SlicedResponse(request, "text/event-stream")
        await sender.begin()
        while True:
            changed = self.run_signals.changed(run_id)  # subscribe before reading, so that no change is missed
            async with self.replica.reader.snapshot() as snapshot:
                is_over = await run_queries.is_over(snapshot, run_id)
                items = await _events_after(snapshot, run_id, after, _EVENTS_AT_ONCE)
            # A visitor (a caller without a role in a public project) sees only the fields that the filter `RUN_EVENT`
            # allows. The router applies that filter to the JSON response above, but a stream must do so itself.
            visible = anonymous_fields.RUN_EVENT(items) if self.callers.is_visitor(request) else items
            for item in visible:
                await sender.event(str(item["id"]), item["kind"], json.dumps(item, ensure_ascii=False))
                after = item["id"]
            await sender.flush()
            if len(items) < _EVENTS_AT_ONCE:
                if is_over:
                    break
                await sender.wait(changed)
        await sender.end_events()
        return await sender.end()


async def _events_after(snapshot: Snapshot, run_id: str, after: int, count: int) -> list[RunEvent]:
    rows = await run_queries.events_after(snapshot, run_id, after, count)
    return [{"id": row["id"], "kind": row["kind"], "at": rfc3339(row["at"]), **_fields(row)} for row in rows]


def _fields(event: Row) -> Any:
    """Return an event's stored fields in the wording that users see. A reason becomes a sentence and a `cause`."""
    keys_with_messages = ("notes", "unknown_starter")
    fields = displayed_fields(json.loads(event["fields"]), *keys_with_messages)
    if reason := fields.get("reason"):
        fields |= {"reason": sentence_of(reason), "cause": cause_of(reason)}
    return fields
