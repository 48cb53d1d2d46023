"""Tracks the runs that have resources on this machine, and removes those resources when a run finishes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import Any, Final

from pistage.agent.housekeeping import retry_until_done
from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.session.master_calls import MasterCalls
from pistage.errors import Code, PistageError
from pistage.wire import Assign, Welcome
from pistage.wire.restores import RESTORE_PATH

_ASK_AGAIN_S: Final = 60.0


class LocalRuns:
    """Tracks the runs that use this machine, and removes a run's networks and volumes when the run ends.

    Only the cluster that owns the resources can trigger their removal. If that cluster was restored from a backup,
    removal waits until the restore is confirmed. `calls` is the HTTP client for asking the masters about that
    confirmation.

    Resources are removed in three ways:

    - `end` handles one run that the leader has reported as finished.
    - `tidy` catches up after each connection, by ending the known runs that are no longer active.
    - `sweep` has the runtime search for resources of unknown runs. `tidy` starts it once for each cluster.

    The callback `held` returns the assignments of the attempts that are still on this agent.
    """

    def __init__(
        self,
        runtime: Runtime,
        held: Callable[[], Iterable[Assign]],
        run_in_background: Callable[[Coroutine[Any, Any, None]], None],
        calls: MasterCalls | None = None,
    ) -> None:
        self._runtime = runtime
        self._held = held
        self._run_in_background = run_in_background
        self._calls = calls
        self._cluster_id = ""  # set by the most recent session
        self._is_swept = False  # whether the sweep for this cluster's leftovers has been started
        self._is_tidying = False  # whether `_tidy` is still waiting until removal is safe
        self._live: set[str] = set()  # active runs: from the last welcome and later assignments
        self._without_volumes: set[str] = set()  # runs known to have no volumes here
        self._runs: set[str] = set()  # runs, active or finished, whose resources have not been removed yet
        self._ended: set[str] = set()  # finished runs that still have attempts here
        self._released = asyncio.Event()

    @property
    def has_any(self) -> bool:
        return bool(self._runs or self._live)

    def is_bound(self, run_id: str) -> bool:
        """Return whether a run is in progress and may have volumes or networks on this machine.

        Those volumes and networks are freed only when the run finishes.
        """
        return run_id in self._live and run_id not in self._without_volumes

    def note_assigned(self, run_id: str) -> None:
        """Record an assignment. A run that is new here has no volumes until one of its attempts begins."""
        if run_id not in self._live:
            self._without_volumes.add(run_id)
        self.add((run_id,))

    def note_begun(self, assign: Assign) -> None:
        """Record that an attempt has begun.

        Its run becomes bound to this machine (see `is_bound`) if the task mounts a volume or belongs to a gang, which
        is a group of tasks that must share an agent.
        """
        has_volumes = any(mount.kind == "volume" for one in assign.task.containers for mount in one.mounts)
        if has_volumes or assign.task.gang is not None:
            self._without_volumes.discard(assign.run_id)

    def add(self, run_ids: Iterable[str]) -> None:
        """Record that these runs are in progress and may have networks or volumes on this machine, which must be
        removed when they finish.
        """
        known = set(run_ids)
        self._runs |= known
        self._live |= known

    def refuse_other_cluster(self, cluster_id: str) -> None:
        """Raise PistageError `conflict` if the agent still has attempts from a cluster other than `cluster_id`.

        This protects those attempts, which registering with the new cluster would discard.
        """
        other = next((one.cluster_id for one in self._held() if one.cluster_id != cluster_id), None)
        if other:
            raise PistageError(
                Code.CONFLICT,
                f"the master belongs to the cluster {cluster_id}, but this agent has tasks of the cluster {other}",
                hint="restore that cluster, or discard the work: stop the agent and remove `journal` from its data_dir",
            )

    def tidy(self, welcome: Welcome, attempts: Collection[str]) -> None:
        """Start removing, in the background, the resources that finished runs left on this machine.

        Call this after connecting to the leader. The leader's first message, `welcome`, lists the active runs, so every
        other run has finished.

        `attempts` has the ids of the agent's current attempts, whose resources are not removed. The collection must
        stay up to date during the removal, so do not pass a copy.
        """
        self._live = set(welcome.live_runs)
        if welcome.cluster_id != self._cluster_id:
            self._cluster_id = welcome.cluster_id
            self._is_swept = False
            # If the agent reconnects to the previous cluster, a sweep finds that cluster's runs again.
            self._runs = set(self._live)
        finished_runs = self._runs - self._live
        needs_tidying = not self._is_swept or bool(finished_runs)
        if needs_tidying and not self._is_tidying:
            self._is_tidying = True
            self._run_in_background(self._tidy(attempts))

    async def _tidy(self, attempts: Collection[str]) -> None:
        """Wait until the cluster has no unconfirmed restore, then remove the resources of finished runs."""
        await self._wait_until_removal_is_safe()
        self._is_tidying = False
        self.end_others(self._live)
        if not self._is_swept:
            self._is_swept = True
            self._runs |= self._live  # the sweep spares only `_runs`, and a later welcome may have listed more runs
            await self.sweep(self._cluster_id, attempts)

    async def _wait_until_removal_is_safe(self) -> None:
        while True:
            live_before = self._live
            if await self._may_have_unconfirmed_restore():
                await asyncio.sleep(_ASK_AGAIN_S)
                continue
            # `tidy` replaces the set on every new connection. An answer from before a reconnection may be outdated.
            has_reconnected = self._live is not live_before
            if not has_reconnected:
                return

    async def _may_have_unconfirmed_restore(self) -> bool:
        """Ask the masters whether a restore from a backup awaits confirmation. A failed request counts as yes."""
        try:
            return self._calls is not None and bool(await self._calls.ask("GET", RESTORE_PATH))
        except PistageError as refusal:
            return refusal.code is not Code.NOT_FOUND  # masters of earlier versions have no such route

    def end(self, run_id: str) -> None:
        """Record that a run has finished, and remove its networks and volumes from this machine as soon as none of its
        attempts remain here.
        """
        self._ended.add(run_id)
        self.release_if_free(run_id)

    def end_others(self, live: Collection[str]) -> None:
        """Treat every run on this machine as finished unless its id is in `live`, so that its resources are removed.

        This is needed because the message that a run has finished can be lost when a master fails or the agent is
        disconnected.
        """
        for run_id in self._runs - set(live):
            self.end(run_id)

    def release_if_free(self, run_id: str) -> None:
        """Start removing a run's networks and volumes from this machine, if the run has finished and none of its
        attempts remain here.
        """
        if run_id in self._ended and all(assign.run_id != run_id for assign in self._held()):
            self._ended.discard(run_id)
            self._run_in_background(self._release(run_id))

    async def sweep(self, cluster_id: str, attempts: Collection[str]) -> None:
        """Remove leftover containers, networks and volumes that earlier agent processes created.

        Resources of current attempts and runs are not removed. `attempts` has the ids of the current attempts, and must
        stay up to date during the call. With a copy, an attempt that arrives meanwhile would be mistaken for a
        leftover.
        """
        runs = self._runs  # keep using this cluster's set if the agent connects to another one meanwhile
        await retry_until_done(lambda: self._runtime.sweep(cluster_id, attempts, runs), "sweep")

    async def until_released(self, is_idle: Callable[[], bool]) -> None:
        """Wait until the networks and volumes of all runs have been removed from this machine.

        The wait ends early if the callback `is_idle` returns False, meaning that the agent still has work.
        """
        while self._runs and is_idle():
            self._released.clear()
            await self._released.wait()

    async def _release(self, run_id: str) -> None:
        await retry_until_done(lambda: self._runtime.release(run_id), f"run={run_id} release")
        self._runs.discard(run_id)
        self._live.discard(run_id)
        self._without_volumes.discard(run_id)
        self._released.set()
