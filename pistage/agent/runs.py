"""Removes a run's networks and volumes from this machine when the run has finished.

Attempts of one run share these resources, so the agent keeps them until the leader says that the run is over. It learns
that in three ways:

- The leader reports that one run has finished (`end`).
- After each connection, the leader lists the active runs. Every other known run has finished (`tidy`).
- Once for each cluster, the runtime searches for resources of runs that this process does not know (`sweep`).

If the cluster was restored from a backup, the last two wait until an administrator has confirmed the restore.
"""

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
    """The runs that use this machine. Only the cluster that owns their resources can trigger the removal.

    `held` returns the assignments of the attempts that are still on this agent. `calls` is the HTTP client for asking
    the masters about a restore.
    """

    def __init__(
        self,
        runtime: Runtime,
        held: Callable[[], Iterable[Assign]],
        run_in_background: Callable[[Coroutine[Any, Any, None]], None],
        calls: MasterCalls | None = None,
    ) -> None:
        self._runtime = runtime
        self._current_assignments = held
        self._run_in_background = run_in_background
        self._calls = calls
        self._cluster_id = ""  # set by the most recent session
        self._has_started_sweep = False  # for that cluster
        self._is_checking_restore = False  # a background task is waiting until removal is safe
        # A run is in `_unreleased` until its resources have been removed. The other sets of run ids say more about it.
        self._unreleased: set[str] = set()
        self._active: set[str] = set()  # listed in the last welcome, or assigned since then
        self._without_volumes: set[str] = set()  # known to have no volumes here
        self._awaiting_attempts: set[str] = set()  # finished, but some of their attempts are still here
        self._run_released = asyncio.Event()

    @property
    def has_any(self) -> bool:
        return bool(self._unreleased or self._active)

    def is_bound(self, run_id: str) -> bool:
        """Return whether a run is in progress and may have volumes or networks on this machine.

        Those volumes and networks are freed only when the run finishes.
        """
        return run_id in self._active and run_id not in self._without_volumes

    def note_assigned(self, run_id: str) -> None:
        """Record an assignment. A run that is new here has no volumes until one of its attempts begins."""
        if run_id not in self._active:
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
        new_runs = set(run_ids)
        self._unreleased |= new_runs
        self._active |= new_runs

    def refuse_other_cluster(self, cluster_id: str) -> None:
        """Raise PistageError `conflict` if the agent still has attempts from a cluster other than `cluster_id`.

        This protects those attempts, which registering with the new cluster would discard.
        """
        other = next((one.cluster_id for one in self._current_assignments() if one.cluster_id != cluster_id), None)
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
        self._active = set(welcome.live_runs)
        if welcome.cluster_id != self._cluster_id:
            self._cluster_id = welcome.cluster_id
            self._has_started_sweep = False
            # If the agent reconnects to the previous cluster, a sweep finds that cluster's runs again.
            self._unreleased = set(self._active)
        finished_runs = self._unreleased - self._active
        needs_tidying = not self._has_started_sweep or bool(finished_runs)
        if needs_tidying and not self._is_checking_restore:
            self._is_checking_restore = True
            self._run_in_background(self._tidy_when_safe(attempts))

    def end(self, run_id: str) -> None:
        """Record that a run has finished, and remove its networks and volumes from this machine as soon as none of its
        attempts remain here.
        """
        self._awaiting_attempts.add(run_id)
        self.release_if_free(run_id)

    def end_others(self, live: Collection[str]) -> None:
        """Treat every run on this machine as finished unless its id is in `live`, so that its resources are removed.

        This is needed because the message that a run has finished can be lost when a master fails or the agent is
        disconnected.
        """
        for run_id in self._unreleased - set(live):
            self.end(run_id)

    def release_if_free(self, run_id: str) -> None:
        """Start removing a run's networks and volumes from this machine, if the run has finished and none of its
        attempts remain here.
        """
        if run_id in self._awaiting_attempts and all(assign.run_id != run_id for assign in self._current_assignments()):
            self._awaiting_attempts.discard(run_id)
            self._run_in_background(self._release(run_id))

    async def sweep(self, cluster_id: str, attempts: Collection[str]) -> None:
        """Remove leftover containers, networks and volumes that earlier agent processes created.

        Resources of current attempts and runs are not removed. `attempts` has the ids of the current attempts, and must
        stay up to date during the call. With a copy, an attempt that arrives meanwhile would be mistaken for a
        leftover.
        """
        runs = self._unreleased  # keep using this cluster's set if the agent connects to another one meanwhile
        await retry_until_done(lambda: self._runtime.sweep(cluster_id, attempts, runs), "sweep")

    async def until_released(self, is_idle: Callable[[], bool]) -> None:
        """Wait until the networks and volumes of all runs have been removed from this machine.

        The wait ends early if the callback `is_idle` returns False, meaning that the agent still has work.
        """
        while self._unreleased and is_idle():
            self._run_released.clear()
            await self._run_released.wait()

    async def _tidy_when_safe(self, attempts: Collection[str]) -> None:
        """Wait until the cluster has no unconfirmed restore, then remove the resources of finished runs."""
        await self._wait_until_removal_is_safe()
        self._is_checking_restore = False
        self.end_others(self._active)
        if not self._has_started_sweep:
            self._has_started_sweep = True
            self._unreleased |= self._active  # the sweep spares only these, and a welcome may have added some
            await self.sweep(self._cluster_id, attempts)

    async def _wait_until_removal_is_safe(self) -> None:
        while True:
            active_before = self._active
            if await self._may_have_unconfirmed_restore():
                await asyncio.sleep(_ASK_AGAIN_S)
                continue
            # `tidy` replaces the set on every new connection. An answer from before a reconnection may be outdated.
            has_reconnected = self._active is not active_before
            if not has_reconnected:
                return

    async def _may_have_unconfirmed_restore(self) -> bool:
        """Ask the masters whether a restore from a backup awaits confirmation. A failed request counts as yes."""
        try:
            return self._calls is not None and bool(await self._calls.ask("GET", RESTORE_PATH))
        except PistageError as refusal:
            return refusal.code is not Code.NOT_FOUND  # masters of earlier versions have no such route

    async def _release(self, run_id: str) -> None:
        await retry_until_done(lambda: self._runtime.release(run_id), f"run={run_id} release")
        self._unreleased.discard(run_id)
        self._active.discard(run_id)
        self._without_volumes.discard(run_id)
        self._run_released.set()
