"""What the route classes for clients share."""

from __future__ import annotations

from aiohttp import web

from pistage.master.api.callers import Callers
from pistage.master.api.views.runs import WhyWaiting, show_run
from pistage.master.consensus.replica import Replica
from pistage.master.web import http
from pistage.value import Mutable


class ClientHandlers(Mutable, kw_only=False):
    """The base of route classes that read the state for a caller. `routes.wire` fills these fields, too."""

    replica: Replica
    callers: Callers


async def answer_run(replica: Replica, run_id: str, why_waiting: WhyWaiting, *, status: int = 200) -> web.Response:
    """Answer a change with the run as it is now."""
    async with replica.reader.snapshot() as snapshot:
        return http.answer(await show_run(snapshot, run_id, why_waiting), status=status)
