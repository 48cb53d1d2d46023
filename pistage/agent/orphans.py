"""Cleanup of orphans: containers, networks and volumes of finished work whose agent no longer exists."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final, Protocol, runtime_checkable

from pistage.agent.runtimes.common.contract import ExecutionError, Runtime
from pistage.agent.session.master_calls import MasterCalls
from pistage.errors import PistageError
from pistage.wire.orphans import ORPHANS_PATH, OWNERS_MAX, WorkOwner, WorkOwners
from pistage.wire.stored_files import pack_fields, unpack_fields

log = logging.getLogger(__name__)

_SWEEP_EVERY_S: Final = 15.0
_BEFORE_RETRY_S: Final = 10.0


@runtime_checkable
class OrphanFinder(Protocol):
    """A runtime that can list and remove the resources that other agents left on this machine.

    Only containers need this cleanup, because they can remain after an agent and its data directory are gone. Host
    processes stop with their agent, and Kubernetes pods stop when their lease expires.
    """

    async def other_owners(self, cluster_id: str) -> Collection[WorkOwner]:
        """Find the containers, networks and volumes that the cluster's other agents created on this machine.

        Return their owners, so that abandoned resources can be cleaned up. Raises ExecutionError on failure.
        """

    async def remove_owned(self, owner: WorkOwner) -> None:
        """Remove all containers, networks and volumes that another agent left on this machine and that belong to
        exactly this `owner`.

        Raises ExecutionError if any remain.
        """


class OrphanSweeper:
    """Removes other agents' resources from this machine once the masters confirm that they are orphaned.

    Run `serve` after the runtime has been opened.
    """

    def __init__(self, runtime: Runtime, calls: MasterCalls) -> None:
        self._finder = runtime if isinstance(runtime, OrphanFinder) else None
        self._calls = calls
        self.cluster_id = ""  # set by the most recent session

    async def serve(self) -> None:
        """Remove orphans periodically, until cancelled."""
        while self._finder is not None:
            await asyncio.sleep(_SWEEP_EVERY_S)
            await self._sweep()

    async def sweep_before_retry(self) -> None:
        """Remove the containers and other resources of vanished agents before a task is retried.

        The task's previous attempt may still be running in such a container on this machine. The cleanup is abandoned
        after a timeout.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_BEFORE_RETRY_S):
                await self._sweep()

    async def _sweep(self) -> None:
        if self._finder is None or not self.cluster_id:
            return
        try:
            orphaned = await self._fetch_orphaned(tuple(await self._finder.other_owners(self.cluster_id)))
        except (ExecutionError, PistageError) as error:  # masters of earlier versions have no such route
            log.debug("checking for orphans failed; will retry: %s", error)
            return
        # An owner without an `attempt_id` stands for a whole run. It comes last, because the containers of the run's
        # attempts must be removed before the volumes that they use.
        for owner in sorted(orphaned, key=lambda one: not one.attempt_id):
            about = (owner.agent_id, owner.run_id, owner.attempt_id or "-")
            try:
                await self._finder.remove_owned(owner)
                log.info("agent=%s run=%s attempt=%s left orphans, which were removed", *about)
            except ExecutionError as error:
                log.warning("agent=%s run=%s attempt=%s left orphans; removal failed, will retry: %s", *about, error)

    async def _fetch_orphaned(self, owners: tuple[WorkOwner, ...]) -> set[WorkOwner]:
        orphaned: set[WorkOwner] = set()
        for first in range(0, len(owners), OWNERS_MAX):
            asked = pack_fields(WorkOwners(owners=owners[first : first + OWNERS_MAX]))
            answer = await self._calls.ask("POST", ORPHANS_PATH, asked, wait_s=0)
            orphaned.update(unpack_fields(WorkOwners, answer).owners)
        return orphaned.intersection(owners)
