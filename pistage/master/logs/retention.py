"""Log retention: the leader decides which runs lose their logs, and every master deletes the files.

A "drop" is the record in the cluster state that a run's logs are to be deleted.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Sequence

from pistage.background import running, wait_at_most
from pistage.core.commands import DropOutput
from pistage.core.machine import Outcome
from pistage.core.retention import DROPS_MAX, Drop, RetainedTotals, decide
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.replication_leader import FindDroppedRuns
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.state.queries import log_queries, retention_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.master.state.queries.retention_queries import Pipeline, RetentionSettings

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 60.0
_SWEEP_EVERY_S = 600.0
_RETRY_S = 60.0  # retry delay after a failed deletion
_AT_ONCE = float("-inf")  # a monotonic time that has always passed
_DUE_MAX = 10_000  # maximum queue length; above it, the scan finds the runs instead


class OutputRetention:
    """Deletes logs that exceed the retention limits on age, count or size. Run `serve` while this master is the leader.

    The function `earliest_ms` must return a lower bound on the current time, in milliseconds UTC. Measuring age against
    that bound prevents a wrong clock from deleting logs too early.
    """

    def __init__(self, replica: Replica, earliest_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._earliest_ms = earliest_ms
        self._wake_up = asyncio.Event()

    def wake(self) -> None:
        """Trigger a check immediately, because the retention settings changed or a run was unpinned."""
        self._wake_up.set()

    async def serve(self) -> None:
        """Apply the log retention limits to every pipeline once a minute, until cancelled."""
        while True:
            self._wake_up.clear()
            try:
                await self._check()
            except PistageError as refusal:  # leadership or quorum was lost
                log.info("log retention failed; will retry: %s", refusal)
            await wait_at_most(self._wake_up, _CHECK_EVERY_S)

    async def _check(self) -> None:
        """Drop the logs that exceed the limits. After a restore from backup, wait until an admin has confirmed it.

        The limits apply to a pipeline's trusted and untrusted runs separately. "History" is the runs themselves, which
        have limits of their own that are not applied here.
        """
        if await unconfirmed_restore(self._replica.reader):
            return
        async with self._replica.reader.snapshot() as snapshot:
            settings = await retention_queries.retention_settings(snapshot)
            now = self._earliest_ms()
            due = await retention_queries.exceeding(snapshot, settings, now, is_history=False)
        drops: list[Drop] = []
        for pipeline, is_untrusted in due:
            await self._decide(pipeline, settings, now, drops, is_untrusted=is_untrusted)
        await self._propose(drops)

    async def _decide(
        self, pipeline: Pipeline, settings: RetentionSettings, now: int, drops: list[Drop], *, is_untrusted: bool
    ) -> None:
        """Find the pipeline's runs whose logs exceed the retention limits, and schedule those logs for deletion.

        The deletions are appended to `drops`. Whenever that list holds a full batch, the batch is proposed as a Raft
        command and removed from the list.
        """
        retention = settings.of(pipeline)
        last = None  # the last run of the previous page; the pages go from the oldest run to the newest
        kept = RetainedTotals(runs=0, output_bytes=0)  # the totals are loaded only if there is a limit on them
        if retention.runs_max is not None or retention.bytes_max is not None:
            async with self._replica.reader.single() as snapshot:
                kept = await retention_queries.usage(snapshot, pipeline, is_untrusted=is_untrusted)
        while True:
            async with self._replica.reader.single() as snapshot:
                runs = await retention_queries.oldest(snapshot, pipeline, last, DROPS_MAX, is_untrusted=is_untrusted)
            decision = decide(retention, runs, kept, now)
            drops.extend(decision.drops)
            while len(drops) >= DROPS_MAX:
                await self._propose(drops[:DROPS_MAX])
                del drops[:DROPS_MAX]
            keeps_all_newer_runs = decision.is_all
            is_last_page = len(runs) < DROPS_MAX
            if keeps_all_newer_runs or is_last_page:
                return
            kept = decision.kept
            last = runs[-1]

    async def _propose(self, drops: Sequence[Drop]) -> None:
        if drops:
            outcome = await self._replica.propose(DropOutput(drops=tuple(drops)))
            log.info("deleted the logs of %d runs", len(outcome.dropped))


class OutputRemover:
    """Deletes from this master's disk the logs that retention has marked for deletion. Run `serve` on every master.

    Logs are normally deleted as soon as they are marked. A scan of the latest drops, at startup and every ten minutes,
    finds those that were marked while the master was down, or by a change that arrived in a Raft snapshot.
    """

    def __init__(self, replica: Replica, store: OutputStore, replication: OutputReplication) -> None:
        self._store = store
        self._replication = replication
        self._find_dropped = dropped_runs_by(replica)
        self._due: dict[str, None] = {}  # an ordered set of the runs whose logs are to be deleted
        self._has_due = asyncio.Event()
        self._sweep_at = _AT_ONCE  # when the next scan is due, in monotonic seconds
        # Passes pages of dropped runs to `_remove_present`. `check_recent` covers the latest drops and the runs given
        # to `mark`. `check_all` slowly covers all drops about once a day, and calls `on_pass` after each pass.
        self._drops = RunScan(
            store.directory,
            "log-removal",
            lambda: replica.reader,
            self._remove_present,
            is_of_dropped=True,
            on_pass=store.finish_removals,
        )
        replica.on_applied(self._on_applied)
        replica.on_installed(self._sweep_soon)

    def _on_applied(self, outcome: Outcome) -> None:
        if not outcome.dropped:
            return
        self._replication.drop(outcome.dropped)
        self._due.update(dict.fromkeys(outcome.dropped))
        if len(self._due) > _DUE_MAX:
            self._due.clear()
            self._sweep_soon()
        self._has_due.set()

    def _sweep_soon(self) -> None:
        self._sweep_at = _AT_ONCE
        self._has_due.set()

    async def serve(self) -> None:
        """Delete from this master's disk the logs that the leader has marked for deletion, until cancelled."""
        async with running(self._drops.check_all()):
            while True:
                self._has_due.clear()
                try:
                    # Scan before deleting the queued runs. The scan starts at the newest drops, and stops at the first
                    # page with few logs left to delete. The queued runs are the newest drops. If they were deleted
                    # first, the scan would stop at once and miss the older drops whose logs are still here.
                    if time.monotonic() >= self._sweep_at:
                        self._sweep_at = time.monotonic() + _SWEEP_EVERY_S
                        await self._drops.check_recent()
                    await self._remove_due()
                except PistageError as refusal:  # the disk is full, or this master is stopping
                    log.warning("could not delete dropped logs; will retry: %s", refusal)
                    self._sweep_at = time.monotonic() + _RETRY_S
                await wait_at_most(self._has_due, max(0.0, self._sweep_at - time.monotonic()))

    async def _remove_due(self) -> None:
        while self._due:
            run_id = next(iter(self._due))
            del self._due[run_id]
            try:
                await self._store.remove(run_id)
            except PistageError:
                self._drops.mark((run_id,))  # the next scan tries again
                raise
            log.debug("run=%s logs removed", run_id)

    async def _remove_present(self, run_ids: Sequence[str]) -> int:
        # Check again that the logs are dropped. Restoring a backup may have undone a drop since the run was queued.
        present = await self._find_dropped(await self._store.present(run_ids))
        for run_id in present:
            await self._store.remove(run_id)
        if present:
            log.info("removed the previously dropped logs of %d runs", len(present))
        return len(present)


def dropped_runs_by(replica: Replica) -> FindDroppedRuns:
    """Return an async function that takes run ids, and returns those whose logs are marked as deleted in this master's
    state.
    """

    async def dropped(run_ids: Sequence[str]) -> Collection[str]:
        async with replica.reader.single() as snapshot:
            return await log_queries.output_dropped(snapshot, run_ids)

    return dropped
