"""Forwards requests to the Raft leader, so that clients can send any request to any master."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from io import BytesIO
from typing import Any, Final

import aiohttp
from aiohttp import web

from pistage.background import running
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.api.masters import Masters
from pistage.master.api.read_consistency import LEADER
from pistage.master.state.directories import disk_full
from pistage.master.web import http
from pistage.master.web.client_address import client_address_header
from pistage.master.web.csrf import FORWARDED_HOST
from pistage.master.web.http import Handler

log = logging.getLogger(__name__)


FORWARDED: Final = "Pistage-Forwarded-By"
_LEADER_WAIT_S = 4.0  # requests wait out an election, which takes about one second
_ANSWER_S = 60.0
_DETAIL_WAIT_S = 1.0  # timeout for optional details of a response
_RETRY_S = 0.05
_DEPOSED_GRACE_S = 0.5  # a deposed leader responds within this time or never
_NO_ANSWER: Final = (aiohttp.ClientConnectionError, TimeoutError)
#: Hop-by-hop headers (RFC 9110, section 7.6.1), and headers that the next connection sets itself.
_HOP_BY_HOP: Final = frozenset(
    {
        "connection",
        "content-encoding",
        "content-length",
        "date",
        "host",
        "keep-alive",
        "pistage-client",
        "server",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
_WEBSOCKET_HANDSHAKE_HEADERS: Final = frozenset(
    f"sec-websocket-{name}" for name in ("extensions", "key", "protocol", "version")
)


def proxy_to_leader(context: Masters, handler: Handler, *, bytes_max: int = limits.REQUEST_BODY_BYTES_MAX) -> Handler:
    """Wrap `handler` so that it runs on the leader.

    Any other master forwards the request, at most one hop, and relays the response. Ongaro's Raft dissertation prefers
    a redirect, but curl and browsers drop their credentials when redirected to another host. The response names the
    leader, so that the client can contact it directly afterwards. A read with ?stale=1 is handled locally if there is
    no leader.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.method in {"GET", "HEAD"} and http.is_set(request, "stale"):
            return await _answer_without_waiting(context, request, handler)
        url = await leader_url(context)
        if url is None:
            return await handler(request)
        if FORWARDED in request.headers:
            raise no_leader("the leader is changing")
        body = await http.read_body(request, bytes_max=bytes_max)
        return await _forward_to_leader(context, request, url, body)

    return answer


async def _answer_without_waiting(context: Masters, request: web.Request, handler: Handler) -> web.StreamResponse:
    """Handle a read with ?stale=1: forward it to the leader if one responds, otherwise use this master's state."""
    url = context.leader_elsewhere()
    if url and FORWARDED not in request.headers:
        try:
            async with running(raise_once_deposed(context, url)):
                answer = await _send(context, request, url, b"")
        except (*_NO_ANSWER, PistageError) as error:
            log.info("the leader at %s is not responding: %s", url, str(error) or type(error).__name__)
        else:
            return await _relay(request, answer, url)
    return await handler(request)


def redirect_to_leader(context: Masters, handler: Handler) -> Handler:
    """Wrap `handler` so that other masters redirect the request to the leader.

    This is for agents, which hold their session with the leader.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        url = await leader_url(context)
        if url is None:
            return await handler(request)
        raise web.HTTPTemporaryRedirect(url + request.path_qs)

    return answer


async def leader_url(context: Masters) -> str | None:
    """Return the URL to which a request for the leader must be forwarded, or None if this master is the leader.

    During an election, wait for its result.

    A newly elected leader first waits to learn which Raft commands all masters support. Otherwise it would have to
    assume that they run the oldest release.

    Raises PistageError `unavailable` if there is no leader, or `storage` if a full disk is the cause.
    """
    replica = context.replica
    if replica.is_leading:  # fast path: most requests need no timer
        await context.members.until_known()
        return None
    try:
        async with asyncio.timeout(_LEADER_WAIT_S):
            while not replica.is_leading:
                leader = replica.leader
                url = None if leader is None or leader == replica.node_id else context.peers.url_of(leader)
                if url:
                    return url
                if replica.is_disk_full and replica.is_alone:
                    raise disk_full()
                await replica.until_role_changes()
    except TimeoutError:
        if context.members.is_removed:
            raise no_leader("this master was removed from the cluster") from None
        if replica.is_disk_full:
            raise disk_full() from None
        raise no_leader("the masters have no leader now") from None
    await context.members.until_known()
    return None


def no_leader(reason: str) -> PistageError:
    """Build the error for a request that needs a leader when none is available."""
    return PistageError(Code.UNAVAILABLE, reason, hint="try again; a majority of masters must be up and connected")


async def _forward_to_leader(context: Masters, request: web.Request, url: str, body: bytes) -> web.StreamResponse:
    """Forward a request to the leader and relay the response.

    If the connection cannot be established, retry with the next leader, which may be this master.
    """
    deadline = time.monotonic() + _LEADER_WAIT_S
    while True:
        try:
            async with running(raise_once_deposed(context, url)):
                answer = await _send(context, request, url, body)
            return await _relay(request, answer, url)
        except aiohttp.ClientConnectorError as error:
            if time.monotonic() > deadline:
                raise _unreachable(url, error) from None
        except _NO_ANSWER as error:
            raise _unreachable(url, error) from None
        await asyncio.sleep(_RETRY_S)
        # `leader_url` returns None if this master has become the leader. It then sends the request to its own URL.
        url = await leader_url(context) or context.peers.hello().url


async def raise_once_deposed(context: Masters, url: str) -> None:
    """Wait until the master at `url` is no longer the leader, then raise PistageError.

    Run this alongside a request that was forwarded to that master, to abort the request if the master hangs and never
    responds.
    """
    replica = context.replica
    while True:
        while context.url_of(replica.leader) == url:
            await replica.until_role_changes()
        await asyncio.sleep(_DEPOSED_GRACE_S)
        if context.url_of(replica.leader) != url:
            raise no_leader(f"the leader at {url} lost leadership before it answered")


async def fetch_from_leader(context: Masters, request: web.Request) -> Any:
    """Repeat the request on the leader and return its JSON response, to get details that only the leader knows.

    Returns None if this master is the leader, if there is no leader, or if the leader does not respond quickly.
    """
    url = context.leader_elsewhere()
    if not url or FORWARDED in request.headers or http.is_set(request, "stale"):
        return None
    return await fetch_from_master(context, request, url)


async def fetch_from_master(context: Masters, request: web.Request, url: str) -> Any:
    """Repeat the request on the master at `url` and return its JSON response, or None on error or timeout."""
    try:
        left_out = _HOP_BY_HOP | {"if-none-match"}  # a 304 response would have no body
        async with (
            asyncio.timeout(_DETAIL_WAIT_S),
            await _send(context, request, url, b"", left_out=left_out) as answer,
        ):
            return await answer.json() if answer.status == 200 else None
    except aiohttp.ClientError, TimeoutError, ValueError:
        return None


async def post_to_leader(
    context: Masters, url: str, path: str, body: bytes, headers: Mapping[str, str] | None = None
) -> tuple[int, Any]:
    """Send a POST request to the leader at `url`, and return the status code and JSON body.

    If `headers` come from a client's request, the leader attributes the request to that client. Raises PistageError
    `unavailable` if the leader does not respond.
    """
    forwarded_headers = {}
    if headers is not None:
        forwarded_headers = {key: value for key, value in headers.items() if key.lower() not in _HOP_BY_HOP}
        # The empty Authorization header stops the HTTP session from adding the masters' own credential.
        forwarded_headers |= {FORWARDED: context.replica.node_id, "Authorization": ""}
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=1.0, sock_read=_ANSWER_S)
    try:
        async with (
            running(raise_once_deposed(context, url)),
            context.peers.http.post(
                url + path, data=BytesIO(body), headers=forwarded_headers, timeout=timeout, allow_redirects=False
            ) as answer,
        ):
            return answer.status, await answer.json(content_type=None)
    except _NO_ANSWER as error:
        raise _unreachable(url, error) from None
    except ValueError:
        raise no_leader(f"the leader at {url} did not answer in JSON") from None


async def forward(context: Masters, request: web.Request, url: str, body: bytes) -> web.StreamResponse:
    """Forward a request to the master at `url` and relay its response."""
    try:
        return await _relay(request, await _send(context, request, url, body), url)
    except _NO_ANSWER as error:
        raise _unreachable(url, error) from None


def _unreachable(url: str, error: Exception) -> PistageError:
    log.info("the leader at %s is not responding: %s", url, str(error) or type(error).__name__)
    return no_leader(f"the leader at {url} does not answer")


async def forward_socket(
    context: Masters, request: web.Request, url: str, *, message_bytes_max: int, autoping: bool = True
) -> aiohttp.ClientWebSocketResponse:
    """Open the requested WebSocket on the leader, on behalf of the same caller.

    Raises PistageError `unavailable` if the connection fails.
    """
    headers = _headers_for_leader(context, request, _HOP_BY_HOP | _WEBSOCKET_HANDSHAKE_HEADERS)
    try:
        async with asyncio.timeout(_ANSWER_S), running(raise_once_deposed(context, url)):
            return await context.peers.http.ws_connect(
                url + request.path_qs, headers=headers, max_msg_size=message_bytes_max, autoping=autoping
            )
    except (aiohttp.ClientError, TimeoutError) as error:
        raise _unreachable(url, error) from None


def _headers_for_leader(context: Masters, request: web.Request, left_out: frozenset[str]) -> dict[str, str]:
    headers = {key: value for key, value in request.headers.items() if key.lower() not in left_out}
    headers |= {FORWARDED: context.replica.node_id} | client_address_header(request)
    if FORWARDED_HOST not in request.headers:  # the leader compares this with the browser's origin
        headers[FORWARDED_HOST] = request.host
    # Some requests, such as webhook deliveries, have no Authorization header. Send an empty one, or the HTTP session
    # would add the masters' own credential.
    if "Authorization" not in request.headers:
        headers["Authorization"] = ""
    return headers


async def _send(
    context: Masters, request: web.Request, url: str, body: bytes, *, left_out: frozenset[str] = _HOP_BY_HOP
) -> aiohttp.ClientResponse:
    return await context.peers.http.request(
        request.method,
        url + request.path_qs,
        headers=_headers_for_leader(context, request, left_out),
        data=body or None,
        allow_redirects=False,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=1.0, sock_read=_ANSWER_S),
    )


async def _relay(request: web.Request, answer: aiohttp.ClientResponse, url: str) -> web.StreamResponse:
    response = web.StreamResponse(status=answer.status, headers=answer.headers)  # Set-Cookie may repeat
    for name in _HOP_BY_HOP:
        response.headers.popall(name, None)
    response.headers[LEADER] = url
    async with answer:
        await response.prepare(request)
        try:
            async for piece in answer.content.iter_any():
                await response.write(piece)
        except (aiohttp.ClientError, TimeoutError) as error:
            # The client already has part of the response. Closing the connection signals that it is incomplete.
            request.protocol.force_close()
            raise ConnectionError(
                f"the leader at {url} aborted its response: {str(error) or type(error).__name__}"
            ) from None
        await response.write_eof()
    return response
