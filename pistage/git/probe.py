"""Asks a Git server over HTTP whether it serves a repository. Git itself reports HTTP statuses only in its messages."""

from __future__ import annotations

import json
from contextlib import suppress
from enum import StrEnum, auto
from typing import Final

import aiohttp

from pistage import __version__
from pistage.client.aio import through_proxy
from pistage.files import tls_trusting
from pistage.wire.git import GitRemote

_TIMEOUT: Final = aiohttp.ClientTimeout(total=5)
# Some servers use the Git protocol only for such user agents. With version 2, the answer lists no refs.
_HEADERS: Final = {"User-Agent": f"git/2 (Pistage/{__version__})", "Git-Protocol": "version=2"}
_LFS_TYPES: Final = dict.fromkeys(("Accept", "Content-Type"), "application/vnd.git-lfs+json")


class GitAnswer(StrEnum):
    """How a Git server responded to a probe."""

    SERVES = auto()
    OTHER_PAGE = auto()  # success, but not in Git's smart protocol: a login page, or a server of static files
    NEEDS_LOGIN = auto()  # 401, or the 404 with which servers hide private repositories
    REFUSES = auto()  # any other lasting HTTP status, including redirects
    UNREACHABLE = auto()  # a lasting error before the server could answer, such as an untrusted certificate
    UNKNOWN_HOST = auto()
    OUTAGE = auto()  # a server error, a rate limit, or a connection that failed or stayed silent


async def probe_git(remote: GitRemote, *, lfs_object: tuple[str, int] | None = None, commit: str = "") -> GitAnswer:
    """Send the first request of a fetch, the request for the files of `commit`, or the batch request for `lfs_object`.

    `lfs_object` is a SHA-256 and a size. Redirects and LFS download links are not followed.
    """
    headers = _HEADERS | ({"Authorization": remote.authorization} if remote.password else {})
    method, url, body = "GET", f"{remote.url.rstrip('/')}/info/refs?service=git-upload-pack", None
    if lfs_object:  # a server may reject an empty batch without reaching the service that is down
        batch = json.dumps({"operation": "download", "objects": [{"oid": lfs_object[0], "size": lfs_object[1]}]})
        method, url, body, headers = "POST", f"{remote.lfs_url}/objects/batch", batch.encode(), headers | _LFS_TYPES
    elif commit:
        method, url, body = "POST", f"{remote.url.rstrip('/')}/git-upload-pack", _fetch_request(commit)
        headers |= {"Content-Type": "application/x-git-upload-pack-request"}
    tls = tls_trusting(remote.authority) if remote.authority else True
    try:
        async with (
            aiohttp.ClientSession(timeout=_TIMEOUT, middlewares=[through_proxy]) as session,
            session.request(method, url, data=body, headers=headers, ssl=tls, allow_redirects=False) as response,
        ):
            if body and response.status == 200:
                await _drain(response)
            return _answer_of(response)
    except aiohttp.ClientHttpProxyError as refusal:
        return GitAnswer.OUTAGE if _is_temporary(refusal.status) else GitAnswer.UNREACHABLE
    except aiohttp.ClientConnectorDNSError:
        return GitAnswer.UNKNOWN_HOST
    except (aiohttp.ClientSSLError, ValueError):
        return GitAnswer.UNREACHABLE
    except (aiohttp.ClientError, OSError):
        return GitAnswer.OUTAGE


def _fetch_request(commit: str) -> bytes:
    """Return the request for a shallow fetch, as in gitprotocol-v2(5)."""

    def packets(*lines: str) -> str:
        return "".join(f"{len(line) + 5:04x}{line}\n" for line in lines)

    command = packets("command=fetch", f"object-format={'sha256' if len(commit) == 64 else 'sha1'}")
    return f"{command}0001{packets('deepen 1', f'want {commit}', 'done')}0000".encode()


async def _drain(response: aiohttp.ClientResponse) -> None:
    """Discard the body of an answer. Raise ClientError if the connection breaks before its end."""
    with suppress(TimeoutError):  # a healthy server may need longer for a large pack
        while await response.content.readany():
            pass


def _answer_of(response: aiohttp.ClientResponse) -> GitAnswer:
    status, headers = response.status, response.headers
    if status == 200:
        is_git = response.content_type.startswith("application/x-git-upload-pack-")
        return GitAnswer.SERVES if is_git else GitAnswer.OTHER_PAGE
    is_limited = status == 403 and ("Retry-After" in headers or headers.get("X-RateLimit-Remaining") == "0")
    if is_limited or _is_temporary(status):
        return GitAnswer.OUTAGE
    return GitAnswer.NEEDS_LOGIN if status in {401, 404} else GitAnswer.REFUSES


def _is_temporary(status: int) -> bool:
    return status in {408, 429} or (status >= 500 and status != 501)  # 501: the server has no LFS
