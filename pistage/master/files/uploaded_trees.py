"""The working trees that users upload for remote runs: who has sent which block, and how much they may send.

A receipt is a stored proof that a user has uploaded a block. A block counts as present for a user only if that user has
a receipt for it in the project, or if it is in one of the user's recent trees. No answer therefore reveals what anybody
else has stored.

A tree is stored as a bundle. Its root is a block that lists the other blocks with their lengths: `contents` has the
files' data, and `entries` has the index of the files. The root's digest is the name of the bundle.

A receipt includes the block's length, so that a root cannot understate the size of its tree. Asking whether a block is
present postpones its deletion, so receipts expire: otherwise a user could keep blocks forever without starting a run.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.values.sizes import size_text
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.files.receipts import UploadReceipts
from pistage.master.files.store import BlockStore
from pistage.master.files.unsubmitted_blocks import UnsubmittedBlocks
from pistage.master.state.queries import tree_queries
from pistage.master.state.queries.access import project_queries
from pistage.value import Frozen
from pistage.wire.block_compression import plain_block
from pistage.wire.bundles import BundleRoot, FileBlock, block_of, unpack_entries, unpack_root
from pistage.wire.uploaded_tree import check_layout, damaged_tree

_RECENT_TREES: Final = 8  # enough for the repositories and branches that one user alternates between
_INDEX_BYTES_MAX: Final = 128 * limits.MIB  # enough for `BUNDLE_FILES_MAX` ordinary paths
_CACHED_BYTES_MAX: Final = 16 * limits.MIB
_CACHED_BLOCK_BYTES: Final = 200  # the estimated memory for one cached `FileBlock`
# How many trees of the largest size a user may upload without starting a run. One abandoned upload must leave room for
# another.
_UNSUBMITTED_TREES: Final = 2
# A submission names its root by the digest alone, so a root gets a second receipt with this in place of its length.
_ANY_LENGTH: Final = 0


class TreeLimit(Frozen):
    """How many bytes a working tree may have at the moment, what limits that, and how to raise the limit."""

    bytes_max: int
    reason: str
    hint: str


class _Uploader(Frozen):
    """A user in a project."""

    name: str  # unique among all users that ever existed
    trees: Sequence[str]  # the bundles of the user's recent runs


class UploadedTrees:
    """Receives the blocks of users' working trees, and checks a tree when its run is submitted.

    `is_short` returns whether this master's disk is so full that the sweeper deletes unsubmitted blocks at once.
    """

    def __init__(
        self,
        replica: Replica,
        blocks: BlockStore,
        reader: BundleReader,
        receipts: UploadReceipts,
        *,
        bytes_max: int,
        grace_s: float,
        is_short: Callable[[], bool],
    ) -> None:
        self._replica = replica
        self._blocks = blocks
        self._reader = reader
        self._receipts = receipts
        self._bytes_max = bytes_max
        self._is_disk_full = is_short
        # The sweeper leaves an unused file alone for `grace_s`. A receipt must expire within that time. Time is
        # therefore divided into periods of half that length, and a receipt is valid in its own period and the next.
        self._period_ms = max(1, int(grace_s * 1000 / 2))
        self._unsubmitted = UnsubmittedBlocks(grace_s)
        self._blocks_by_tree = BoundedCache[frozenset[FileBlock]](
            _CACHED_BYTES_MAX, entry_bytes_max=_CACHED_BYTES_MAX // 2
        )
        #: A request must hold a slot while it has a block in memory. Slow users cannot take the slots of agents.
        self.slots = asyncio.Semaphore(limits.BLOCKS_AT_ONCE)

    async def limit(self, project: str) -> TreeLimit:
        """Return the limit for a new tree. Raise PistageError `storage` if this master's disk is nearly full."""
        self._refuse_unless_space()
        async with self._replica.reader.snapshot() as snapshot:
            quota = (await project_queries.settings_of(snapshot, [project]))[project].quota.stored_bytes
            used = (await project_queries.use_of(snapshot, [project]))[project]["stored_bytes"]
        if quota is None or quota - used > self._bytes_max:
            return TreeLimit(
                bytes_max=self._bytes_max,
                reason=f"the limit is {size_text(self._bytes_max)}",
                hint="raise run_artifacts_max of the masters",
            )
        return TreeLimit(
            bytes_max=max(0, quota - used - 1),  # at the quota, the run could not start
            reason=f"project {project} stores {size_text(used)} of its {size_text(quota)}",
            hint=f"free space with `pistage rm` or `cache rm`, or raise `pistage project set {project} --stored SIZE`",
        )

    async def missing(self, project: str, user: str, blocks: Sequence[FileBlock]) -> list[FileBlock]:
        """Return the blocks that a user must upload. The others are retained for `upload_grace`."""
        uploader = await self._load_uploader(project, user)
        sent = await self._blocks_sent_by(uploader, blocks)
        deleted_digests = set(await self._blocks.missing([block.digest for block in sent]))
        return [block for block in dict.fromkeys(blocks) if block not in sent or block.digest in deleted_digests]

    async def put(self, project: str, user: str, digest: bytes, data: bytes) -> None:
        """Store a block, plain or compressed, with its receipt.

        Raises PistageError `too_large` if the user has too many unsubmitted blocks, or the errors of `BlockStore.put`.
        """
        self._refuse_unless_space()
        plain = await self._blocks.run(plain_block, digest, data)
        if not plain:
            raise PistageError(Code.INVALID, "the block is empty, or was damaged in transit", hint="send it again")
        block = FileBlock(digest, len(plain))
        uploader = await self._load_uploader(project, user)
        await self._count_as_unsubmitted(project, uploader, block, len(data))
        holder, _previous_holder = self._holders(uploader)
        if await self._blocks.run(_is_root, plain):
            await self._receipts.issue(holder, _receipt_key(FileBlock(digest, _ANY_LENGTH)))
        # The writes overlap, so that the response takes about as long if somebody else has stored the block.
        writes = (self._blocks.put(digest, data), self._receipts.issue(holder, _receipt_key(block)))
        for error in await asyncio.gather(*writes, return_exceptions=True):
            if error is not None:
                raise error

    async def refuse_unless_own(self, project: str, user: str, bundle: str) -> tuple[int, int]:
        """Check that a user has uploaded a whole working tree within the limits. Return its file count and size.

        Raises PistageError `conflict`, with the detail `is_incomplete`, if a block is gone or is not the user's. The
        error does not reveal which. Raises `too_large` or `storage` past a limit, and `invalid` for a malformed tree.
        """
        uploader = await self._load_uploader(project, user)
        root = await self._load_root_sent_by(uploader, bundle)
        size = sum(block.length for block in (*root.contents, *root.entries))
        limit = await self.limit(project)
        if size > limit.bytes_max:
            message = f"the working tree has {size_text(size)}, but {limit.reason}"
            raise PistageError(Code.TOO_LARGE, message, hint=f"ignore large files in .gitignore, or {limit.hint}")
        blocks = {*root.contents, *root.entries}
        if await self._blocks_sent_by(uploader, blocks) != blocks:
            raise _incomplete_error()
        if await self._blocks.missing([bytes.fromhex(bundle), *(block.digest for block in blocks)]):
            raise _incomplete_error()
        await self._refuse_unless_well_formed(root)
        return root.files, size

    async def _load_root_sent_by(self, uploader: _Uploader, bundle: str) -> BundleRoot:
        try:
            block = FileBlock(bytes.fromhex(bundle), _ANY_LENGTH)
        except ValueError:
            raise _incomplete_error() from None
        if bundle not in uploader.trees and not await self._blocks_sent_by(uploader, [block]):
            raise _incomplete_error()
        try:
            return await self._reader.root(bundle)
        except PistageError as error:
            raise _incomplete_error() if error.code is Code.NOT_FOUND else error from None

    async def _refuse_unless_well_formed(self, root: BundleRoot) -> None:
        if sum(block.length for block in root.entries) > _INDEX_BYTES_MAX:
            raise PistageError(Code.TOO_LARGE, "the working tree has too many files", hint="ignore some in .gitignore")
        pages = [await self._blocks.get(block.digest) for block in root.entries]
        await self._blocks.run(_check_index, root, pages)

    async def _load_uploader(self, project: str, user: str) -> _Uploader:
        async with self._replica.reader.snapshot() as snapshot:
            # The time at which the user was added tells the user apart from a removed one with the same name.
            since = await tree_queries.added_at(snapshot, user)
            trees = await tree_queries.recent_trees(snapshot, project, user, since=since, count=_RECENT_TREES)
        return _Uploader(name=json.dumps([project, user, since]), trees=trees)

    def _holders(self, uploader: _Uploader) -> list[str]:
        """Return the two names under which the uploader has valid receipts: for this period, and the previous one."""
        current_period = self._replica.now_ms() // self._period_ms
        return [f"user {uploader.name} {period} " for period in (current_period, current_period - 1)]

    async def _blocks_sent_by(self, uploader: _Uploader, blocks: Collection[FileBlock]) -> set[FileBlock]:
        """Return those of the blocks that are in a recent tree of the uploader, or have a valid receipt."""
        submitted = await self._release_submitted(uploader)
        sent = submitted.intersection(blocks)
        for holder in self._holders(uploader):
            unproven = {_receipt_key(block): block for block in blocks if block not in sent}
            if unproven:
                receipts = await self._receipts.issued(holder, unproven)
                sent.update(unproven[key] for key in receipts)
        return sent

    async def _release_submitted(self, uploader: _Uploader) -> set[FileBlock]:
        """Stop counting the blocks of the uploader's recent trees as unsubmitted, and return those blocks."""
        blocks: set[FileBlock] = set()
        for bundle in uploader.trees:
            with suppress(PistageError):  # the user sends the blocks of a lost tree again
                blocks |= await self._load_blocks_of_tree(bundle)
        self._unsubmitted.release(uploader.name, blocks)
        return blocks

    async def _load_blocks_of_tree(self, bundle: str) -> frozenset[FileBlock]:
        blocks = self._blocks_by_tree.get(bundle)
        if blocks is None:
            packed = await self._blocks.get(bytes.fromhex(bundle))
            root = await self._blocks.run(unpack_root, packed)
            blocks = frozenset((block_of(packed), *root.contents, *root.entries))
            self._blocks_by_tree.keep(bundle, blocks, len(blocks) * _CACHED_BLOCK_BYTES)
        return blocks

    async def _count_as_unsubmitted(self, project: str, uploader: _Uploader, block: FileBlock, size: int) -> None:
        """Count a block as unsubmitted. Raise PistageError `too_large` if the uploader has too many."""
        async with self._replica.reader.single() as snapshot:
            quota = (await project_queries.settings_of(snapshot, [project]))[project].quota.stored_bytes
        bytes_max = _UNSUBMITTED_TREES * (self._bytes_max if quota is None else min(quota, self._bytes_max))
        try:
            self._unsubmitted.add(uploader.name, block, size, bytes_max=bytes_max)
        except PistageError:
            await self._release_submitted(uploader)  # releases the blocks that runs have come to refer to
            self._unsubmitted.add(uploader.name, block, size, bytes_max=bytes_max)

    def _refuse_unless_space(self) -> None:
        if self._is_disk_full():
            hint = "free some space there, or lower disk_free_min"
            raise PistageError(Code.STORAGE, "the master's disk is too full for working trees", hint=hint)


def _check_index(root: BundleRoot, pages: Sequence[bytes]) -> None:
    """Raise PistageError unless `pages`, the blocks of a tree's file index, are well formed and agree with the root."""
    entries = unpack_entries(pages)
    check_layout(entries)
    files_size = sum(entry.size for entry in entries)
    contents_size = sum(block.length for block in root.contents)
    do_sizes_agree = root.size == files_size == contents_size
    if not do_sizes_agree or not 0 <= root.files <= len(entries):
        raise damaged_tree("its root does not match its files")
    if root.top or root.outer_links:  # an artifact's base directory, and its links that point outside it
        raise damaged_tree("it has the root of an artifact")


def _receipt_key(block: FileBlock) -> bytes:
    """Return the bytes that identify a block in a receipt."""
    return block.digest + block.length.to_bytes(4)


def _is_root(plain: bytes) -> bool:
    try:
        unpack_root(plain)
    except PistageError:
        return False
    return True


def _incomplete_error() -> PistageError:
    return PistageError(
        Code.CONFLICT,
        "you have not uploaded all blocks of this working tree, or they have expired",
        hint="upload it again",
        details={"is_incomplete": True},
    )
