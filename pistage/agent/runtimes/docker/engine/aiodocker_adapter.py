"""Wraps the private aiodocker APIs that the engine client needs. No other module uses a library's private names.

pyproject.toml caps aiodocker's version, and test_aiodocker_adapter.py fails when one of these APIs changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import aiodocker
import aiohttp
from aiodocker.stream import Message, Stream
from yarl import URL

__all__ = ["Message", "Stream", "attach", "hang_up", "has_messages", "request", "transport_of"]


@asynccontextmanager
async def request(
    docker: aiodocker.Docker,
    method: str,
    path: str,
    *,
    query: Mapping[str, str] | None = None,
    data: Any = None,
    headers: Mapping[str, str] | None = None,
    versioned: bool = True,
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send a raw request to the engine and yield the unread response. Raise `DockerError` if it is rejected."""
    params = dict(query) if query else None
    async with docker._query(path, method, params=params, data=data, headers=headers, versioned_api=versioned) as got:
        try:
            yield got
        finally:
            got.close()  # aiodocker leaves the connection open if the response was not read to its end


def attach(docker: aiodocker.Docker, container: str) -> Stream:
    """Return a stream of the stdout and stderr of a container that has no TTY.

    Unlike aiodocker's own `attach`, this makes no extra request to check for a TTY.
    """

    async def setup() -> tuple[URL, bytes | None, bool]:
        url = URL(f"containers/{container}/attach").with_query(stream=1, stdout=1, stderr=1)
        request_body = None
        has_tty = False
        return url, request_body, has_tty

    return Stream(docker, setup)


def hang_up(stream: Stream) -> None:
    """Drop the connection at once. Messages that have arrived can still be read."""
    if stream._resp is not None:
        stream._resp.close()


def has_messages(stream: Stream) -> bool:
    """Return whether the stream has buffered messages that have not been read."""
    return stream._queue is not None and bool(stream._queue._buffer)


def transport_of(stream: Stream) -> asyncio.Transport | None:
    """Return the stream's transport, or None if it is not connected."""
    connection = stream._resp.connection if stream._resp is not None else None
    return connection.transport if connection is not None else None
