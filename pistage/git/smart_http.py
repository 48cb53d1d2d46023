"""Sends single requests of Git's smart HTTP protocol, version 2 (gitprotocol-v2(5)), without running `git`."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import lru_cache
from typing import Final

import aiohttp

from pistage import __version__
from pistage.client.tls import system_tls_context
from pistage.errors import Code
from pistage.files import tls_trusting
from pistage.git.connections import pooled_session
from pistage.value import Frozen, field
from pistage.wire.git import GitRemote

RESULT_TYPE: Final = "application/x-git-upload-pack-result"
_ANSWER_S: Final = 5.0
_REUSED_S = 2.0  # how long a reused connection may stay silent, because a proxy may have dropped it
_PACKET_OVERHEAD: Final = 5  # four hex digits for the length, and the newline
# Some servers use the Git protocol only if the user agent starts with "git/". With version 2 of the protocol, the
# first answer lists no refs.
_HEADERS: Final = {"User-Agent": f"git/2 (Pistage/{__version__})", "Git-Protocol": "version=2"}


class GitRequest(Frozen):
    """A request to a Git server or its LFS server. It is a POST if it has a `body`."""

    url: str
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


@lru_cache(maxsize=64)
def ssl_context_of(authority: str) -> ssl.SSLContext:
    """Return an SSL context that trusts the PEM certificates in `authority`, or else the system's CAs.

    Contexts are cached, because only requests with the same context share a connection. Raises PistageError `invalid`
    if the certificates cannot be parsed.
    """
    return tls_trusting(authority, code=Code.INVALID) if authority else system_tls_context()


def command_request(remote: GitRemote, command: str, commit: str, arguments: Sequence[str]) -> GitRequest:
    """Return the request for a command such as `fetch`.

    `commit` is the id of any commit in the repository. Only its length matters, which tells the hash algorithm.
    """
    # SHA-1 is the default, so it is not announced. Git before 2.28 would reject the capability `object-format`.
    is_sha256 = len(commit) == 64
    capabilities = ["object-format=sha256"] if is_sha256 else []
    head = _packets([f"command={command}", *capabilities])
    # The packet 0001 separates the command from its arguments, and 0000 ends the request.
    return GitRequest(
        url=f"{remote.url.rstrip('/')}/git-upload-pack",
        body=f"{head}0001{_packets(arguments)}0000".encode(),
        headers={"Content-Type": "application/x-git-upload-pack-request", "Accept": RESULT_TYPE},
    )


@asynccontextmanager
async def sending(
    remote: GitRemote, request: GitRequest, pool: aiohttp.BaseConnector | None = None
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send `request` with the credentials of `remote`, and yield the response. Redirects are not followed.

    Without a `pool`, the request opens a new connection. With a `pool`, it may reuse an open one. If the reused
    connection breaks or stays silent for two seconds, the request is sent again on a new connection. The request must
    therefore be safe to repeat.

    Raises aiohttp's errors. Each try times out after five seconds.
    """
    # This timeout has no deadline until the request takes a connection that was already open.
    reuse_timeout = asyncio.timeout(None)

    def start_reuse_timeout() -> None:
        reuse_timeout.reschedule(asyncio.get_running_loop().time() + _REUSED_S)

    async with AsyncExitStack() as stack:
        try:
            async with reuse_timeout:
                response = await _send(stack, pooled_session(pool, on_reuse=start_reuse_timeout), remote, request)
        except aiohttp.ClientConnectionError, TimeoutError:
            was_reused = reuse_timeout.when() is not None
            if not was_reused:
                raise
            response = await _send(stack, pooled_session(), remote, request)
        yield response


async def _send(
    stack: AsyncExitStack, session: aiohttp.ClientSession, remote: GitRemote, request: GitRequest
) -> aiohttp.ClientResponse:
    """Send a request, and leave it to `stack` to close the response and the `session`."""
    await stack.enter_async_context(session)
    login = {"Authorization": remote.authorization} if remote.password else {}
    response = session.request(
        "GET" if request.body is None else "POST",
        request.url,
        data=request.body,
        headers={**_HEADERS, **login, **request.headers},
        ssl=ssl_context_of(remote.authority),
        allow_redirects=False,
        timeout=aiohttp.ClientTimeout(total=_ANSWER_S),
    )
    return await stack.enter_async_context(response)


def _packets(lines: Sequence[str]) -> str:
    """Encode `lines` as pkt-lines. Each starts with its length in four hex digits, counting these and the newline."""
    return "".join(f"{len(line) + _PACKET_OVERHEAD:04x}{line}\n" for line in lines)
