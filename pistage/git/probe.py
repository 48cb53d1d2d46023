"""Asks a Git server over HTTP whether it serves a repository. Git itself reports HTTP statuses only in its messages."""

from __future__ import annotations

import json
from contextlib import suppress
from enum import StrEnum, auto
from typing import Final

import aiohttp

from pistage.git.smart_http import GitRequest, command_request, sending
from pistage.wire.git import GitRemote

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


async def probe_git(
    remote: GitRemote,
    *,
    lfs_object: tuple[str, int] | None = None,
    commit: str = "",
    pool: aiohttp.BaseConnector | None = None,
) -> GitAnswer:
    """Send one request to a Git server, and classify its response.

    - With `lfs_object`, which is a SHA-256 and a size, the request asks the LFS server for that object.
    - With `commit`, it fetches the files of that commit.
    - With neither, it is the first request of every fetch.

    Redirects and LFS download links are not followed. `pool` may have an open connection to the server.
    """
    request = _request_for(remote, lfs_object, commit)
    try:
        async with sending(remote, request, pool) as response:
            if request.body and response.status == 200:
                await _drain(response)
            return _answer_of(response)
    except aiohttp.ClientHttpProxyError as refusal:
        return GitAnswer.OUTAGE if _is_temporary(refusal.status) else GitAnswer.UNREACHABLE
    except aiohttp.ClientConnectorDNSError:
        return GitAnswer.UNKNOWN_HOST
    except aiohttp.ClientSSLError, ValueError:
        return GitAnswer.UNREACHABLE
    except aiohttp.ClientError, OSError:
        return GitAnswer.OUTAGE


def _request_for(remote: GitRemote, lfs_object: tuple[str, int] | None, commit: str) -> GitRequest:
    if lfs_object:
        # Ask for a real object. A server may reject an empty batch early, which would hide an outage of its storage.
        sha256, size = lfs_object
        batch = json.dumps({"operation": "download", "objects": [{"oid": sha256, "size": size}]})
        return GitRequest(url=f"{remote.lfs_url}/objects/batch", body=batch.encode(), headers=_LFS_TYPES)
    if commit:
        return command_request(remote, "fetch", commit, ("deepen 1", f"want {commit}", "done"))
    return GitRequest(url=f"{remote.url.rstrip('/')}/info/refs?service=git-upload-pack")


async def _drain(response: aiohttp.ClientResponse) -> None:
    """Discard the body of an answer. Raise ClientError if the connection breaks before its end."""
    with suppress(TimeoutError):  # a healthy server may need longer for a large pack
        while await response.content.readany():
            pass


def _answer_of(response: aiohttp.ClientResponse) -> GitAnswer:
    status = response.status
    headers = response.headers
    if status == 200:
        is_git = response.content_type.startswith("application/x-git-upload-pack-")
        return GitAnswer.SERVES if is_git else GitAnswer.OTHER_PAGE
    is_limited = status == 403 and ("Retry-After" in headers or headers.get("X-RateLimit-Remaining") == "0")
    if is_limited or _is_temporary(status):
        return GitAnswer.OUTAGE
    return GitAnswer.NEEDS_LOGIN if status in {401, 404} else GitAnswer.REFUSES


def _is_temporary(status: int) -> bool:
    return status in {408, 429} or (status >= 500 and status != 501)  # 501: the server has no LFS
