"""Compatibility shim for the ways in which a private engine of release 0.5.0 reached registries."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Final

import aiohttp
from aiohttp import web
from yarl import URL

from pistage.agent.runtimes.common.registry.references import DIGEST
from pistage.config.addresses import is_loopback

_API: Final = re.compile(
    rf"/v2/(([a-z0-9][a-z0-9._-]*/)+(manifests/\w[\w.:-]*|blobs/({DIGEST})|blobs/uploads/(\w[\w.=-]*)?))?", re.ASCII
)
_REALM: Final = re.compile(r'realm="http://[^/"]+(/[^"?]*)')
_HOP_BY_HOP: Final = frozenset({"connection", "keep-alive", "transfer-encoding", "upgrade", "expect", "te"})
_SILENCE_MAX_S: Final = 300.0  # a registry may verify a large upload before it responds


class LoopbackRegistry:
    """Forwards requests of the registry API to `registry`, over plain HTTP. Credentials pass through."""

    def __init__(self, registry: str) -> None:
        self._registry = registry
        self._realm = ""  # the path at which the registry issues tokens

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        path = request.rel_url.raw_path
        if request.method == "DELETE" or not (_API.fullmatch(path) or path == self._realm):
            return web.Response(status=403, text="the agent forwards only pushes and pulls to this port")
        response = web.StreamResponse()
        try:
            await self._forward(request, response)
        except aiohttp.ClientError, OSError, TimeoutError:
            if not response.prepared:
                error = {"code": "UNAVAILABLE", "message": f"no HTTP registry answers at {self._registry} on the agent"}
                return web.json_response({"errors": [error]}, status=400)  # engines would retry a 502 for long
            if request.transport is not None:
                request.transport.abort()
        return response

    async def _forward(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        timeout = aiohttp.ClientTimeout(connect=_SILENCE_MAX_S, sock_read=_SILENCE_MAX_S)
        async with (
            aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as session,
            session.request(
                request.method,
                URL(f"http://{self._registry}{request.rel_url.raw_path_qs}", encoded=True),
                headers=[one for one in request.headers.items() if one[0].lower() not in _HOP_BY_HOP],
                data=request.content.iter_any() if request.body_exists else None,
                allow_redirects=False,
                skip_auto_headers=("Accept-Encoding", "Content-Type"),
            ) as answer,
        ):
            if realm := _REALM.search(answer.headers.get("WWW-Authenticate", "")):
                self._realm = realm[1]
            response.set_status(answer.status)
            response.headers.extend([one for one in answer.headers.items() if one[0].lower() not in _HOP_BY_HOP])
            response.force_close()
            await response.prepare(request)
            async for chunk in answer.content.iter_any():
                await response.write(chunk)


def mirror_files(mirrors: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the paths and contents of the files that make the engine pull through mirrors, except those on loopback.

    Pushes go to the registry itself. They use an entry only if it names that registry, for example without TLS.
    """
    for registry, address in mirrors.items():
        url = URL(address)
        if not is_loopback(url.host or ""):
            capabilities = ["pull", "resolve", *(["push"] if url.raw_authority == registry else [])]
            hosts = f"[host.{json.dumps(address)}]\ncapabilities = {json.dumps(capabilities)}\n"
            yield f"/etc/docker/certs.d/{registry}/hosts.toml", hosts
