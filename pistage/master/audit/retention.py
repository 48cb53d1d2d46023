"""Audit log retention: deletes entries that are older than the `audit_kept` setting."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from pistage.core.commands import ForgetAudit
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries.access import audit_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore

log = logging.getLogger(__name__)

_CHECK_EVERY_S: Final = 3600.0
_CHECK_EVERY_MIN_S: Final = 1.0
_ROWS_AT_ONCE: Final = 1_000


class AuditRetention:
    """Deletes old audit log entries. Run `serve` while this master is the leader.

    The age of an entry is measured with `earliest_ms`, which returns a lower bound on the current time, so that a wrong
    clock deletes nothing early.
    """

    def __init__(self, replica: Replica, earliest_ms: Callable[[], int], *, kept_s: float) -> None:
        self._replica = replica
        self._earliest_ms = earliest_ms
        self._kept_s = kept_s

    async def serve(self) -> None:
        """Delete old entries every hour, or once per retention period if that is shorter, until cancelled."""
        while True:
            try:
                await self.remove_old_rows()
            except PistageError as refusal:
                log.info("audit log cleanup failed; will retry: %s", refusal)
            await asyncio.sleep(max(_CHECK_EVERY_MIN_S, min(self._kept_s, _CHECK_EVERY_S)))

    async def remove_old_rows(self) -> None:
        """Delete expired audit log entries, in batches.

        After a restore from backup, nothing is deleted until an administrator has confirmed the restore.
        """
        if await unconfirmed_restore(self._replica.reader):
            return
        before = round(max(0, self._earliest_ms() - self._kept_s * 1000))
        while True:
            async with self._replica.reader.single() as snapshot:
                if not await audit_queries.has_rows_before(snapshot, before):
                    return
            await self._replica.propose(ForgetAudit(before=before, rows_max=_ROWS_AT_ONCE))
