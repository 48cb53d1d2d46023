"""Consistency of reads: a master answers from its own state, after it has caught up with every answered change."""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import web

from pistage.errors import Code, PistageError
from pistage.master.api.masters import Masters
from pistage.master.consensus.freshness import until_fresh
from pistage.master.web import http
from pistage.master.web.http import Handler

LEADER: Final = "Pistage-Leader"
APPLIED: Final = "Pistage-Applied-Index"
AGE: Final = "Pistage-Leader-Contact-Ms"
INCOMPLETE: Final = "Pistage-Incomplete"
_APPLIED_WAIT_S = 4.0


def linearizable_read(context: Masters, handler: Handler) -> Handler:
    """Wrap `handler` so that it runs once this master's state holds every change answered before the request.

    With ?stale=1 it runs at once, with ?min_index=N once entry N is applied. The headers say how fresh the answer is.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        least = http.number_in(request, "min_index", 0)
        if http.is_set(request, "stale"):
            pass
        elif least:
            await _wait_for_index(context, least)
        else:
            await wait_until_fresh(context)
        least_fresh = freshness(context)  # the state may be newer by the time at which it is read
        response = await handler(request)
        if not response.prepared:
            response.headers.update(least_fresh)
        return response

    return answer


def freshness(context: Masters) -> dict[str, str]:
    """Headers that say how fresh an answer is: the leader, when it was last heard (-1: never), the applied index."""
    contact_s = context.replica.leader_contact_s
    leader = context.url_of(context.replica.leader)
    return ({LEADER: leader} if leader else {}) | {
        APPLIED: str(context.replica.applied_index),
        AGE: "-1" if contact_s is None else str(round(contact_s * 1000)),
    }


def freshness_of_output(context: Masters) -> dict[str, str]:
    """The same for output that is read with ?stale=1. A master that does not lead may not have all of it."""
    return freshness(context) | ({} if context.replica.is_leading else {INCOMPLETE: "maybe"})


async def wait_until_fresh(context: Masters) -> None:
    """Wait until this master's state holds every answered change. PistageError `unavailable` without a leader."""
    await until_fresh(context.replica)


async def _wait_for_index(context: Masters, index: int) -> None:
    try:
        async with asyncio.timeout(_APPLIED_WAIT_S):
            await context.replica.until_applied(index)
    except TimeoutError:
        raise PistageError(
            Code.UNAVAILABLE, f"this master is at {context.replica.applied_index}, not at {index}", hint="try again"
        ) from None
