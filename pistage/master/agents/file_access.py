"""Access control for artifact and cache blocks, for agents that used a join token.

Such an agent may access only the files that its running tasks start with, and the files that it uploaded itself.

A bundle is one stored set of files, such as an artifact or cache. It consists of blocks, and is named by the hex digest
of its root block. An upload receipt records that an agent has sent a block, and so knows its contents. The masters
accept a new bundle from the agent only if it has receipts for all its blocks. Otherwise, an agent that learned a digest
could claim another task's files as its own artifact, and then download them.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from sqlite3 import Row
from typing import Final

from pistage.core.commands import ArtifactStored, AttemptEvent, CacheStored, Finished
from pistage.core.model import Result, State
from pistage.core.plans.build_storage import IMAGE_ARTIFACT, LAYERS_KEY, layers_prefix
from pistage.core.plans.git import STORED_CHECKOUT
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.plans.tools import TOOLS_KEY
from pistage.errors import Code, PistageError
from pistage.master.agents.credentials import InvitedAgent
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.files.receipts import UploadReceipts
from pistage.master.files.store import BlockStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import (
    assignment_queries,
    attempt_queries,
    file_queries,
    image_queries,
    invitation_queries,
)
from pistage.master.state.queries.repositories import checkout_queries
from pistage.value import Mutable, field, replace
from pistage.wire import StoredFiles
from pistage.wire.bundles import unpack_root

log = logging.getLogger(__name__)

_ATTEMPTS_KEPT: Final = 1_000  # attempts whose readable blocks are cached; others are looked up in the state again
_DIGESTS_KEPT: Final = 250_000  # for all those attempts together; about 25 MiB


class _ReadGrants(Mutable, kw_only=False):
    """The bundles that one attempt may download, and the digests of all their blocks."""

    bundles: set[str] = field(default_factory=set)
    digests: set[bytes] = field(default_factory=set)


class AgentFileAccess:
    """Decides which blocks an agent that used a join token may read, upload and reference in its reports.

    `token` is the cluster token, if there is one.
    """

    def __init__(self, replica: Replica, blocks: BlockStore, token: str | None) -> None:
        self._replica = replica
        self.blocks = blocks
        self._hmac_key = (token or "").encode("utf-8", "surrogateescape")  # for the keyed hash in `layer_scope`
        self._receipts = UploadReceipts(blocks, token)
        self._grants: OrderedDict[str, _ReadGrants] = OrderedDict()  # by attempt id, most recently used last

    # --- reading ------------------------------------------------------------------------------------------------

    async def refuse_foreign_block(self, agent: InvitedAgent, digest: bytes) -> None:
        """Raise PistageError `forbidden` unless a task running on the agent may read the block.

        The error does not reveal whether the block exists.
        """
        if not await self._may_read(agent, digest):
            await until_fresh(self._replica)  # the task may have just been assigned, and this master may be lagging
            if not await self._may_read(agent, digest):
                raise PistageError(Code.FORBIDDEN, "no task that runs on this agent has this block")

    async def refuse_foreign_cache(self, attempt_id: str, key: str) -> None:
        """Raise PistageError `forbidden` unless a step of the attempt declares a cache with this key."""
        if key not in _cache_keys(await self._task_of(attempt_id)):
            raise PistageError(Code.FORBIDDEN, "no step of this task has a cache with this key")

    def layer_scope(self, task: Task, secrets: str) -> str:
        """Return the prefix of the `files_hash` under which an image build's layers are cached.

        `secrets` is the agent's hash of the values of the build's secrets, or "". Layers can contain secrets, so builds
        with different values get different prefixes.
        """
        prefix = layers_prefix(task)
        if not secrets:
            return prefix
        keyed_hash = hmac.digest(self._hmac_key, f"{prefix} {secrets}".encode(), "sha256").hex()
        return prefix + keyed_hash[:32]

    async def let_read(self, attempt_id: str, bundle: str) -> None:
        """Allow an attempt to download all data of one artifact or cache, identified by the digest `bundle`.

        The permission is remembered, so the download can finish even if the artifact or cache is replaced in the
        meantime.
        """
        grants = self._grants.setdefault(attempt_id, _ReadGrants())
        self._grants.move_to_end(attempt_id)
        if len(self._grants) > _ATTEMPTS_KEPT:
            self._grants.popitem(last=False)
        if bundle not in grants.bundles:
            with suppress(ValueError):
                # Allow the root block even if it is lost, so that the agent learns of the loss instead of being denied
                # access.
                grants.digests.add(bytes.fromhex(bundle))
            grants.digests.update(await self._digests_in(bundle))
            grants.bundles.add(bundle)
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        """Evict the least recently used attempts until the digests fit their limit. The newest attempt always stays."""
        excess = sum(len(grants.digests) for grants in self._grants.values()) - _DIGESTS_KEPT
        while excess > 0 and len(self._grants) > 1:
            _, evicted = self._grants.popitem(last=False)
            excess -= len(evicted.digests)

    async def _may_read(self, agent: InvitedAgent, digest: bytes) -> bool:
        attempts = await self._attempts_of(agent)
        # Try the cached permissions first. Then load the attempts' bundles one by one, until one has the block.
        if any(self._is_readable(attempt["id"], digest) for attempt in attempts):
            return True
        for attempt in attempts:
            for bundle in await self._readable_bundles_of(attempt):
                await self.let_read(attempt["id"], bundle)
                if self._is_readable(attempt["id"], digest):
                    return True
        return False

    def _is_readable(self, attempt_id: str, digest: bytes) -> bool:
        return attempt_id in self._grants and digest in self._grants[attempt_id].digests

    async def _readable_bundles_of(self, attempt: Row) -> list[str]:
        """Return the digests of the stored file sets that an attempt may download.

        These are the input files and artifacts that the attempt starts with, and the caches that its steps may restore.
        """
        task = await self._task_of(attempt["id"])
        if task is None:
            return []
        bundles: list[str] = []
        async with self._replica.reader.single() as snapshot:
            if assignment_queries.uses_built_images(task):
                bundles += (await image_queries.images_of_run(snapshot, attempt["run_id"])).values()
            checkout = await checkout_queries.stored_bundle(snapshot, attempt["id"], task)
            if checkout:
                bundles.append(checkout)
            with suppress(PistageError):  # a finished attempt, or missing files, must not block other attempts
                bundles += await _caches_of(snapshot, attempt, task)
                bundles += [files.bundle for files in await _files_at_start(snapshot, attempt, task)]
        return bundles

    async def files_of(self, agent_id: str, attempt_id: str) -> tuple[StoredFiles, ...]:
        """Return the artifacts and checkpoints that an unfinished attempt starts with. May raise PistageError."""
        task = await self._task_of(attempt_id)
        if task is None or not (task.files or task.artifacts):
            return ()
        async with self._replica.reader.single() as snapshot:
            for row in await attempt_queries.held_by(snapshot, agent_id):
                if row["id"] == attempt_id:
                    return await _files_at_start(snapshot, row, task)
        return ()

    async def has_reusable_artifacts(self, attempt_id: str) -> bool:
        """Return whether the attempt's task has `reuse` and stores artifacts, which later runs may then reuse."""
        task = await self._task_of(attempt_id)
        return task is not None and task.reuse is not None and bool(task.artifacts)

    # --- storing ------------------------------------------------------------------------------------------------

    async def refuse_unless_storing(self, agent: InvitedAgent) -> None:
        """Raise PistageError `forbidden` unless a task running on the agent stores an artifact, cache or checkout."""
        if not await self._is_storing(agent):
            await until_fresh(self._replica)
            if not await self._is_storing(agent):
                raise PistageError(Code.FORBIDDEN, "no task that runs on this agent stores files")

    async def _is_storing(self, agent: InvitedAgent) -> bool:
        for attempt in await self._attempts_of(agent):
            task = await self._task_of(attempt["id"])
            if not task:
                continue
            stores_files = task.artifacts or task.has_build or _cache_keys(task)
            if stores_files or await self._checkout_name_of(attempt, task):
                return True
        return False

    async def note_sent(self, agent: InvitedAgent, digest: bytes) -> None:
        """Record that the agent uploaded this block of artifact or cache data, by storing a receipt for it.

        Raises the same errors as `BlockStore.put`.
        """
        await self._receipts.issue(agent.credential, digest)

    async def missing(self, agent: InvitedAgent, digests: Sequence[bytes]) -> list[bytes]:
        """Return the digests of those artifact or cache data blocks that the agent still has to upload.

        A block that only other agents have uploaded is reported as missing too. The result therefore does not reveal
        what others have stored.
        """
        with_receipt = await self._receipts.issued(agent.credential, digests)
        for attempt in await self._attempts_of(agent):
            with_receipt |= await self._issue_layer_receipts(agent, attempt, digests, with_receipt)
        # A receipt does not help if the masters no longer have the block.
        with_receipt.difference_update(await self.blocks.missing(with_receipt))
        return [digest for digest in dict.fromkeys(digests) if digest not in with_receipt]

    async def _issue_layer_receipts(
        self, agent: InvitedAgent, attempt: Row, digests: Sequence[bytes], with_receipt: set[bytes]
    ) -> set[bytes]:
        """If the attempt builds an image, issue the missing receipts for the `digests` it may read, and return those.

        A build stores all its layers, including those that it restored from the cache. It may download those blocks
        anyway, so it need not upload them.
        """
        readable = {
            digest for digest in digests if digest not in with_receipt and self._is_readable(attempt["id"], digest)
        }
        if not readable:
            return set()
        task = await self._task_of(attempt["id"])
        if task is None or not task.has_build:
            return set()
        for digest in readable:
            await self.note_sent(agent, digest)
        return readable

    # --- referencing files in events ---

    async def checked(self, agent: InvitedAgent, events: Sequence[AttemptEvent]) -> tuple[AttemptEvent, ...]:
        """Filter an agent's reports so that it cannot claim an artifact or cache that it does not own.

        `events` are the reported events, and the accepted ones are returned. An event that claims such a cache is
        dropped. An event that claims such an artifact is replaced with an event that marks the attempt lost, because
        the attempt must not succeed without its artifact.

        Raises PistageError `unavailable` if ownership cannot be checked at the moment.
        """
        results = [await self._check_event(agent, event) for event in events]
        return tuple(event for event in results if event is not None)

    async def _check_event(self, agent: InvitedAgent, event: AttemptEvent) -> AttemptEvent | None:
        """Return `event` if it is acceptable. Otherwise return its replacement, or None to drop it."""
        if not isinstance(event, ArtifactStored | CacheStored):
            return event
        attempt = next((row for row in await self._attempts_of(agent) if row["id"] == event.attempt_id), None)
        if attempt is None:  # events of a finished attempt are not recorded anyway
            return event
        if await self._may_claim(agent, attempt, event):
            return event
        log.warning("agent=%s attempt=%s reported files that it has not uploaded", agent.agent_id, event.attempt_id)
        return await self._replacement_for_false_claim(attempt, event)

    async def _replacement_for_false_claim(self, attempt: Row, event: ArtifactStored | CacheStored) -> Finished | None:
        """Return an event that marks the attempt lost, or None if it is enough to drop `event`."""
        if isinstance(event, CacheStored) or event.name.startswith(STORED_CHECKOUT):
            return None  # the attempt can succeed without its cache or stored checkout
        async with self._replica.reader.single() as snapshot:
            # After a restart, an agent repeats its events, including checkpoints whose receipts were deleted long ago.
            if await file_queries.is_recorded(snapshot, attempt["run_id"], event):
                return None
        reason = "its agent reported an artifact with files that it did not upload"
        result = Result(state=State.LOST, failure=FailureClass.LOST, reason=reason)
        return Finished(at=event.at, attempt_id=event.attempt_id, fence=event.fence, result=result)

    async def _may_claim(self, agent: InvitedAgent, attempt: Row, event: ArtifactStored | CacheStored) -> bool:
        """Return whether the task declares the event's files, and the agent either uploaded them or may read them."""
        task = await self._task_of(event.attempt_id)
        if task is None or not await self._is_declared(attempt, task, event):
            return False
        if await self._predates_receipts(agent, attempt):
            return True
        digests = await self._digests_in(event.bundle)
        if digests and await self._receipts.has_all(agent.credential, digests):
            return True
        # A bundle that the attempt may download, such as an unchanged cache, needs no receipts.
        readable = self._grants.get(event.attempt_id, _ReadGrants()).bundles
        return event.bundle in readable or event.bundle in await self._readable_bundles_of(attempt)

    async def _predates_receipts(self, agent: InvitedAgent, attempt: Row) -> bool:
        """Return whether an attempt may have uploaded its files to older masters, which stored no receipts.

        A credential's `granted_from` is the Raft log index from which its agent needs receipts, or None if it needs
        none yet. An attempt's `fence` is the log index of its assignment.
        """
        async with self._replica.reader.single() as snapshot:
            credential = await invitation_queries.credential(snapshot, agent.credential)
        granted_from: int | None = None if credential is None else credential["granted_from"]
        assigned_at: int = attempt["fence"]
        return granted_from is None or assigned_at < granted_from

    async def _is_declared(self, attempt: Row, task: Task, event: ArtifactStored | CacheStored) -> bool:
        """Return whether the task is meant to store a cache with the event's key, or an artifact with its name.

        The cached layers of all image builds have the key `LAYERS_KEY`. Their `files_hash` starts with that text too,
        which sets them apart from the caches of steps.
        """
        if isinstance(event, CacheStored):
            if event.files_hash.startswith(LAYERS_KEY):
                return task.has_build and event.key == LAYERS_KEY and event.files_hash.startswith(layers_prefix(task))
            return event.key in _cache_keys(task)
        if event.name.startswith(STORED_CHECKOUT):
            return event.name == await self._checkout_name_of(attempt, task)
        is_image = task.has_build and event.name.startswith(IMAGE_ARTIFACT)
        return is_image or any(artifact.name == event.name for artifact in task.artifacts)

    # --- shared queries ---

    async def _attempts_of(self, agent: InvitedAgent) -> list[Row]:
        async with self._replica.reader.single() as snapshot:
            return await attempt_queries.held_by(snapshot, agent.agent_id)

    async def _task_of(self, attempt_id: str) -> Task | None:
        async with self._replica.reader.single() as snapshot:
            return await assignment_queries.task_of_attempt(snapshot, attempt_id)

    async def _checkout_name_of(self, attempt: Row, task: Task | None) -> str:
        """Return the artifact name under which the attempt stores its checkout, or "" if it stores none."""
        async with self._replica.reader.single() as snapshot:
            return await checkout_queries.name_to_store(snapshot, attempt["id"], task)

    async def _digests_in(self, bundle: str) -> list[bytes]:
        """Return the digests of all data blocks of one stored artifact or cache.

        `bundle` is the hex digest of its root block, which lists the other blocks and is included in the result.
        Returns an empty list if there is no such root block.
        """
        try:
            digest = bytes.fromhex(bundle)
            root = await asyncio.to_thread(unpack_root, await self.blocks.get(digest))
        except ValueError:
            return []
        except PistageError as error:
            if error.code not in {Code.NOT_FOUND, Code.INVALID}:
                raise
            return []
        return [digest, *(block.digest for block in (*root.entries, *root.contents))]


def _cache_keys(task: Task | None) -> set[str]:
    if task is None:
        return set()
    keys = set()
    for step in task.steps():
        if step.cache:
            keys.add(step.cache.key)
        if step.tools:
            keys.add(TOOLS_KEY)
    return keys


async def _files_at_start(snapshot: Snapshot, attempt: Row, task: Task) -> tuple[StoredFiles, ...]:
    job = replace(task, name=attempt["name"])  # a matrix job needs its own name, not that of its matrix
    return await file_queries.files_at_start(snapshot, attempt["run_id"], job)


async def _caches_of(snapshot: Snapshot, attempt: Row, task: Task) -> list[str]:
    """Return the digests of all stored caches that an attempt's steps could restore, newest first."""
    # The attempt is one of the requesting agent's own, so the query need not check the agent.
    storing = await file_queries.storing_attempt(snapshot, attempt["id"], attempt["fence"], agent_id=None)
    found = [
        await file_queries.best_cache(snapshot, storing, key, files_hash)
        for key in sorted(_cache_keys(task))
        for files_hash in await file_queries.cache_hashes(snapshot, storing.project, key)
    ]
    if task.has_build:
        found += await image_queries.layers(snapshot, storing, layers_prefix(task))
    return list(dict.fromkeys(cache["bundle"] for cache in found if cache is not None))
