"""Periodic cleanup of the state: removes old runs, and agents that will not return, along with their credentials."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from pistage.background import wait_at_most
from pistage.core.commands import RefreshCredentials, RemoveAgent, RemoveRuns, versions
from pistage.core.retention import REMOVALS_MAX, RetainedTotals, Retention, decide
from pistage.errors import PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import agent_queries, invitation_queries, retention_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.master.state.queries.retention_queries import Pipeline

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 60.0
# Some runs exceed the retention limits but cannot be removed, because they are still needed. Every check reads them
# again. To limit that cost, a pipeline skips one check per 500 of these runs: with 1,200, it skips two checks.
_HELD_PER_CHECK = 500
_OWNER = "retention"  # recorded in place of the user who removed the runs
_REFRESH_EVERY_MS = 86_400_000  # a registered agent's credential is marked as still in use once a day


class Cleanup:
    """Removes old runs and departed agents from the cluster's state.

    A run is removed once it exceeds the history retention limits. An agent is removed once it has left, or has been
    lost for a long time. Run `serve` while this master is the leader.

    The callback `earliest_ms` returns a lower bound on the current time (ms UTC). Age is measured against that bound,
    so that a wrong clock removes nothing early.

    After a restore from a backup, no run or credential is deleted until an administrator has reviewed the restored
    state and run `pistage cluster confirm`.
    """

    def __init__(
        self, replica: Replica, sessions: Sessions, earliest_ms: Callable[[], int], *, lost_agents_kept_s: float
    ) -> None:
        self._replica = replica
        self._sessions = sessions
        self._earliest_ms = earliest_ms
        self._lost_agents_kept_ms = round(lost_agents_kept_s * 1000)
        self._left: dict[str, int] = {}  # agents that have left permanently: registration epoch by agent id
        # For each (pipeline, is_untrusted), the monotonic time in seconds before which its runs are not checked.
        self._skip_until: dict[tuple[Pipeline, bool], float] = {}
        self._wake_up = asyncio.Event()
        sessions.on_left(self._on_left)

    def wake(self) -> None:
        """Trigger a cleanup immediately, because the retention settings changed or a run was unpinned."""
        self._skip_until.clear()
        self._wake_up.set()

    def _on_left(self, agent_id: str, epoch: int) -> None:
        self._left[agent_id] = epoch
        self._wake_up.set()

    async def serve(self) -> None:
        """Remove obsolete agents and runs, and refresh agent credentials, once a minute until cancelled."""
        while True:
            self._wake_up.clear()
            try:
                await self._remove_agents()
                await self._remove_runs()
                await self._refresh_credentials()
            except PistageError as refusal:  # leadership was lost, or another master is too old for these commands
                log.info("cleanup failed; will retry: %s", refusal)
            await wait_at_most(self._wake_up, _CHECK_EVERY_S)

    # --- agents -------------------------------------------------------------------------------------------------

    async def _remove_agents(self) -> None:
        now = self._earliest_ms()
        async with self._replica.reader.single() as snapshot:
            # A lost ephemeral agent is removed at once. Any other agent gets time to come back.
            lost = await agent_queries.lost_since(snapshot, ephemeral=now, other=now - self._lost_agents_kept_ms)
        left, self._left = self._left, {}
        for agent_id, epoch in (left | lost).items():
            try:
                await self._replica.propose(RemoveAgent(agent_id=agent_id, epoch=epoch))
            except PistageError as refusal:  # the agent has reconnected, or its attempts must be marked lost first
                log.info("agent=%s not removed: %s", agent_id, refusal)
            else:
                self._sessions.forget(agent_id)
                log.info("agent=%s removed", agent_id)

    async def _refresh_credentials(self) -> None:
        """Mark the credentials of registered agents as still in use, and delete obsolete ones, in batches."""
        if await unconfirmed_restore(self._replica.reader):
            return
        if self._replica.command_version < versions.SINCE[RefreshCredentials]:
            return
        while True:
            now = self._earliest_ms()
            async with self._replica.reader.single() as snapshot:
                rows = await invitation_queries.credentials_to_refresh(
                    snapshot, now, seen_before=now - _REFRESH_EVERY_MS
                )
            if not rows:
                return
            # A credential is known if its agent is still registered.
            known = tuple(row["digest"] for row in rows if row["is_known"] == 1)
            gone = tuple(row["digest"] for row in rows if row["is_known"] == 0)
            await self._replica.propose(RefreshCredentials(known=known, gone=gone))
            if gone:
                log.info("deleted the credentials of %d removed agents", len(gone))

    # --- runs ---------------------------------------------------------------------------------------------------

    async def _remove_runs(self) -> None:
        if await unconfirmed_restore(self._replica.reader):
            return
        async with self._replica.reader.snapshot() as snapshot:
            settings = await retention_queries.retention_settings(snapshot)
            if all(one.history is None for one in settings.bounds.values()):
                return
            due = await retention_queries.exceeding(snapshot, settings, self._earliest_ms(), is_history=True)
        for pipeline, is_untrusted in due:
            bounds = settings.of(pipeline).history
            if bounds is None:
                continue
            if time.monotonic() < self._skip_until.get((pipeline, is_untrusted), 0.0):
                continue
            still_needed = await self._remove_runs_of(pipeline, bounds, is_untrusted=is_untrusted)
            checks_to_skip = still_needed // _HELD_PER_CHECK
            if checks_to_skip:
                self._skip_until[pipeline, is_untrusted] = time.monotonic() + checks_to_skip * _CHECK_EVERY_S

    async def _remove_runs_of(self, pipeline: Pipeline, bounds: Retention, *, is_untrusted: bool) -> int:
        """Remove the runs that exceed `bounds`, and return how many runs were passed over because they are needed."""
        _project, pipeline_name = pipeline
        still_needed = 0
        after_run_id = ""  # the pagination cursor; "" starts at the oldest run
        # `decide` counts `kept.runs` down for each run that exceeds the bounds. Without a limit on the number of runs,
        # only the decrease matters, so the count may start at 0 and become negative.
        kept = RetainedTotals(runs=0, output_bytes=0)
        now = self._earliest_ms()
        if bounds.runs_max is not None:
            async with self._replica.reader.single() as snapshot:
                kept = await retention_queries.history(snapshot, pipeline, is_untrusted=is_untrusted)
        while True:
            async with self._replica.reader.single() as snapshot:
                runs = await retention_queries.oldest_runs(
                    snapshot, pipeline, after_run_id, REMOVALS_MAX, now=now, is_untrusted=is_untrusted
                )
            decision = decide(bounds, runs, kept, now)
            # `decision.kept` is `kept` minus all runs of the batch that exceed the bounds. `decision.drops` lists only
            # the runs among them that can be removed. The others are still needed.
            exceeding = kept.runs - decision.kept.runs
            still_needed += exceeding - len(decision.drops)
            if decision.drops:
                outcome = await self._replica.propose(RemoveRuns(removals=decision.drops, owner=_OWNER))
                log.info("removed %d runs of %s", len(outcome.dropped), pipeline_name)
            are_newer_runs_kept = decision.is_all
            is_last_batch = len(runs) < REMOVALS_MAX
            if are_newer_runs_kept or is_last_batch:
                return still_needed
            kept = decision.kept
            after_run_id = runs[-1].run_id
