"""Relays the WebSockets of agents that cannot reach the leader directly, such as agents behind a load balancer.

The leader authenticates the agent's own credential, and pings travel end to end. A relay therefore grants nothing, and
never makes a dead agent look alive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import aiohttp
from aiohttp import WSMsgType, hdrs, web
from yarl import URL

from pistage.background import running
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.api import leader_proxy
from pistage.master.api.masters import Masters
from pistage.master.web import csrf
from pistage.master.web.http import Handler
from pistage.wire.session import RELAY_HEADER

_CLOSE_S: Final = 2.0

_Socket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse


def socket_at_leader(context: Masters, handler: Handler) -> Handler:
    """Wrap the `handler` of an agent's session, so that other masters redirect or relay the agent to the leader.

    A direct connection is preferred, because it depends on one master only.
    """
    redirected = leader_proxy.redirect_to_leader(context, handler)

    async def answer(request: web.Request) -> web.StreamResponse:
        url = await leader_proxy.leader_url(context)
        if url is not None and _needs_relay(context, request, url):
            return await relay_socket(context, request, url)
        return await redirected(request)

    return answer


async def relay_socket(context: Masters, request: web.Request, url: str) -> web.WebSocketResponse:
    """Relay a WebSocket to the leader at `url`, until either end closes it or that master loses leadership.

    Raises PistageError `unavailable` if the leader does not accept the connection.
    """
    bytes_max = limits.SESSION_MESSAGE_BYTES_MAX
    agent = web.WebSocketResponse(compress=False, max_msg_size=bytes_max, autoping=False, timeout=_CLOSE_S)
    if not agent.can_prepare(request):
        hint = "a load balancer must forward the headers Upgrade and Connection"
        raise PistageError(Code.USAGE, "this route requires a WebSocket connection", hint=hint)
    if leader_proxy.FORWARDED in request.headers:
        raise leader_proxy.no_leader("the leader is changing")
    async with await leader_proxy.forward_socket(
        context, request, url, message_bytes_max=bytes_max, autoping=False
    ) as leader:
        await agent.prepare(request)
        ended = asyncio.Event()
        with suppress(PistageError):  # the leader was deposed, and the agent reconnects
            deposed = leader_proxy.raise_once_deposed(context, url)
            async with running(deposed, _copy(agent, leader, ended), _copy(leader, agent, ended)):
                await ended.wait()
        await agent.close()
    return agent


def _needs_relay(context: Masters, request: web.Request, url: str) -> bool:
    """Return whether the agent cannot reach the leader at `url`, or came through a proxy that masters share."""
    unreachable_origin = request.headers.get(RELAY_HEADER)  # set by an agent that failed to connect there
    if unreachable_origin == str(URL(url).origin()):
        return True
    if leader_proxy.FORWARDED in request.headers:  # the request comes from another master that is relaying it
        return True
    # A shared proxy, such as a load balancer, adds X-Forwarded-For and has another host name than this master.
    own_host = URL(context.peers.hello().url).host_port_subcomponent
    return hdrs.X_FORWARDED_FOR in request.headers and csrf.host_of(request).lower() != own_host


async def _copy(source: _Socket, sink: _Socket, ended: asyncio.Event) -> None:
    """Copy messages until `source` closes, then set `ended`."""
    senders: dict[WSMsgType, Callable[[bytes], Awaitable[None]]]
    senders = {WSMsgType.BINARY: sink.send_bytes, WSMsgType.PING: sink.ping, WSMsgType.PONG: sink.pong}
    while True:
        message = await source.receive()
        send = senders.get(message.type)
        if send is None:  # any other type, such as a close or an error, ends the relay
            break
        # The opposite direction notices a closed sink, after it has delivered the sink's last messages.
        with suppress(ConnectionError):
            await send(bytes(message.data))
    ended.set()
