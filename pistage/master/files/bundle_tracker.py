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

For each bundle, `BlockIndex.record` takes the list of its blocks, an empty list if it is unread, or None to remove it
from the index. Its argument `has_failed` marks the bundles as incomplete. The index does blocking I/O, so its methods
are called through `BlockStore.run`, which uses a worker thread.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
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


class BundleTracker:
    """Updates `index` from the state, and repairs the bundles that it looks at.

    `fetched` counts the blocks that were repaired, and `deferred` the repairs that failed for a transient reason.
    """

    def __init__(self, replica: Replica, blocks: BlockStore, files: BlockFiles, index: BlockIndex) -> None:
        self._replica = replica
        self._blocks = blocks
        self._files = files
        self.index = index
        self._changed: set[str] = set()
        self._reported: set[str] = set()  # bundles already reported as lost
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
            agreed = set() if is_thorough else set(stored).intersection(indexed)
            await self._update([name for name in page if name not in agreed])
        return page[-1] if len(page) == count else ""

    async def retry(self, *, is_unread: bool) -> None:
        """Replace damaged blocks, then retry a page of incomplete bundles, and more pages for as long as that helps.

        With `is_unread`, only the bundles whose root could not be read are retried.
        """
        for digest in self._files.damaged.copy():  # the blocks whose local copy was found to be corrupt
            self._files.damaged.discard(digest)
            if belongs_to(self._replica.node_id, digest, self._replica.membership.members):
                error = await self._fetch(digest)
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
            # For each bundle that is in use: the time of its newest artifact, or None if only caches use it.
            stored = await file_queries.stored_bundles(snapshot, names)
        if self.index.has_archive:
            await self._queue_for_archive(stored)
        # `_read` is a generator, so it reads the disk in the worker thread. `incomplete` is filled only by then.
        incomplete: list[str] = []
        records = self._read(names, stored, incomplete)
        await self._blocks.run(self.index.record, records)
        errors: dict[str, PistageError] = {}
        for begin in range(0, len(incomplete), _FETCHED_AT_ONCE):
            some = incomplete[begin : begin + _FETCHED_AT_ONCE]
            results = await asyncio.gather(*map(self._repair, some))
            for name, (digests, error) in zip(some, results, strict=True):
                is_cache = stored[name] is None
                if error is not None and not _is_lost_cache(error, is_cache=is_cache):
                    errors[name] = error
                await self._record_repair(name, digests, has_failed=name in errors)
        self.deferred += sum(error.code in TRANSIENT_CODES for error in errors.values())
        await self._report_errors(names, errors)

    async def _record_repair(self, name: str, digests: list[bytes], *, has_failed: bool) -> None:
        """Record a bundle in the index after a repair. `digests` is empty if its root could not be read.

        `has_failed` is false after a successful repair, and also for a cache that is lost for good.
        """
        # Remove a cache whose root is lost from the index. A step may store it again under the same name, and `compare`
        # would not read its new blocks if the index still had that name.
        is_cache_without_root = not digests and not has_failed  # for an artifact, an unreadable root is a failure
        recorded = None if is_cache_without_root else digests
        await self._blocks.run(self.index.record, [(name, recorded)], has_failed)

    async def _queue_for_archive(self, stored: Mapping[str, int | None]) -> None:
        """Queue the bundles of recent artifacts for the archive. `stored` is as in `_update`."""
        since_ms = self._replica.now_ms() - ARCHIVE_WORK_KEPT_S * 1000
        recent = [name for name, at in stored.items() if (at or 0) > since_ms]  # a cache has no time, so it is left out
        valid = [name for name in recent if DIGEST.fullmatch(name)]
        queued = dict.fromkeys(map(bytes.fromhex, valid), time.time())
        await self._blocks.run(self.index.enqueue, BlockQueue.ARCHIVE, queued)

    def _read(
        self, names: Sequence[str], stored: Mapping[str, int | None], incomplete: list[str]
    ) -> Iterator[tuple[str, list[bytes] | None]]:
        """Yield what the index must record about each bundle, or add the bundle to `incomplete`. This blocks."""
        for name in names:
            if name not in stored:
                yield name, None
                continue
            digests: list[bytes] = []
            with suppress(ValueError, PistageError):  # the name is no digest, or the root is missing or invalid
                digests = blocks_in(bytes.fromhex(name), self._files.read(bytes.fromhex(name)) or b"")
            if digests and not self._missing(digests):
                yield name, digests
            else:
                incomplete.append(name)

    def _missing(self, digests: Sequence[bytes]) -> list[bytes]:
        """Return the data blocks of a bundle that this master should store but lacks. This blocks."""
        node_id = self._replica.node_id
        members = self._replica.membership.members
        data_blocks = digests[:-1]  # the last is the root
        ours = [digest for digest in data_blocks if belongs_to(node_id, digest, members)]
        return sorted(set(ours).difference(self._files.present(ours)))

    async def _repair(self, name: str) -> tuple[list[bytes], PistageError | None]:
        """Fetch what this master lacks of a bundle. Return its blocks, if they are known, and the first error."""
        try:
            root = bytes.fromhex(name)
            digests = blocks_in(root, await self._root(root))
        except PistageError as error:
            return [], error
        except ValueError:
            return [], PistageError(Code.INVALID, f"{name[:100]!r} is not a digest")
        missing = await self._blocks.run(self._missing, digests)
        first_error = None
        for begin in range(0, len(missing), _FETCHED_AT_ONCE):
            errors = await asyncio.gather(*map(self._fetch, missing[begin : begin + _FETCHED_AT_ONCE]))
            first_error = first_error or next(filter(None, errors), None)
        return digests, first_error

    async def _root(self, digest: bytes) -> bytes:
        """Read a root block, and store it here. Every master stores every root, to build its index from local data."""
        if (packed := await self._blocks.get_here(digest)) is None:
            packed = await self._blocks.get(digest)
            try:
                await self._blocks.put_here(digest, packed)
                self.fetched += 1
            except PistageError as refusal:
                log.warning("could not store a local copy of a bundle's root block: %s", refusal)
        return packed

    async def _fetch(self, digest: bytes) -> PistageError | None:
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
        later = [error for error in errors.values() if error.code in TRANSIENT_CODES]
        if later:
            log.warning("could not fetch the missing blocks of %d artifacts; will retry: %s", len(later), later[0])
        named: list[str] = []
        for bundle in lost:
            if bundle not in self._reported:
                async with self._replica.reader.snapshot() as snapshot:
                    keys = await artifact_queries.with_bundle(snapshot, bundle)
                    named += [await file_queries.artifact_title(snapshot, key) for key in keys]
        # Forget the bundles that are no longer lost, so that another loss would be reported.
        self._reported.difference_update(checked)
        self._reported.update(lost)
        for begin in range(0, len(named), _NAMED_AT_ONCE):
            log.error(
                "artifacts whose files are lost: %s (no master has all their blocks). Extract files/ from a backup,"
                " or remove them with `pistage artifact rm`; until then, old files may not be deleted",
                ", ".join(named[begin : begin + _NAMED_AT_ONCE]),
            )


def blocks_in(root: bytes, packed: bytes) -> list[bytes]:
    """Return the distinct digests of a bundle's blocks, with the root last. `packed` is the content of the root."""
    unpacked = unpack_root(packed)
    return [*dict.fromkeys(block.digest for block in (*unpacked.contents, *unpacked.entries)), root]


def _is_lost_cache(error: PistageError, *, is_cache: bool) -> bool:
    """Return whether a cache is permanently lost. That is no failure: the next step that uses it stores it again."""
    return is_cache and error.code not in TRANSIENT_CODES
