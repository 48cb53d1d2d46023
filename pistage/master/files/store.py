"""Replicated block store: writes each block to several masters, and reads it from any master with an intact copy."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, Protocol

from pistage import raft
from pistage.background import finish_even_if_cancelled
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.files.archived_blocks import ArchivedBlocks
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.placement import COPIES, belongs_to, placement_of
from pistage.wire.block_compression import plain_block

log = logging.getLogger(__name__)

_THREADS: Final = 4  # threads for reading, hashing, writing and syncing
_ASKED_AT_ONCE: Final = 1_000  # blocks checked in one thread call
_REMEMBERED_MAX: Final = 256  # how many failed archive reads are remembered
_AWAY_S: Final = 5.0  # how long an unresponsive master is tried last or skipped


class BlockGroup(Protocol):
    """The cluster membership information that `BlockStore` needs. `Replica` implements it."""

    @property
    def node_id(self) -> str: ...
    @property
    def membership(self) -> raft.Membership: ...


class BlockTransport(Protocol):
    """Accesses the blocks on another master's own disk.

    Methods raise PistageError, with the code `unavailable` if that master does not respond.
    """

    async def put(self, node_id: str, digest: bytes, data: bytes) -> None:
        """Store a block on the master `node_id`."""

    async def get(self, node_id: str, digest: bytes) -> bytes | None:
        """Read a block from the master `node_id`; return None if it does not have the block."""

    async def held(self, node_id: str, digests: Sequence[bytes]) -> Collection[bytes]:
        """Ask the master `node_id` which of these blocks it has, and return their digests.

        That master timestamps those blocks as newly uploaded, which postpones their garbage collection.
        """


class BlockStore:
    """Replicated storage for artifact and cache data, as blocks that are addressed by their digests.

    Blocks are written to and read from the masters' disks. If no master has a block, it is read from the object store
    `archive`, if one is configured. Call `close` on shutdown.
    """

    def __init__(
        self,
        group: BlockGroup,
        files: BlockFiles,
        transport: BlockTransport,
        archive: Callable[[], Awaitable[ArchivedBlocks]] | None = None,
    ) -> None:
        self._group = group
        self._files = files
        self._transport = transport
        self._archive = archive
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="files")
        self._away_until: dict[str, float] = {}  # by node id, monotonic seconds
        #: Blocks that recently could not be read from the archive. They are remembered because an existence check alone
        #: would report a damaged object as present.
        self._failed_archive_reads: deque[bytes] = deque(maxlen=_REMEMBERED_MAX)
        #: A request must hold a slot while it has a block in memory. Other requests wait, which stalls their
        #: connections.
        self.slots = asyncio.Semaphore(limits.BLOCKS_AT_ONCE)
        #: Separate slots for requests from other masters. Those requests never wait for another master, so two masters
        #: cannot deadlock.
        self.peer_slots = asyncio.Semaphore(limits.BLOCKS_AT_ONCE)

    def close(self) -> None:
        """Wait for the worker threads to finish."""
        self._threads.shutdown()

    # --- across the cluster ---

    async def put(self, digest: bytes, data: bytes) -> None:
        """Store a block, and return once enough masters have it on disk.

        Raises PistageError `storage` if too many disks are full, or `unavailable` if too few masters respond.
        """
        masters = iter(self._in_order(digest))
        copies = min(COPIES, len(self._group.membership.members))
        outcomes = await asyncio.gather(
            *(self._put_once(masters, digest, data) for _ in range(copies)), return_exceptions=True
        )
        for outcome in outcomes:
            if outcome is not None:  # `_put_once` returns None, so this is its exception
                raise outcome

    async def _put_once(self, masters: Iterator[str], digest: bytes, data: bytes) -> None:
        """Store one copy of a data block, trying the candidates in `masters` until one succeeds.

        To store several copies, concurrent calls share the same iterator, so that each copy goes to a different master.
        """
        refusal = PistageError(Code.UNAVAILABLE, "too few masters can store files now", hint="try again")
        for node_id in masters:
            try:
                if node_id == self._group.node_id:
                    return await self.put_here(digest, data)
                return await self._await_master(node_id, self._transport.put(node_id, digest, data))
            except PistageError as error:
                log.warning("master=%s did not store a block: %s", node_id, error)
                if error.code is not Code.UNAVAILABLE:
                    refusal = error
        raise refusal

    async def get(self, digest: bytes, *, as_stored: bool = False) -> bytes:
        """Read a block of artifact or cache data from this master, another master or the archive.

        If the local copy is missing, it is restored only if this master is responsible for storing the block. With
        `as_stored`, the result may be compressed.

        Raises PistageError `not_found` if the block is lost, or `unavailable` if a source that may have the block does
        not respond.
        """
        data = await self.get_here(digest, as_stored=as_stored)
        if data is not None:
            return data
        refusal = self._lost(digest)  # raised if every source answers that it lacks the block
        for node_id in (*self._others(digest), None):  # None stands for the archive, which is tried last
            try:
                data = await (self._get_archived(digest) if node_id is None else self._get_from(node_id, digest))
            except PistageError as error:
                refusal = error
                continue
            if data is None:
                continue
            plain = await self.run(plain_block, digest, data)  # None if the block does not match its digest
            if plain is None:
                refusal = _sent_damaged(node_id)
                continue
            if belongs_to(self._group.node_id, digest, self._group.membership.members):
                await self._restore_local_copy(digest, data)
            return data if as_stored else plain
        raise refusal

    async def refuse_unless_there(self, digests: Sequence[bytes]) -> None:
        """Check that each of these blocks of file data exists on some master or in the archive.

        The blocks are not read. Raises PistageError `not_found` if a block is lost, or `unavailable` if a source that
        may have the block does not respond.
        """
        absent = set(digests).difference(await self.present_here(digests))
        refusal: PistageError | None = None
        if not absent:
            return
        for node_id in self._others(min(absent)):  # any digest would do: it only decides the order of the masters
            try:
                held = await self._await_master(node_id, self._transport.held(node_id, sorted(absent)))
                absent.difference_update(held)
            except PistageError as error:
                refusal = error
            if not absent:
                return
        for digest in sorted(absent):
            if not await self._is_archived(digest):
                raise refusal or self._lost(digest)

    async def _is_archived(self, digest: bytes) -> bool:
        """Return whether the archive has a block. If a recent read of it failed, only a new read counts as proof."""
        # Without an archive, `_get_archived` returns None.
        if self._archive is None or digest in self._failed_archive_reads:
            return await self._get_archived(digest) is not None
        archive = await self._archive()
        return await asyncio.to_thread(archive.has, digest)

    def _lost(self, digest: bytes) -> PistageError:
        nor = "" if self._archive is None else ", and neither does the archive"
        return PistageError(
            Code.NOT_FOUND,
            f"stored files are lost: no master has the block {digest.hex()}{nor}",
            hint="rerun the task that created them, or extract files/ from a backup on a master",
        )

    def _others(self, digest: bytes) -> list[str]:
        return [node_id for node_id in self._in_order(digest) if node_id != self._group.node_id]

    async def _get_archived(self, digest: bytes) -> bytes | None:
        data = None
        if self._archive is not None:
            archive = await self._archive()
            data = await asyncio.to_thread(archive.get, digest)
        if data is None:
            self._failed_archive_reads.append(digest)
        return data

    async def _get_from(self, node_id: str, digest: bytes) -> bytes | None:
        return await self._await_master(node_id, self._transport.get(node_id, digest))

    async def _restore_local_copy(self, digest: bytes, data: bytes) -> None:
        try:
            await self.put_here(digest, data)
        except PistageError as refusal:  # the read itself has succeeded
            log.warning("could not store a local copy of block %s: %s", digest.hex(), refusal)

    async def missing(self, digests: Collection[bytes]) -> list[bytes]:
        """Return the digests of those data blocks that are not stored on enough masters, and so still have to be
        uploaded.

        The copies that do exist are timestamped as newly uploaded, so they are retained for a while even if nothing
        references them.
        """
        wanted = list(dict.fromkeys(digests))
        members = self._group.membership.members
        held: Counter[bytes] = Counter()
        for found in await asyncio.gather(*(self._held_by(node_id, wanted) for node_id in members)):
            held.update(found)
        return [digest for digest in wanted if held[digest] < min(COPIES, len(members))]

    async def in_place(self, digests: Sequence[bytes]) -> set[bytes]:
        """Return the digests of those file data blocks that are on all the masters responsible for them.

        Pass only blocks that this master is not responsible for, because only other masters are asked.
        """
        members = self._group.membership.members
        wanted = await self.run(_by_master, members, digests)
        held: Counter[bytes] = Counter()
        for found in await asyncio.gather(*(self._held_by(node_id, own) for node_id, own in wanted.items())):
            held.update(found)
        return {digest for digest in digests if held[digest] >= min(COPIES, len(members))}

    async def _held_by(self, node_id: str, digests: Sequence[bytes]) -> Collection[bytes]:
        if node_id == self._group.node_id:
            return await self.held_here(digests)
        if self._is_away(node_id):  # avoid repeated timeouts: an upload makes this call every few blocks
            return ()
        try:
            return await self._await_master(node_id, self._transport.held(node_id, digests))
        except PistageError:
            return ()

    def _in_order(self, digest: bytes) -> list[str]:
        """Return all masters in the order in which to try them when storing or reading a block of file data.

        Masters that recently failed to respond come last.
        """
        return sorted(placement_of(digest, self._group.membership.members), key=self._is_away)

    def _is_away(self, node_id: str) -> bool:
        return self._away_until.get(node_id, 0.0) > time.monotonic()

    async def _await_master[T](self, node_id: str, call: Awaitable[T]) -> T:
        """Await a call to another master. If it does not respond, mark it as away for `_AWAY_S` seconds."""
        try:
            return await call
        except PistageError as error:
            if error.code is Code.UNAVAILABLE:
                self._away_until[node_id] = time.monotonic() + _AWAY_S
            raise

    # --- on this master ---

    async def put_here(self, digest: bytes, data: bytes) -> None:
        """Store a block of artifact or cache data on this master's disk only, without replicating it.

        Raises the same errors as `BlockFiles.write`.
        """
        await self.run(self._files.write, digest, data)

    async def get_here(self, digest: bytes, *, as_stored: bool = False) -> bytes | None:
        """Read a block from this master's disk; return None if it is missing or damaged."""
        return await self.run(self._files.read, digest, as_stored)

    async def held_here(self, digests: Sequence[bytes]) -> list[bytes]:
        """Check which of these blocks of artifact or cache data are on this master's disk, and return their digests.

        Each block that is found is timestamped as newly uploaded, which postpones its garbage collection.
        """
        found: list[bytes] = []
        for begin in range(0, len(digests), _ASKED_AT_ONCE):
            found += await self.run(self._files.renew, digests[begin : begin + _ASKED_AT_ONCE])
        return found

    async def present_here(self, digests: Sequence[bytes]) -> list[bytes]:
        """Return the digests of the blocks that are on this master, without changing their timestamps."""
        return await self.run(self._files.present, digests)

    async def run[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Call the blocking function `work` in one of this store's worker threads, and return its result.

        If the caller is cancelled, the cancellation takes effect only after `work` has finished.
        """
        return await finish_even_if_cancelled(
            asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)
        )


def _sent_damaged(node_id: str | None) -> PistageError:
    return PistageError(
        Code.UNAVAILABLE, f"master {node_id} sent a damaged block", hint="try again, and check its network"
    )


def _by_master(members: Sequence[str], digests: Sequence[bytes]) -> dict[str, list[bytes]]:
    """Map each master's node id to the digests of the file data blocks that the master should store."""
    wanted: dict[str, list[bytes]] = {}
    for digest in digests:
        for node_id in placement_of(digest, members)[:COPIES]:
            wanted.setdefault(node_id, []).append(digest)
    return wanted
