"""Sends single requests of Git's smart HTTP protocol, version 2 (gitprotocol-v2(5)), without running `git`."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Final

import aiohttp

from pistage import __version__
from pistage.client.aio import through_proxy
from pistage.errors import Code
from pistage.files import tls_trusting
from pistage.value import Frozen, field
from pistage.wire.git import GitRemote

_ANSWER_S: Final = 5.0
_IDLE_S: Final = 65.0  # how long an unused connection stays open
# Some servers use the Git protocol only for such user agents. With version 2, the first answer lists no refs.
_HEADERS: Final = {"User-Agent": f"git/2 (Pistage/{__version__})", "Git-Protocol": "version=2"}


class GitRequest(Frozen):
    """A request to a Git server or its LFS server. It is a POST if it has a `body`."""

    url: str
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


def connection_pool() -> aiohttp.TCPConnector:
    """Create a pool of persistent connections to Git servers. It has no limit, so a slow server blocks no other."""
    return aiohttp.TCPConnector(limit=0, keepalive_timeout=_IDLE_S)


@lru_cache(maxsize=64)
def ssl_context_of(authority: str) -> ssl.SSLContext | bool:
    """Return an SSL context that trusts the PEM certificates in `authority`, or True for the system's CAs.

    Contexts are cached, because only requests with the same context share a connection. Raises PistageError `invalid`
    if the certificates cannot be parsed.
    """
    return tls_trusting(authority, code=Code.INVALID) if authority else True


def command_request(remote: GitRemote, command: str, commit: str, arguments: Sequence[str]) -> GitRequest:
    """Return the request for a command such as `fetch`. Any `commit` of the repository shows its hash algorithm."""
    object_format = "sha256" if len(commit) == 64 else "sha1"
    head = _packets([f"command={command}", f"object-format={object_format}"])
    return GitRequest(
        url=f"{remote.url.rstrip('/')}/git-upload-pack",
        body=f"{head}0001{_packets(arguments)}0000".encode(),
        headers={"Content-Type": "application/x-git-upload-pack-request"},
    )


@asynccontextmanager
async def sending(
    remote: GitRemote, request: GitRequest, pool: aiohttp.BaseConnector | None = None
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send `request` with the credentials of `remote`, and yield the response. Redirects are not followed.

    Without a `pool`, the request has a connection of its own. Raises aiohttp's errors, also after five seconds.
    """
    login = {"Authorization": remote.authorization} if remote.password else {}
    async with (
        aiohttp.ClientSession(
            connector=pool,
            connector_owner=pool is None,
            timeout=aiohttp.ClientTimeout(total=_ANSWER_S),
            middlewares=[through_proxy],
        ) as session,
        session.request(
            "GET" if request.body is None else "POST",
            request.url,
            data=request.body,
            headers={**_HEADERS, **login, **request.headers},
            ssl=ssl_context_of(remote.authority),
            allow_redirects=False,
        ) as response,
    ):
        yield response


def _packets(lines: Sequence[str]) -> str:
    return "".join(f"{len(line) + 5:04x}{line}\n" for line in lines)
