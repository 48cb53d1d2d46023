"""Linearizable and stale reads.

By default, a master serves a read from its own state after it has applied every acknowledged change.
"""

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
    """Wrap `handler` so that it runs once this master has applied all changes acknowledged before the request.

    With ?stale=1 the handler runs immediately, and with ?min_index=N it runs once log entry N is applied. Response
    headers report how fresh the data is.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        min_index = http.number_in(request, "min_index", 0)  # 0 if it is absent
        if http.is_set(request, "stale"):
            pass
        elif min_index:
            await _wait_for_index(context, min_index)
        else:
            await wait_until_fresh(context)
        headers = freshness(context)  # taken first, so the handler reads a state that is at least this fresh
        response = await handler(request)
        if not response.prepared:
            response.headers.update(headers)
        return response

    return answer


def freshness(context: Masters) -> dict[str, str]:
    """Return the headers that report how fresh a response is.

    They contain the leader's URL, the milliseconds since the last contact with it (-1 for never), and the applied log
    index.
    """
    contact_s = context.replica.leader_contact_s
    leader = context.url_of(context.replica.leader)
    leader_header = {LEADER: leader} if leader else {}
    return leader_header | {
        APPLIED: str(context.replica.applied_index),
        AGE: "-1" if contact_s is None else str(round(contact_s * 1000)),
    }


def log_freshness_headers(context: Masters) -> dict[str, str]:
    """Return the headers that report how current a log response is, for requests with ?stale=1.

    A master that is not the leader may have only part of the logs, so it also marks the response as possibly
    incomplete.
    """
    return freshness(context) | ({} if context.replica.is_leading else {INCOMPLETE: "maybe"})


async def wait_until_fresh(context: Masters) -> None:
    """Wait until this master has applied all acknowledged changes.

    Raises PistageError `unavailable` if there is no leader.
    """
    await until_fresh(context.replica)


async def _wait_for_index(context: Masters, index: int) -> None:
    try:
        async with asyncio.timeout(_APPLIED_WAIT_S):
            await context.replica.until_applied(index)
    except TimeoutError:
        raise PistageError(
            Code.UNAVAILABLE,
            f"this master is at index {context.replica.applied_index} and has not reached {index}",
            hint="try again",
        ) from None
