"""The base class and a response helper shared by the route classes that serve API clients."""

from __future__ import annotations

from aiohttp import web

from pistage.master.api.callers import Callers
from pistage.master.api.views.runs import WhyWaiting, show_run
from pistage.master.consensus.replica import Replica
from pistage.master.web import http
from pistage.value import Mutable


class ClientHandlers(Mutable, kw_only=False):
    """The base class for groups of API handlers that need the cluster state and the caller's identity.

    `routes.wire` creates each instance and supplies these dependencies.
    """

    replica: Replica
    callers: Callers


async def run_response(replica: Replica, run_id: str, why_waiting: WhyWaiting, *, status: int = 200) -> web.Response:
    """Build a response with the current state of a run, for a request that changed the run."""
    async with replica.reader.snapshot() as snapshot:
        return http.answer(await show_run(snapshot, run_id, why_waiting), status=status)
