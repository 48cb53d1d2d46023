"""Garbage collection and repair of the artifact and cache blocks on this master's disk.

A periodic sweep fetches missing blocks, and marks each block that an artifact or cache references. A block that the
sweep did not mark is unused and can be deleted, unless it belongs to an upload in progress. Uploads therefore have
`grace_s` seconds to finish.

While disk space is low, an unreferenced block is retained only as long as an attempt that could have uploaded it is
still running.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from pistage.background import wait_at_most
from pistage.core.machine import Outcome
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.files.placement import belongs_to
from pistage.master.files.store import BlockStore
from pistage.master.state.queries import artifact_queries, file_queries
from pistage.master.state.queries.restore_queries import CONFIRM, unconfirmed_restore
from pistage.wire.bundles import BundleRoot, unpack_root

log = logging.getLogger(__name__)

_EVERY_S: Final = 3_600.0
_AGAIN_S: Final = 60.0  # retry delay after an incomplete sweep
_SOON_S: Final = 2.0  # minimum interval between sweeps, and between checks of free disk space
_REST: Final = 4  # after a sweep, pause for this multiple of its duration
_FETCHED_AT_ONCE: Final = 4
_NAMED_AT_ONCE: Final = 20  # artifacts listed per log line
_CLOCK_SET_S: Final = 60.0  # a larger jump of the wall clock means that it was set
_COARSE_S: Final = 2.0  # timestamp resolution of some file systems


class BlockSweeper:
    """Periodically deletes unused artifact and cache data from this master, and fetches missing data.

    Run `serve` on every master. The callback `is_short` returns whether disk space is low.
    """

    def __init__(
        self, replica: Replica, blocks: BlockStore, *, grace_s: float, is_short: Callable[[], bool] = lambda: False
    ) -> None:
        self._replica, self._blocks, self._grace_s, self._is_short = replica, blocks, grace_s, is_short
        self._members: Sequence[str] = ()
        self._has_new_members = asyncio.Event()
        self._clock = _WallClock()
        self._told: frozenset[str] = frozenset()  # bundles already reported as lost
        self._has_told_of_restore = False
        replica.on_applied(self._on_applied)

    def _on_applied(self, outcome: Outcome) -> None:
        if self._replica.membership.members != self._members:
            self._has_new_members.set()

    async def serve(self) -> None:
        """Periodically garbage collect and repair this master's artifact and cache data, until cancelled.

        The interval is never longer than the grace period for uploads. A change of the cluster's membership triggers a
        pass at once, and passes are frequent while disk space is low.
        """
        due_s = 0.0
        while True:
            began_s = time.monotonic()
            is_due = began_s >= due_s or self._has_new_members.is_set()
            self._has_new_members.clear()
            try:
                if is_due:
                    due_s = began_s  # stays due until a sweep succeeds
                    due_s += min(self._grace_s, _EVERY_S if await self.sweep() else _AGAIN_S)
                elif self._is_short():
                    await self.sweep(is_mending=False)
                rest_s = _REST * (time.monotonic() - began_s)
            except (PistageError, OSError) as error:  # no quorum, or a disk failure
                log.warning("artifact and cache cleanup failed; will retry: %s", error)
                rest_s = _AGAIN_S
            await wait_at_most(self._has_new_members, max(_SOON_S, rest_s))

    async def sweep(self, *, is_mending: bool = True) -> bool:
        """Delete unreferenced blocks of artifact and cache data from this master, and fetch missing blocks.

        Returns whether this master has all the artifact data that it should store. If `is_mending` is False, missing
        blocks are neither fetched nor reported.

        Nothing is done if this master is not a cluster member, because all its blocks would appear to belong to other
        masters. Raises PistageError `unavailable` without a quorum, because recently stored files might then appear
        unreferenced.
        """
        began_s = time.time() - _COARSE_S
        await until_fresh(self._replica)
        self._members = self._replica.membership.members
        if self._replica.node_id not in self._members:
            return False
        # Read this first: an attempt may finish, and reference its blocks, during the sweep.
        uploading_s = await self._uploading_s()
        is_known = True  # whether the block list of every artifact could be read
        unread: dict[str, PistageError] = {}
        async for bundle, artifact in file_queries.bundles(self._replica.reader):
            root = await self._root(bundle)
            error = root if isinstance(root, PistageError) else await self._keep(root, is_mending=is_mending)
            # Lost caches are ignored: the next step that uses one stores it again.
            if artifact is not None and error is not None:
                unread[bundle] = error
                is_known = is_known and not isinstance(root, PistageError)
        if is_mending:
            await self._tell_of(unread)
        if is_known and self._clock.steady_s() >= self._grace_s:
            await self._remove_unnamed(began_s, uploading_s)
        return not unread

    async def _uploading_s(self) -> float:
        """Return how many seconds ago, at most, any unfinished artifact or cache upload has started.

        Newer data may belong to such an upload, and must not be garbage collected. The bound is the age of the oldest
        running attempt that stores artifacts or caches.
        """
        async with self._replica.reader.single() as snapshot:
            first_ms = await file_queries.storing_since(snapshot)
        return 0.0 if first_ms is None else (self._replica.now_ms() - first_ms) / 1000 + _CLOCK_SET_S

    async def _remove_unnamed(self, began_s: float, uploading_s: float) -> None:
        if await unconfirmed_restore(self._replica.reader):
            if self._is_short() and not self._has_told_of_restore:
                self._has_told_of_restore = True
                log.warning("disk space is low, but this cluster was restored: %s", CONFIRM)
            return
        if self._is_short():
            removed = await self._blocks.remove_here(began_s - min(uploading_s, self._grace_s), began_s)
        else:
            removed = await self._blocks.remove_here(began_s - self._grace_s)
        if removed:
            log.info("removed %d unreferenced blocks", removed)

    async def _tell_of(self, unread: Mapping[str, PistageError]) -> None:
        """Log every artifact that has been lost since the previous sweep."""
        lost = [bundle for bundle, error in unread.items() if error.code not in TRANSIENT_CODES]
        if later := [error for error in unread.values() if error.code in TRANSIENT_CODES]:
            log.warning("could not fetch the missing blocks of %d artifacts; will retry: %s", len(later), later[0])
        named: list[str] = []
        for bundle in lost:
            if bundle not in self._told:
                async with self._replica.reader.snapshot() as snapshot:
                    keys = await artifact_queries.with_bundle(snapshot, bundle)
                    named += [await file_queries.artifact_title(snapshot, key) for key in keys]
        self._told = frozenset(lost)
        for begin in range(0, len(named), _NAMED_AT_ONCE):
            log.error(
                "artifacts whose files are lost: %s (no master has all their blocks). Restore files/ from a backup,"
                " or remove them with `pistage artifact rm`; until then, old files may not be deleted",
                ", ".join(named[begin : begin + _NAMED_AT_ONCE]),
            )

    async def _root(self, bundle: str) -> BundleRoot | PistageError:
        """Return a bundle's root block, which lists its other blocks, or the error that prevented reading it.

        Every master stores every root block, because each sweep reads all of them.
        """
        try:
            digest = bytes.fromhex(bundle)
            packed = await self._blocks.get_here(digest)
            if packed is None:
                packed = await self._blocks.get(digest)
                await self._store_here(digest, packed)
            await self._blocks.mark_here([digest])
            return unpack_root(packed)
        except PistageError as error:
            return error
        except ValueError:
            return PistageError(Code.INVALID, f"{bundle[:100]!r} is not a digest")

    async def _keep(self, root: BundleRoot, *, is_mending: bool) -> PistageError | None:
        """Protect the data blocks of one artifact or cache from garbage collection, by marking them as referenced.

        If `is_mending` is set, also fetch the blocks that this master should store but lacks. Returns the first fetch
        error, if any.
        """
        digests = [block.digest for block in (*root.contents, *root.entries)]
        ours, others = await self._blocks.run(_split, self._replica.node_id, self._members, digests)
        held = set(await self._blocks.mark_here(ours))
        missing = [digest for digest in dict.fromkeys(ours) if is_mending and digest not in held]
        error = None
        for begin in range(0, len(missing), _FETCHED_AT_ONCE):
            errors = await asyncio.gather(*map(self._fetch, missing[begin : begin + _FETCHED_AT_ONCE]))
            error = error or next(filter(None, errors), None)
        await self._keep_surplus(others)
        return error

    async def _fetch(self, digest: bytes) -> PistageError | None:
        try:
            await self._blocks.get(digest)
        except PistageError as error:
            return error
        return None

    async def _keep_surplus(self, digests: Sequence[bytes]) -> None:
        """Retain local blocks of file data that belong on other masters, until those masters have them.

        Such blocks are protected from garbage collection by marking them as referenced. A block that has reached all
        its masters is no longer marked, so the local copy is eventually deleted.
        """
        if here := await self._blocks.present_here(digests):
            in_place = await self._blocks.in_place(here)
            await self._blocks.mark_here([digest for digest in here if digest not in in_place])

    async def _store_here(self, digest: bytes, data: bytes) -> None:
        try:
            await self._blocks.put_here(digest, data)
        except PistageError as refusal:
            if refusal.code is not Code.STORAGE:
                raise
            log.warning("could not store a local copy of a bundle's root block: %s", refusal)


class _WallClock:
    """Detects jumps of the wall clock, after which existing file timestamps are no reliable measure of age."""

    def __init__(self) -> None:
        self._offset_s, self._set_at_s = time.time() - time.monotonic(), float("-inf")

    def steady_s(self) -> float:
        """Return the seconds since this process last saw the wall clock jump; infinity if it never did."""
        offset_s, now_s = time.time() - time.monotonic(), time.monotonic()
        if abs(offset_s - self._offset_s) > _CLOCK_SET_S:
            self._offset_s, self._set_at_s = offset_s, now_s
        return now_s - self._set_at_s


def _split(node_id: str, members: Sequence[str], digests: Sequence[bytes]) -> tuple[list[bytes], list[bytes]]:
    """Split the digests of file data blocks by whether the master `node_id` should store them.

    Returns two lists: the blocks that belong on that master, and the rest.
    """
    ours: list[bytes] = []
    others: list[bytes] = []
    for digest in digests:
        (ours if belongs_to(node_id, digest, members) else others).append(digest)
    return ours, others
