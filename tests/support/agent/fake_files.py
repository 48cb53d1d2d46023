"""An in-memory fake of the masters' artifact and cache storage. `test_transfers.py` checks it against a real master."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from aiohttp import web

from pistage import wire
from pistage.core import limits
from pistage.core.commands import ArtifactStored, AttemptEvent, CacheStored
from pistage.wire.block_compression import plain_block
from pistage.wire.bundles import BundleEntry, BundleRoot, block_of, unpack_entries, unpack_root
from pistage.wire.stored_files import (
    CacheRequest,
    FoundCache,
    UploadRequest,
    pack_fields,
    unpack_digests,
    unpack_fields,
)


@dataclass
class FakeFiles:
    """Stores blocks by hex digest, and caches by key and hash with the newest last."""

    blocks: dict[str, bytes] = field(default_factory=dict)
    caches: dict[tuple[str, str], str] = field(default_factory=dict)
    uploads: list[UploadRequest] = field(default_factory=list)
    calls: Counter[str] = field(default_factory=Counter)
    delayed: Counter[str] = field(default_factory=Counter)
    most_delayed: Counter[str] = field(default_factory=Counter)  # the most calls that `delay_s` has held at once
    size_max: int = 1 << 40
    received_bytes: int = 0
    is_full: bool = False
    is_older: bool = False  # accept no compressed blocks, like the masters of version 0.4
    is_silent: bool = False  # do not respond to requests for missing blocks
    delay_s: float = 0.0  # the link's round-trip time
    changed: Callable[[], None] = lambda: None

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/agent/v1/uploads", self._upload),
            web.post("/agent/v1/blocks/missing", self._missing),
            web.put("/agent/v1/blocks/{name}", self._put),
            web.get("/agent/v1/blocks/{name}", self._get),
            web.post("/agent/v1/caches/find", self._find),
        ]

    def hear(self, event: AttemptEvent) -> None:
        """Process an agent's event, and assert that the bundle it names is stored."""
        if isinstance(event, ArtifactStored | CacheStored):
            root, entries = self.read(event.bundle)
            assert (root.size, root.files) == (event.size, event.files)
            assert sum(entry.size for entry in entries) == root.size == sum(one.length for one in root.contents)
            assert all(one.name in self.blocks for one in root.contents)
        if isinstance(event, CacheStored):
            self.caches.pop((event.key, event.files_hash), None)
            self.caches[event.key, event.files_hash] = event.bundle

    def read(self, bundle: str) -> tuple[BundleRoot, list[BundleEntry]]:
        root = unpack_root(self.blocks[bundle])
        return root, unpack_entries([self.blocks[block.name] for block in root.entries])

    def contents(self, bundle: str) -> dict[str, bytes]:
        """Return the files of a bundle by path."""
        root, entries = self.read(bundle)
        data = b"".join(self.blocks[block.name] for block in root.contents)
        found, at = {}, 0
        for entry in entries:
            if entry.kind == 0:
                found[entry.path] = data[at : at + entry.size]
                at += entry.size
        return found

    async def _body(self, request: web.Request, call: str) -> bytes:
        self.calls[call] += 1
        self.changed()
        body = await request.read()
        if self.delay_s:
            self.delayed[call] += 1
            self.most_delayed |= self.delayed
            await asyncio.sleep(self.delay_s)
            self.delayed[call] -= 1
        return body

    async def _upload(self, request: web.Request) -> web.Response:
        upload = unpack_fields(UploadRequest, await self._body(request, "upload"))
        self.uploads.append(upload)
        return _problem(413, "the run has too much") if upload.size > self.size_max else web.Response(status=204)

    async def _missing(self, request: web.Request) -> web.Response:
        digests = unpack_digests(await self._body(request, "missing"))
        missing = [digest for digest in dict.fromkeys(digests) if digest.hex() not in self.blocks]
        return web.Response(body=wire.pack_value(missing))

    async def _put(self, request: web.Request) -> web.Response:
        data = await self._body(request, "put")
        assert len(data) <= limits.BLOCK_BYTES_MAX
        if self.is_full:
            return _problem(507, "the disk is full")
        self.received_bytes += len(data)
        name = request.match_info["name"]
        plain = data if self.is_older else plain_block(bytes.fromhex(name), data)
        if plain is None or block_of(plain).name != name:
            return _problem(422, "it was damaged")
        self.blocks[name] = plain
        return web.Response(status=204)

    async def _get(self, request: web.Request) -> web.Response:
        await self._body(request, "get")
        data = self.blocks.get(request.match_info["name"])
        if data is None and self.is_silent:
            return _problem(503, "the master is not ready")
        return _problem(404, "there is no such block") if data is None else web.Response(body=data)

    async def _find(self, request: web.Request) -> web.Response:
        wanted = unpack_fields(CacheRequest, await self._body(request, "find"))
        exact = self.caches.get((wanted.key, wanted.files_hash))
        newest = [bundle for (key, _), bundle in self.caches.items() if key == wanted.key]
        if not newest:
            return _problem(404, "there is no such cache")
        return web.Response(body=pack_fields(FoundCache(bundle=exact or newest[-1], is_exact=exact is not None)))


def _problem(status: int, detail: str) -> web.Response:
    return web.Response(status=status, text=json.dumps({"detail": detail}), content_type="application/problem+json")
