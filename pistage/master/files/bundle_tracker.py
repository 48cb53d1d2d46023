"""Keeps the block index in step with the state's artifacts and caches, and fetches the blocks that this master lacks.

A *bundle* is the files of one artifact or cache. Its name is the hex digest of its *root* block, which lists its other
blocks. Every master stores every root, but only its share of the other blocks (`belongs_to`). The *index* is a local
file with the blocks of each bundle. It shows which blocks no bundle uses, so that they can be deleted.

A bundle is *incomplete* if this master lacks a block that it should store. An incomplete bundle may also be *unread*,
if its root could not be read, or *lost*, if its repair failed with an error that is not transient.

Four methods update the index and repair bundles. They differ in which bundles they take:

- `catch_up` takes those that the applied commands have added or removed.
- `compare` takes those that only the state or only the index has. It finds the changes that `catch_up` cannot know
  about, after a restart, the installation of a Raft snapshot, or another call of `BlockIndex.invalidate`.
- `check` takes all bundles, a page at a time.
- `retry` takes those that are marked as incomplete, which `BlockIndex.failed` lists.

The index does blocking I/O, so its methods are called through `BlockStore.run`, which uses a worker thread.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.core.machine import Outcome
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.files.block_files import DIGEST, BlockFiles
from pistage.master.files.placement import belongs_to
from pistage.master.files.store import BlockStore
from pistage.master.state.block_index import BlockIndex, BlockQueue
from pistage.master.state.queries import artifact_queries, file_queries
from pistage.value import Frozen
from pistage.wire.bundles import unpack_root

log = logging.getLogger(__name__)

#: Bundles or blocks per step.
PAGE: Final = 500
#: The number of bundles in a spot check. Names are digests, so the first few bundles are a random sample of all.
SAMPLE: Final = 32
#: Every master queues the artifacts up to this age for the archive, in case it becomes the leader.
ARCHIVE_WORK_KEPT_S: Final = 86_400.0
_CHANGED_MAX: Final = 100_000  # above this, the names are dropped and the index is compared with the state
_FETCHED_AT_ONCE: Final = 4
_NAMED_AT_ONCE: Final = 20  # artifacts listed per log line
_REMOVE_FROM_INDEX: Final = None  # for `BlockIndex.record`, in place of a bundle's blocks
#: For each bundle that the state uses: the time of its newest artifact, or None if only caches use it.
_BundlesInUse = Mapping[str, int | None]


class _Repair(Frozen):
    """The result of fetching what this master lacks of one bundle."""

    digests: list[bytes]  # the bundle's blocks; empty if its root could not be read
    error: PistageError | None  # the first error


class BundleTracker:
    """Updates `index` from the state, and repairs the bundles that it looks at.

    `fetched` counts the blocks that were repaired, and `deferred` the repairs that failed for a transient reason.
    """

    def __init__(self, replica: Replica, blocks: BlockStore, files: BlockFiles, index: BlockIndex) -> None:
        self._replica = replica
        self._blocks = blocks
        self._files = files
        self.index = index
        self._changed: set[str] = set()  # the bundles that await `catch_up`
        self._reported_as_lost: set[str] = set()
        self._lock = asyncio.Lock()
        self.fetched = 0
        self.deferred = 0
        replica.on_applied(self._on_applied)
        replica.on_installed(index.invalidate)

    @property
    def repairs(self) -> int:
        """Return the number of repairs that were made or deferred."""
        return self.fetched + self.deferred

    def _on_applied(self, outcome: Outcome) -> None:
        self._changed.update(outcome.bundles)
        if len(self._changed) > _CHANGED_MAX:
            self._changed.clear()
            self.index.invalidate()

    async def catch_up(self) -> None:
        """Apply every change that the cluster has acknowledged. Raise PistageError `unavailable` without a quorum."""
        await until_fresh(self._replica)
        async with self._lock:
            names = list(self._changed)
            self._changed = set()
            try:
                while names:
                    await self._update(names[-PAGE:])
                    del names[-PAGE:]
            finally:
                self._changed.update(names)  # after an error, keep the unprocessed names for the next call

    async def knows_all_blocks(self) -> bool:
        """Return whether the index has the blocks of every artifact. Until then, nothing may be deleted."""
        unread = await self._blocks.run(lambda: self.index.failed(count=1, is_unread=True))
        is_comparison_complete = self.index.compared_to is None
        return is_comparison_complete and not unread

    async def compare(self) -> None:
        """Compare the next page of bundles with the state, unless all have been compared.

        `index.compared_to` is the name of the last bundle compared. It is "" at the start, and None at the end.
        """
        after = self.index.compared_to
        if after is not None:
            invalidations = self.index.invalidations
            last = await self.check(after, is_thorough=False)
            if self.index.invalidations == invalidations:  # otherwise the comparison has been restarted meanwhile
                self.index.compared_to = last or None  # `check` returns "" after the final page

    async def compare_all(self) -> None:
        """Finish the comparison with the state, without pauses."""
        while self.index.compared_to is not None:
            await self.compare()

    async def check(self, after: str, count: int = 0, *, is_thorough: bool = True) -> str:
        """Check and repair a page of bundles. Return the name of the last, or "" if no more follow.

        The page holds the `count` bundles whose names follow `after`. A `count` of 0 means `PAGE`.
        Without `is_thorough`, only the bundles that either the state or the index lacks are looked at.
        """
        count = count or PAGE
        async with self._lock:
            async with self._replica.reader.single() as snapshot:
                stored = await file_queries.bundle_names(snapshot, after, count)
            indexed = await self._blocks.run(self.index.names, after, count)
            page = sorted({*stored, *indexed})[:count]
            in_both = set() if is_thorough else set(stored).intersection(indexed)
            await self._update([name for name in page if name not in in_both])
        return page[-1] if len(page) == count else ""

    async def retry(self, *, is_unread: bool) -> None:
        """Replace damaged blocks, then retry a page of incomplete bundles, and more pages for as long as that helps.

        With `is_unread`, only the bundles whose root could not be read are retried.
        """
        for digest in self._files.damaged.copy():  # the blocks whose local copy was found to be corrupt
            self._files.damaged.discard(digest)
            if belongs_to(self._replica.node_id, digest, self._replica.membership.members):
                error = await self._fetch_block(digest)
                if error is not None and error.code in TRANSIENT_CODES:
                    self._files.damaged.add(digest)
        while names := await self._blocks.run(lambda: self.index.failed(PAGE, is_unread=is_unread)):
            fetched_before = self.fetched
            async with self._lock:
                await self._update(names)
            if self.fetched == fetched_before:
                return

    async def _update(self, names: Sequence[str]) -> None:
        """Bring the index up to date for these bundles, and fetch the blocks that this master lacks of them."""
        if not names:
            return
        async with self._replica.reader.single() as snapshot:
            in_use = await file_queries.stored_bundles(snapshot, names)
        if self.index.has_archive:
            await self._queue_for_archive(in_use)
        incomplete = await self._index_from_disk(names, in_use)
        errors = await self._repair_and_index(incomplete, in_use)
        self.deferred += sum(error.code in TRANSIENT_CODES for error in errors.values())
        await self._report_errors(names, errors)

    async def _queue_for_archive(self, in_use: _BundlesInUse) -> None:
        """Queue the bundles of recent artifacts for the archive. Caches have no time, so they are left out."""
        since_ms = self._replica.now_ms() - ARCHIVE_WORK_KEPT_S * 1000
        recent = [name for name, at in in_use.items() if (at or 0) > since_ms]
        valid = [name for name in recent if DIGEST.fullmatch(name)]
        queued = dict.fromkeys(map(bytes.fromhex, valid), time.time())
        await self._blocks.run(self.index.enqueue, BlockQueue.ARCHIVE, queued)

    async def _index_from_disk(self, names: Sequence[str], in_use: _BundlesInUse) -> list[str]:
        """Add the complete bundles to the index, and remove the unused ones. Return the rest, which are incomplete."""
        incomplete: list[str] = []

        # This is a generator, so that it reads the disk in the worker thread.
        def index_changes() -> Iterator[tuple[str, list[bytes] | None]]:
            for name in names:
                if name not in in_use:
                    yield name, _REMOVE_FROM_INDEX
                elif digests := self._blocks_if_complete(name):
                    yield name, digests
                else:
                    incomplete.append(name)

        await self._blocks.run(self.index.record, index_changes())
        return incomplete

    def _blocks_if_complete(self, name: str) -> list[bytes] | None:
        """Return the blocks of a bundle, or None if it is incomplete. This blocks."""
        try:
            root = bytes.fromhex(name)
            digests = blocks_in(root, self._files.read(root) or b"")
        except ValueError, PistageError:  # the name is no digest, or the root is missing or invalid
            return None
        return None if self._missing_blocks(digests) else digests

    async def _repair_and_index(self, names: Sequence[str], in_use: _BundlesInUse) -> dict[str, PistageError]:
        """Repair incomplete bundles, and record the results in the index. Return the errors, by bundle."""
        errors: dict[str, PistageError] = {}
        for begin in range(0, len(names), _FETCHED_AT_ONCE):
            batch = names[begin : begin + _FETCHED_AT_ONCE]
            repairs = await asyncio.gather(*map(self._repair, batch))
            for name, repair in zip(batch, repairs, strict=True):
                if repair.error is None:
                    await self._record(name, repair.digests, is_incomplete=False)
                elif in_use[name] is None and repair.error.code not in TRANSIENT_CODES:
                    # A lost cache is no failure: the next step that uses it stores it again, maybe under the same name.
                    # If its root is lost, it must leave the index, or `compare` would not read its new blocks.
                    await self._record(name, repair.digests or _REMOVE_FROM_INDEX, is_incomplete=False)
                else:
                    errors[name] = repair.error
                    await self._record(name, repair.digests, is_incomplete=True)
        return errors

    async def _record(self, name: str, digests: list[bytes] | None, *, is_incomplete: bool) -> None:
        await self._blocks.run(self.index.record, [(name, digests)], is_incomplete)

    def _missing_blocks(self, digests: Sequence[bytes]) -> list[bytes]:
        """Return the data blocks of a bundle that this master should store but lacks. This blocks."""
        node_id = self._replica.node_id
        members = self._replica.membership.members
        data_blocks = digests[:-1]  # the last is the root
        ours = [digest for digest in data_blocks if belongs_to(node_id, digest, members)]
        return sorted(set(ours).difference(self._files.present(ours)))

    async def _repair(self, name: str) -> _Repair:
        """Fetch what this master lacks of a bundle."""
        try:
            root = bytes.fromhex(name)
            digests = blocks_in(root, await self._fetch_root(root))
        except PistageError as error:
            return _Repair(digests=[], error=error)
        except ValueError:
            return _Repair(digests=[], error=PistageError(Code.INVALID, f"{name[:100]!r} is not a digest"))
        missing = await self._blocks.run(self._missing_blocks, digests)
        first_error = None
        for begin in range(0, len(missing), _FETCHED_AT_ONCE):
            errors = await asyncio.gather(*map(self._fetch_block, missing[begin : begin + _FETCHED_AT_ONCE]))
            first_error = first_error or next(filter(None, errors), None)
        return _Repair(digests=digests, error=first_error)

    async def _fetch_root(self, digest: bytes) -> bytes:
        """Read a root block, and store it here. Every master stores every root, to build its index from local data."""
        if (packed := await self._blocks.get_here(digest)) is None:
            packed = await self._blocks.get(digest)
            try:
                await self._blocks.put_here(digest, packed)
                self.fetched += 1
            except PistageError as refusal:
                log.warning("could not store a local copy of a bundle's root block: %s", refusal)
        return packed

    async def _fetch_block(self, digest: bytes) -> PistageError | None:
        """Read a block, which makes the store keep a copy on this master. Return an error if that did not work."""
        try:
            await self._blocks.get(digest)
        except PistageError as error:
            return error
        if not await self._blocks.present_here([digest]):
            return PistageError(Code.UNAVAILABLE, "this master could not store them")
        self.fetched += 1
        return None

    async def _report_errors(self, checked: Sequence[str], errors: Mapping[str, PistageError]) -> None:
        """Log every artifact that has been lost since it was last checked."""
        lost = [bundle for bundle, error in errors.items() if error.code not in TRANSIENT_CODES]
        transient_errors = [error for error in errors.values() if error.code in TRANSIENT_CODES]
        if transient_errors:
            log.warning(
                "could not fetch the missing blocks of %d artifacts; will retry: %s",
                len(transient_errors),
                transient_errors[0],
            )
        titles: list[str] = []
        for bundle in lost:
            if bundle not in self._reported_as_lost:
                async with self._replica.reader.snapshot() as snapshot:
                    keys = await artifact_queries.with_bundle(snapshot, bundle)
                    titles += [await file_queries.artifact_title(snapshot, key) for key in keys]
        # Forget the bundles that are no longer lost, so that another loss would be reported.
        self._reported_as_lost.difference_update(checked)
        self._reported_as_lost.update(lost)
        for begin in range(0, len(titles), _NAMED_AT_ONCE):
            log.error(
                "artifacts whose files are lost: %s (no master has all their blocks). Extract files/ from a backup,"
                " or remove them with `pistage artifact rm`; until then, old files may not be deleted",
                ", ".join(titles[begin : begin + _NAMED_AT_ONCE]),
            )


def blocks_in(root: bytes, packed: bytes) -> list[bytes]:
    """Return the distinct digests of a bundle's blocks, with the root last. `packed` is the content of the root."""
    unpacked = unpack_root(packed)
    return [*dict.fromkeys(block.digest for block in (*unpacked.contents, *unpacked.entries)), root]
