"""Retention of artifacts and caches: the leader removes expired ones, and caches over their share of the disk."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.commands import CacheKey, RemoveArtifacts, RemoveCaches, UseCaches, versions
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.quotas import FileQuotas
from pistage.master.state.queries import file_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore

log = logging.getLogger(__name__)

_EVERY_S: Final = 60.0
_RECORD_USE_EVERY_MS: Final = 6 * 3_600_000  # a cache's use is recorded at most once in this interval
_NO_EXPIRY_CHECK: Final = 0  # as `expired_by` of `RemoveArtifacts`


class FileRetention:
    """Removes expired artifacts, and evicts the least recently used caches when caches exceed their quota.

    Run `serve` while this master is the leader. The callback `earliest_ms` returns a lower bound on the current time
    (ms UTC). Expiry is checked against that bound, so that a wrong clock deletes nothing early.
    """

    def __init__(self, replica: Replica, quotas: FileQuotas, earliest_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._quotas = quotas
        self._earliest_ms = earliest_ms
        self._used: dict[CacheKey, None] = {}  # an ordered set of the caches whose use is not recorded yet
        # The total size and number of all caches. They are read again after a change to any stored files.
        self._bytes = self._count = 0
        self._are_totals_stale = True
        replica.on_applied(lambda outcome: self._forget_totals() if outcome.bundles else None)
        replica.on_installed(self._forget_totals)

    def _forget_totals(self) -> None:
        self._are_totals_stale = True

    def note_use(self, cache: Row) -> None:
        """Note that a step restored this cache, so that other caches are evicted before it."""
        if cache["used_at"] + _RECORD_USE_EVERY_MS < self._replica.now_ms():
            self._used[file_queries.cache_key(cache)] = None

    async def serve(self) -> None:
        """Apply the retention rules once a minute, until cancelled."""
        self._forget_totals()  # an earlier call may have been cancelled while it was reading the totals
        while True:
            try:
                await self.check()
            except PistageError as refusal:  # leadership was lost, or another master is too old for these commands
                log.info("artifact and cache retention failed; will retry: %s", refusal)
            await asyncio.sleep(_EVERY_S)

    async def check(self) -> None:
        """Record which caches were used, then remove expired artifacts and evict caches."""
        await self._record_use()
        if not await unconfirmed_restore(self._replica.reader):
            await self._remove_expired()
        await self._remove_caches()

    async def _record_use(self) -> None:
        while self._used:
            keys = tuple(self._used)[: limits.STORED_REMOVALS_MAX]
            await self._replica.propose(UseCaches(keys=keys))
            for key in keys:
                self._used.pop(key, None)

    async def _remove_expired(self) -> None:
        while True:
            async with self._replica.reader.single() as snapshot:
                now = self._earliest_ms()
                keys = await file_queries.expired_artifacts(snapshot, now)
            if not keys:
                return
            # A task that reuses a result extends the life of its artifacts, possibly just after the query above. With
            # `expired_by`, the command checks the expiry again. Older masters do not support that.
            expired_by = now if self._replica.command_version >= versions.RESULTS_SINCE else _NO_EXPIRY_CHECK
            await self._replica.propose(
                RemoveArtifacts(keys=tuple(keys), reason="it expired ('keep')", expired_by=expired_by)
            )
            log.info("removed %d expired artifacts", len(keys))

    async def _remove_caches(self) -> None:
        while True:
            async with self._replica.reader.snapshot() as snapshot:
                if self._are_totals_stale:
                    self._are_totals_stale = False
                    self._bytes = await file_queries.cache_bytes(snapshot)
                    self._count = await file_queries.cache_count(snapshot)
                excess_bytes = self._bytes - self._quotas.cache_bytes_max()
                excess_count = self._count - limits.CACHES_MAX
                keys = await file_queries.least_used_caches(
                    snapshot,
                    excess_bytes,
                    count=excess_count,
                    unused_since=self._earliest_ms() - limits.CACHE_UNUSED_MS,
                )
            if not keys:
                return
            await self._replica.propose(RemoveCaches(keys=tuple(keys)))
            self._forget_totals()
            log.info("evicted %d least recently used caches", len(keys))
