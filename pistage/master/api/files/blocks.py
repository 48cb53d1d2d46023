"""API routes for file blocks: agents upload and download artifacts and caches, and masters replicate them.

Files are stored in blocks, each named by its SHA-256 digest. A bundle is the digest that identifies all files of one
artifact or cache. To restore a cache, an agent first asks a `find` route for its bundle, and then downloads the blocks.
To store one, it asks which blocks are missing, and uploads those.

An agent that joined with a join token may access only its own tasks' files, which `own_files` checks and grants. Only
for such an agent does `request[AGENT]` hold its id, and `invited_in(request)` return its id and credential.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from enum import Enum, auto
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.core import limits
from pistage.core.commands import RemoveCaches, versions
from pistage.core.plans.tools import TOOLS_KEY
from pistage.errors import Code, PistageError
from pistage.master.agents.credentials import invited_in
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.api.declaration import By, Route, summary
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.files.transport import BLOCKS_PATH
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import assignment_queries, file_queries, image_queries
from pistage.master.web import http
from pistage.master.web.authentication import AGENT
from pistage.master.web.permissions import Permission
from pistage.value import Mutable
from pistage.wire.block_compression import ACCEPTS_COMPRESSED, plain_block
from pistage.wire.stored_files import (
    CacheRequest,
    FoundCache,
    FoundLayers,
    ImageRequest,
    LayersRequest,
    UploadRequest,
    pack_fields,
    unpack_digests,
    unpack_fields,
)

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_MSGPACK: Final = "application/msgpack"
_NO_LAYERS: Final = ""  # the `bundle` of the answer if a build starts without cached layers
_TRANSFER_TIMEOUT_S: Final = limits.REQUEST_HEADER_TIMEOUT_S + limits.BLOCK_BYTES_MAX / limits.BLOCK_RATE_MIN_BYTES_S


class AgentFileHandlers(Mutable, kw_only=False):
    """The routes with which agents store and read artifacts and caches.

    An agent that has the cluster token may access any block. An agent that joined with a join token may access only the
    blocks of its own tasks.
    """

    replica: Replica
    own_files: AgentFileAccess
    files: FileStorage

    @Route("POST", "/agent/v1/uploads", Permission.AGENT, By.LEADER_READ)
    @summary("Check whether an attempt may store an artifact or a cache of this size: 204, or 413 with the reason.")
    async def upload(self, request: web.Request) -> web.Response:
        asked = unpack_fields(UploadRequest, await http.read_body(request))
        await self.files.quotas.check(asked, request.get(AGENT))
        return web.Response(status=204)

    @Route("POST", "/agent/v1/blocks/missing", Permission.AGENT, By.THIS_MASTER)
    @summary("List which of the given blocks must be uploaded. The others are retained for `upload_grace`.")
    async def missing(self, request: web.Request) -> web.Response:
        if (agent := invited_in(request)) is not None:
            await self.own_files.refuse_unless_storing(agent)
        digests = unpack_digests(await http.read_body(request))
        if agent is None:
            missing = await self.files.blocks.missing(digests)
        else:
            missing = await self.own_files.missing(agent, digests)
        return web.Response(body=wire.pack_value(missing), content_type=_MSGPACK)

    @Route("PUT", "/agent/v1/blocks/{digest}", Permission.AGENT, By.THIS_MASTER)
    @summary(
        "Store a block, plain or compressed with zstd, on two masters or the only one. 507 if their disks are full."
    )
    async def put(self, request: web.Request) -> web.Response:
        digest = digest_in(request)
        if (agent := invited_in(request)) is not None:
            await self.own_files.refuse_unless_storing(agent)
        async with self.files.blocks.slots:
            await self.files.blocks.put(digest, await block_in(request, self.replica))
        if agent is not None:
            await self.own_files.note_sent(agent, digest)
        return web.Response(status=204)

    @Route("GET", "/agent/v1/blocks/{digest}", Permission.AGENT, By.THIS_MASTER, query=ACCEPTS_COMPRESSED)
    @summary("Download a block, from whichever master has it. With ?compressed=1, it may be compressed with zstd.")
    async def get(self, request: web.Request) -> web.StreamResponse:
        digest = digest_in(request)
        if (agent := invited_in(request)) is not None:
            await self.own_files.refuse_foreign_block(agent, digest)
        async with self.files.blocks.slots:
            as_stored = http.is_set(request, ACCEPTS_COMPRESSED)
            return await _send_block(request, await self.files.blocks.get(digest, as_stored=as_stored))

    @Route("POST", "/agent/v1/caches/find", Permission.AGENT, By.LEADER_READ)
    @summary("Find the cache to restore for a step: the one with the same file hash, or else the newest for its key.")
    async def find_cache(self, request: web.Request) -> web.Response:
        wanted = unpack_fields(CacheRequest, await http.read_body(request))
        async with self.replica.reader.snapshot() as snapshot:
            agent_id = request.get(AGENT)
            attempt = await _running_attempt(snapshot, request, wanted)
            # `older_than` excludes the caches that other runs have saved since that attempt was assigned.
            older_than = wanted.attempt_id if wanted.skips_concurrent else None
            found = await file_queries.best_cache(snapshot, attempt, wanted.key, wanted.files_hash, older_than)
            policy = await _load_cache_policy(snapshot, attempt, wanted)
        if agent_id is not None:
            await self.own_files.refuse_foreign_cache(wanted.attempt_id, wanted.key)
        if found is not None and policy is not _CachePolicy.RESTORE and found["run_id"] != attempt.run_id:
            if policy is _CachePolicy.REMOVE:
                await self._remove_if_own(found, attempt)
            found = None
        if found is None:
            raise PistageError(Code.NOT_FOUND, f"there is no cache {wanted.key!r} yet")
        if agent_id is not None:
            await self.own_files.let_read(wanted.attempt_id, found["bundle"])
        self.files.retention.note_use(found)
        answer = FoundCache(bundle=found["bundle"], is_exact=bool(found["is_exact"]))
        return web.Response(body=pack_fields(answer), content_type=_MSGPACK)

    @Route("POST", "/agent/v1/images/find", Permission.AGENT, By.READ)
    @summary("Find a built image that was not pushed, if the attempt may use it.")
    async def find_image(self, request: web.Request) -> web.Response:
        wanted = unpack_fields(ImageRequest, await http.read_body(request))
        async with self.replica.reader.snapshot() as snapshot:
            attempt = await _running_attempt(snapshot, request, wanted)
            found = await image_queries.find_image(snapshot, attempt, wanted.digest)
        if AGENT in request:
            await self.own_files.let_read(wanted.attempt_id, found.bundle)
        return web.Response(body=pack_fields(found), content_type=_MSGPACK)

    @Route("POST", "/agent/v1/layers/find", Permission.AGENT, By.LEADER_READ)
    @summary("Find the layers for a build: those of the same step, or else the newest that had the same secrets.")
    async def find_layers(self, request: web.Request) -> web.Response:
        wanted = unpack_fields(LayersRequest, await http.read_body(request))
        async with self.replica.reader.snapshot() as snapshot:
            attempt = await _running_attempt(snapshot, request, wanted)
            task = await assignment_queries.task_of_attempt(snapshot, wanted.attempt_id)
            if task is None or not task.has_build:
                raise PistageError(Code.FORBIDDEN, "this task builds no image")
            # Layers can contain secrets, so builds share a scope only if their secrets have the same values. Layers are
            # cached under "SCOPE:STEP". Any layers of the scope can be used, and the step's own come first.
            scope = self.own_files.layer_scope(task, wanted.secrets)
            files_hash = f"{scope}:{wanted.build}"
            caches = await image_queries.layers(snapshot, attempt, f"{scope}:", files_hash)
        bundle = _NO_LAYERS
        if task.renews_layers:  # the option `--fresh`
            await self._remove_layers_of_other_runs(caches, attempt)
        elif caches:
            best = caches[0]
            self.files.retention.note_use(best)
            bundle = best["bundle"]
            if AGENT in request:
                await self.own_files.let_read(wanted.attempt_id, bundle)
        # The scope serves the agent as a digest of the secrets that is safe to store.
        answer = FoundLayers(bundle=bundle, files_hash=files_hash, secrets=scope)
        return web.Response(body=pack_fields(answer), content_type=_MSGPACK)

    async def _remove_layers_of_other_runs(self, caches: Sequence[Row], attempt: file_queries.StoringAttempt) -> None:
        """Remove the layers that other runs cached for this ref, even if this run will store no replacement."""
        await self._remove_caches(
            [cache for cache in caches if cache["git_ref"] == attempt.git_ref and cache["run_id"] != attempt.run_id]
        )

    async def _remove_if_own(self, cache: Row, attempt: file_queries.StoringAttempt) -> None:
        """Remove a cache if it has the attempt's Git ref and trust level. An attempt can also read other caches."""
        if cache["git_ref"] == attempt.git_ref and cache["is_untrusted"] == attempt.is_untrusted:
            await self._remove_caches([cache])

    async def _remove_caches(self, caches: Sequence[Row]) -> None:
        for start in range(0, len(caches), limits.STORED_REMOVALS_MAX):
            batch = caches[start : start + limits.STORED_REMOVALS_MAX]
            await self.replica.propose(RemoveCaches(keys=tuple(map(file_queries.cache_key, batch))))


class PeerBlockHandlers(Mutable, kw_only=False):
    """The routes with which other masters upload and download blocks, the chunks in which artifacts and caches are
    stored.

    They access only this master's own disk.
    """

    replica: Replica
    files: FileStorage

    @Route("POST", BLOCKS_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("List which of the given blocks this master has.")
    async def held(self, request: web.Request) -> web.Response:
        self._refuse_other_cluster(request)
        held = await self.files.blocks.held_here(unpack_digests(await http.read_body(request)))
        return web.Response(body=wire.pack_value(held), content_type=_MSGPACK)

    @Route("PUT", BLOCKS_PATH + "/{digest}", Permission.PEER, By.THIS_MASTER)
    @summary("Store a block on this master.")
    async def put(self, request: web.Request) -> web.Response:
        self._refuse_other_cluster(request)
        async with self.files.blocks.peer_slots:
            await self.files.blocks.put_here(digest_in(request), await block_in(request, self.replica))
        return web.Response(status=204)

    @Route("GET", BLOCKS_PATH + "/{digest}", Permission.PEER, By.THIS_MASTER)
    @summary("Download a block from this master's disk.")
    async def get(self, request: web.Request) -> web.StreamResponse:
        self._refuse_other_cluster(request)
        async with self.files.blocks.peer_slots:
            data = await self.files.blocks.get_here(digest_in(request), as_stored=True)
            if data is None:
                raise PistageError(Code.NOT_FOUND, "this master does not have that block")
            return await _send_block(request, data)

    def _refuse_other_cluster(self, request: web.Request) -> None:
        """Reject a request from a master of another cluster. `group` is the id of the sender's Raft group."""
        if request.query.get("group") != self.replica.identity.group_id:
            raise PistageError(Code.CONFLICT, "this master belongs to another cluster")


def digest_in(request: web.Request) -> bytes:
    name = request.match_info["digest"]
    if _DIGEST.fullmatch(name) is None:
        raise PistageError(Code.USAGE, "a block is named by its SHA-256: 64 hexadecimal digits in lower case")
    return bytes.fromhex(name)


async def block_in(request: web.Request, replica: Replica) -> bytes:
    """Read an uploaded block, which may be compressed.

    Older masters take a compressed block for a damaged one. Until all masters are upgraded, the block is decompressed.
    """
    data = await http.read_body(request, bytes_max=limits.BLOCK_BYTES_MAX, rate=limits.BLOCK_RATE_MIN_BYTES_S)
    if replica.command_version >= versions.COMPRESSED_BLOCKS_SINCE:
        return data
    plain = await asyncio.to_thread(plain_block, digest_in(request), data)
    return plain or data  # a damaged block has no plain form: pass it on, and the store rejects it


class _CachePolicy(Enum):
    """What an attempt does with a cache that another run has stored."""

    RESTORE = auto()
    IGNORE = auto()
    REMOVE = auto()


async def _load_cache_policy(
    snapshot: Snapshot, attempt: file_queries.StoringAttempt, wanted: CacheRequest
) -> _CachePolicy:
    """Return `RESTORE`, except for the cache of a task's installed tools in a run with the option `--fresh`."""
    is_tools = wanted.key == TOOLS_KEY and wanted.files_hash.startswith(TOOLS_KEY)
    if not is_tools:
        return _CachePolicy.RESTORE
    task = await assignment_queries.task_of_attempt(snapshot, wanted.attempt_id)
    is_manual = await file_queries.is_manual(snapshot, attempt.run_id)
    if task is None or not task.renews_layers:  # `renews_layers` is `--fresh`, and covers tools too
        return _CachePolicy.RESTORE
    # A manual run, whose inputs a user chooses, never stores a cache. It removes the old one instead of replacing it,
    # so that later runs get fresh tools too.
    if is_manual and not task.keeps_cached_tools:
        return _CachePolicy.REMOVE
    return _CachePolicy.IGNORE


async def _running_attempt(
    snapshot: Snapshot, request: web.Request, wanted: CacheRequest | ImageRequest | LayersRequest
) -> file_queries.StoringAttempt:
    """Return the attempt that a request names by its id and fencing token. Raise PistageError unless it is running."""
    return await file_queries.storing_attempt(snapshot, wanted.attempt_id, wanted.fence, request.get(AGENT))


async def _send_block(request: web.Request, data: bytes) -> web.StreamResponse:
    """Send a block of stored file data as the HTTP response.

    This returns only once the block is sent, because it occupies memory until then.
    """
    response = web.StreamResponse(headers={"Content-Length": str(len(data))})
    response.content_type = "application/octet-stream"
    await http.begin(request, response)
    try:
        async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
            async for part in http.in_parts(data):
                await response.write(part)
            await response.write_eof()
    except TimeoutError:
        request.protocol.force_close()
    return response
