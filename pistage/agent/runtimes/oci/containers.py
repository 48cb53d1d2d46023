"""Manages the OCI containers of one attempt, creating each only once even if the agent restarts.

The journal records which containers have been used. Those entries need not be flushed to disk before a container
starts. Only a reboot could lose the entries, and after a reboot the attempt's containers are gone and no new ones are
created.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.machine import OciMachine
from pistage.agent.runtimes.oci.mounts import TOOLS_DIRECTORY, WORKSPACE_DIRECTORY, bundles_in
from pistage.agent.runtimes.supervisor.command import SupervisedCommand, nonce_of
from pistage.background import all_of, start_in_group
from pistage.core import ids
from pistage.core.plans.plan import FailureClass

log = logging.getLogger(__name__)

_SALT: Final = "oci:salt"  # journal key: the salt that stops steps from faking an exit status
_USED: Final = "oci:used:"  # journal key prefix that marks a container in which a command may have started


class AttemptContainers:
    """Creates and tracks the OCI containers of one attempt, by name.

    Step containers are named `c1`, `c2` and so on, as in the plan. Service containers are named `s` plus a number. A
    container named `files` gives the agent access to the workspace. A private engine, and each installation of script
    packages, also get a separate container. `setup` returns the supervisor requests that each new container receives
    first.
    """

    def __init__(
        self, machine: OciMachine, attempt_id: str, notebook: AttemptNotes, setup: Callable[[], list[bytes]] = list
    ) -> None:
        assert ids.is_id(attempt_id), "the attempt id must be safe as a directory name"
        self._machine = machine
        self._attempt_id = attempt_id
        self._notes = notebook
        self._setup = setup
        self._handles: dict[str, OciContainer] = {}
        self._start_locks: dict[str, asyncio.Lock] = {}
        self._open: set[str] = set()
        self._removals: dict[str, asyncio.Task[None]] = {}
        self.network = f"pistage-{attempt_id}"  # the network for the attempt's services

    def named(self, name: str) -> OciContainer:
        """Return the handle for the named container, which need not exist."""
        assert name.replace("-", "").isalnum(), "container names come only from the agent and the planner"
        if name not in self._handles:
            self._handles[name] = OciContainer(self._machine, self._attempt_id, name, self._setup)
        return self._handles[name]

    async def opened(self, name: str, make: Callable[[OciContainer], Awaitable[None]]) -> OciContainer:
        """Return the named container, calling `make` to start it if it is not running.

        Raise `ExecutionError` (`lost`) if it stopped after commands had run in it.
        """
        container = self.named(name)
        async with self._start_locks.setdefault(name, asyncio.Lock()):
            is_running = name in self._open or await self._has_survived_restart(container)
            if not is_running:
                self._refuse_if_lost(name)
                await make(container)
            self._open.add(name)
        return container

    async def _has_survived_restart(self, container: OciContainer) -> bool:
        """Return whether an earlier agent process began this attempt, and its `container` is still running."""
        return self._notes.is_inherited and await container.answers()

    def _refuse_if_lost(self, name: str) -> None:
        """Raise `ExecutionError` if the container `name`, which is not running, must not be created anew."""
        if self._notes.is_inherited and not self._notes.is_of_this_boot:
            raise ExecutionError(FailureClass.LOST, "the machine was restarted, which ended its containers")
        if self.is_used(name):
            raise ExecutionError(FailureClass.LOST, "its container was removed by something other than Pistage")

    def command(self, name: str, key: str) -> SupervisedCommand:
        """Return an object for starting or following the command with the id `key` in the container `name`.

        This does not start the command.
        """
        if (salt := self._notes.read(_SALT)) is None:
            salt = os.urandom(12).hex()
            self._notes.write(_SALT, salt)
        return SupervisedCommand(self.named(name), key, nonce_of(salt, key))

    def is_used(self, name: str) -> bool:
        """Return whether the journal shows that a command may already have started in the container `name`."""
        return bool(self._notes.read(_USED + name))

    def note_use(self, name: str) -> None:
        """Record in the journal that commands may have run in the named container, so that it is never silently
        recreated.

        Call this before starting a command in it.
        """
        if not self.is_used(name):
            self._notes.write(_USED + name, True)

    def remove_in_background(self, name: str) -> None:
        """Start removing a container that the attempt has finished using."""
        if name not in self._removals:
            self._removals[name] = start_in_group(self._machine.background, self._try_to_remove(self.named(name)))

    async def _try_to_remove(self, container: OciContainer) -> None:
        try:
            await container.remove()
        except ExecutionError as error:
            log.debug("container=%s removal failed; will retry: %s", container.id, error)

    async def stop(self) -> None:
        """Kill all processes of the attempt."""
        await stop_containers(self._machine, self._attempt_id, self.named)

    async def remove(self) -> None:
        """Stop and remove all of the attempt's containers, and release its other resources on this machine."""
        if self._removals:
            await asyncio.wait(self._removals.values())
        await remove_attempt(self._machine, self._attempt_id, self.named)


async def stop_containers(machine: OciMachine, attempt_id: str, named: Callable[[str], OciContainer]) -> None:
    """Stop all OCI containers of an attempt.

    The containers are found on disk, where each has a subdirectory in the attempt's directory. The callback `named`
    takes a container's name and returns the `OciContainer`.
    """
    await all_of(named(bundle.name).stop() for bundle in bundles_in(machine.attempts / attempt_id))


async def remove_attempt(machine: OciMachine, attempt_id: str, named: Callable[[str], OciContainer]) -> None:
    """Stop an attempt's containers, delete the attempt's files, and release its networks and images."""
    await stop_containers(machine, attempt_id, named)
    machine.networks.detach_attempt(attempt_id)
    machine.layer_caches.release(attempt_id)
    mounts.release(machine.attempts / attempt_id / WORKSPACE_DIRECTORY)
    for directory in (machine.attempts / attempt_id).glob(f"{TOOLS_DIRECTORY}*"):
        mounts.release(directory)
    await machine.remove(machine.attempts / attempt_id)
    machine.images.release(attempt_id)
