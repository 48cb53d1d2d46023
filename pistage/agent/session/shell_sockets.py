"""The agent's WebSocket for a debug shell.

It is a separate connection to the leader, so it never blocks the session.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp
from yarl import URL

from pistage.agent.session.authentication import MasterAccess, url_at
from pistage.client.shells.connection import ShellConnection
from pistage.core import ids, limits
from pistage.errors import Code, PistageError
from pistage.wire import OpenShell
from pistage.wire.shells import AGENT_SHELLS_PATH, MESSAGE_BYTES_MAX, ShellFrame, ShellOrder, error_frame

log = logging.getLogger(__name__)

_DIAL_S: Final = 15.0


async def serve_shell(
    access: MasterAccess,
    leader: URL,
    asked: OpenShell,
    serve: Callable[[OpenShell, ShellConnection], Awaitable[ShellFrame]],
) -> None:
    """Open a WebSocket to the leader for a user's debug shell, and run the shell with the callback `serve`.

    The last message on the WebSocket is the value that `serve` returns, or the PistageError that `serve` raises.
    """
    if not ids.is_id(asked.shell_id):  # the id is used in paths
        raise PistageError(Code.INVALID, "a shell with a malformed id")
    async with access.http(timeout=aiohttp.ClientTimeout()) as http:
        try:
            async with asyncio.timeout(_DIAL_S):
                url = url_at(leader, AGENT_SHELLS_PATH + asked.shell_id)
                socket = await http.ws_connect(url, max_msg_size=MESSAGE_BYTES_MAX)
        except (aiohttp.ClientError, OSError) as error:
            log.warning("attempt=%s cannot connect a shell to %s: %s", asked.attempt_id, leader, access.explain(error))
            return
        connection = ShellConnection(
            socket, ShellOrder, PistageError(Code.UNAVAILABLE, "the shell has ended: the connection was closed")
        )
        log.info("attempt=%s step=%s shell opened", asked.attempt_id, asked.step)
        try:
            try:
                last = await serve(asked, connection)
            except PistageError as error:
                last = error_frame(error)
            await connection.finish(last, limits.SHELL_IDLE_S)
        finally:
            await connection.close()
