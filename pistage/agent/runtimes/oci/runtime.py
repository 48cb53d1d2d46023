"""The daemonless `oci` runtime, which runs steps in containers with runc, as root or rootless."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.capacity import architecture
from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    ExecutionError,
    Executor,
    FetchLogin,
    RuntimeOffer,
    no_login,
)
from pistage.agent.runtimes.common.disk_caches import DiskCache, NeededImages
from pistage.agent.runtimes.common.layer_caches import LayerCaches
from pistage.agent.runtimes.common.private_engine import ENGINE
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.common.volumes import RUN_RESOURCE_PREFIX
from pistage.agent.runtimes.oci import owners
from pistage.agent.runtimes.oci.best_effort import best_effort_notes, with_possible_drivers
from pistage.agent.runtimes.oci.cgroups import NO_CGROUPS, ContainerCgroups
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.containers import remove_attempt
from pistage.agent.runtimes.oci.executor import OciExecutor
from pistage.agent.runtimes.oci.images.store import ImageStore, StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, is_full, make_directory
from pistage.agent.runtimes.oci.network.networks import Networks
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.runc import Runc
from pistage.agent.runtimes.oci.scripts import OciPackages
from pistage.agent.runtimes.oci.specification import ContainerHost, OciContainerOptions, throttle_counters
from pistage.agent.runtimes.oci.tools import find_programs
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_in_thread
from pistage.config.services import AgentConfig
from pistage.core.model import Trait
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.value import replace
from pistage.wire import Assign, new_id
from pistage.wire.clock import boot_id
from pistage.wire.orphans import WorkOwner

log = logging.getLogger(__name__)

_NO_ENGINE: Final = "tasks with `build` or `docker: true` go to other agents: a private engine needs subordinate ids"


class OciRuntime:
    """The `Runtime` that runs steps in containers that runc creates on this machine.

    With `logs_lacks`, `open` logs a warning for each feature that the machine lacks. `is_trial` means that the runtime
    is opened only to check that it works, and will be closed again at once. `agent_id` returns the agent's current id,
    and by default "".
    """

    name = "oci"
    is_lasting = True  # running steps survive an agent restart

    def __init__(
        self,
        settings: AgentConfig,
        agent_id: Callable[[], str] = str,
        *,
        logs_lacks: bool = True,
        is_trial: bool = False,
    ) -> None:
        self._settings = settings
        self._agent_id = agent_id
        self._is_trial = is_trial
        # In best-effort mode, missing features are not logged. The attempts that they affect report them instead.
        self._logs_lacks = logs_lacks and not settings.oci_best_effort
        self._root = settings.data_dir.absolute() / "oci"
        self._opened: tuple[OciMachine, OciPackages] | None = None
        self._closing = AsyncExitStack()

    @property
    def _machine(self) -> OciMachine:
        # A session with a master may start and request a cleanup while the runtime is still opening.
        if self._opened is None:
            raise ExecutionError(FailureClass.LOST, "the runtime is not open yet")
        machine, _packages = self._opened
        return machine

    @property
    def trouble(self) -> str:
        is_lost = self._opened is not None and self._machine.privileges.is_lost
        return "the process that holds its user namespace was killed: restart the agent" if is_lost else ""

    @property
    def offer(self) -> RuntimeOffer:
        if self._opened is None:
            return RuntimeOffer()
        lacks = {
            Trait.LIMITS: not self._machine.host.can_limit and not self._settings.oci_best_effort,
            Trait.OTHER_USERS: self._machine.privileges.has_only_root,
            Trait.PRIVATE_ENGINE: self._machine.privileges.has_only_root,  # it could not unpack most images
        }
        return RuntimeOffer(refuses=tuple(trait for trait, is_lacking in lacks.items() if is_lacking))

    @property
    def program(self) -> str:
        """Return the path of runc or crun. The runtime must be open."""
        return self._machine.runc.path

    @property
    def lacks(self) -> tuple[str, ...]:
        """Return messages about the features that this machine lacks. The runtime must be open."""
        machine = self._machine
        messages = list(machine.privileges.lacks)
        if machine.privileges.has_only_root:
            messages.append(_NO_ENGINE)
        if not machine.host.can_limit:
            messages.append(NO_CGROUPS)
        return (*messages, *machine.networks.lacks)

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Prepare the runtime, and verify it by starting an empty container.

        An agent that cannot start containers would fail tasks quickly and so attract every task.
        """
        try:
            await self._open(background)
        except PistageError as error:
            is_due_to_full_disk = error.code is Code.USAGE and exists(self._root) and is_full(self._root)
            if not is_due_to_full_disk:
                raise
            hint = "free space there, or choose another data directory"
            raise PistageError(Code.STORAGE, f"the disk of {self._root} is full: {error.message}", hint=hint) from None

    async def _open(self, background: asyncio.TaskGroup) -> None:
        if not (programs := find_programs()):
            raise PistageError(Code.USAGE, "the oci runtime needs runc or crun", hint="install the package runc")
        # Also fix an existing directory, because steps can leave setuid programs in it.
        make_directory(self._root, 0o700).chmod(0o700)
        privileges = await Privileges.open(self._root)
        self._closing.push_async_callback(self._release, privileges)
        images = ImageStore(self._settings, privileges)
        networks = Networks(self._settings, self._root, privileges)
        self._closing.push_async_callback(images.close)
        self._closing.push_async_callback(networks.close)
        await images.open(background)
        if is_full(self._root) and is_full(self._settings.images_dir or self._root):
            await images.tidy(bytes_max=0)  # regular disk cleanup only covers images once the runtime is open
        await networks.open(background)
        groups = ContainerCgroups.find(is_rootless=privileges.is_rootless)
        if groups is not None and self._is_trial:
            # runc creates the containers' parent cgroup, but never removes it. A trial must leave nothing behind, so
            # its container goes one level higher.
            groups = replace(groups, parent=groups.parent.parent)
        machine = OciMachine(
            settings=self._settings,
            root=self._root,
            privileges=privileges,
            host=ContainerHost(
                architecture=architecture(), groups=groups, gids=privileges.gids, masked=throttle_counters()
            ),
            runc=Runc(path=programs[0], state=await self._state(), privileges=privileges),
            images=images,
            networks=networks,
            background=background,
            layer_caches=LayerCaches(self._root / "layer-caches", self._remove_layers),
        )
        machine = await _with_working_program(machine, programs)
        self._opened = machine, OciPackages(machine)
        log.info("program=%s", self.program)
        if self._logs_lacks:
            for lack in self.lacks:
                log.warning("%s", lack)

    async def _remove_layers(self, name: str) -> bool:
        """Remove a cache of image layers that builds have left. Return False if a container still mounts the cache.

        That container is a task's private engine, which may have kept running while the agent restarted.
        """
        for specification in self._machine.attempts.glob(f"*/{ENGINE}/config.json"):
            with suppress(FileNotFoundError):
                # In the JSON text, a mount of the cache looks like `"source": "/some/directory/NAME"`.
                if f'/{name}"' in specification.read_text(encoding="ascii"):
                    return False
        await self._machine.remove(self._machine.layers / name)
        return True

    async def _state(self) -> Path:
        """Return runc's state directory for the current boot, and delete outdated state directories.

        Outdated directories come from earlier boots, or from a copy of another agent's data directory. Each boot needs
        a new directory, because runc does not sync its state files. A power loss can leave such a file empty, and runc
        then cannot delete the container.
        """
        state = self._root / f"runc-{self._root.stat().st_ino}-{boot_id()}"
        for other in set(self._root.glob("runc-*")) - {state}:
            await run_in_thread(remove_tree, other)
        return state

    async def close(self) -> None:
        """Release the runtime's resources. Containers keep running."""
        await self._closing.aclose()

    async def _release(self, privileges: Privileges) -> None:
        """Destroy the user namespace, unless an attempt remains that the next agent process will continue."""
        if not any((self._root / "attempts").glob("*")):
            await privileges.release()

    def notes(self, assign: Assign) -> tuple[str, ...]:
        return (*self._machine.networks.lacks, *best_effort_notes(assign, self._machine))

    def languages(self) -> tuple[str, ...]:
        """Return no script languages, because interpreters come from the images."""
        return ()

    def installs(self) -> tuple[str, ...]:
        """Return the script languages for which this runtime can install packages without an image: none.

        The package managers come from the steps' images.
        """
        return ()

    def tag_resolver(self) -> TagResolver:
        return self._machine.images.tags

    async def image_id(self, name: str) -> str | None:
        return await self._machine.images.id_of(name)

    async def gpus(self) -> Sequence[Gpu]:
        """Return no GPUs, because this runtime does not support them."""
        return ()

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        assert self._opened is not None, "`open` must be called first"
        machine, packages = self._opened
        owner = WorkOwner(
            cluster_id=assign.cluster_id, agent_id=self._agent_id(), run_id=assign.run_id, attempt_id=assign.attempt_id
        )
        # Mark the attempt's runc processes with their owner, so that `other_owners` can find them if they are orphaned.
        machine = replace(machine, runc=replace(machine.runc, marks=owners.variables_of(owner)))
        return OciExecutor(machine, packages, with_possible_drivers(assign, machine), notebook, fetch_login)

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        assert self._opened is not None, "`open` must be called first"
        machine, packages = self._opened
        script_packages = DiskCache(directory=machine.packages, list_unused=packages.shelf.list_unused)
        layers = DiskCache(directory=machine.root, list_unused=machine.layer_caches.list_unused, has_layer_caches=True)
        return [
            machine.images.disk_cache(needed),
            script_packages,
            layers,
            machine.images.gateway.files.disk_cache(needed),
        ]

    async def other_owners(self, cluster_id: str) -> Collection[WorkOwner]:
        found = (await run_in_thread(owners.find_owners)).values()
        return {one for one in found if one.cluster_id == cluster_id and one.agent_id != self._agent_id()}

    async def remove_owned(self, owner: WorkOwner) -> None:
        """Stop the orphaned containers of another agent's attempt, which `owner` identifies.

        No files or volumes are removed. Those are in the other agent's data directory, or were deleted along with that
        directory.
        """
        await owners.end_containers(owner)

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        machine = self._machine
        for directory in list(machine.attempts.glob("*")):
            if directory.name not in attempts:
                await remove_attempt(machine, directory.name, partial(OciContainer, machine, directory.name))
        machine.networks.sweep(attempts)
        machine.images.sweep(attempts)
        for volume in list(machine.volumes.glob(f"{RUN_RESOURCE_PREFIX}*")):
            # After the prefix, a volume's name has the run's id, a hyphen, and a suffix.
            run_id, _, _ = volume.name.removeprefix(RUN_RESOURCE_PREFIX).rpartition("-")
            if run_id not in runs:
                await machine.remove(volume)

    async def release(self, run_id: str) -> None:
        """Remove a run's volumes. Its networks are only names and need no cleanup."""
        for volume in list(self._machine.volumes.glob(f"{RUN_RESOURCE_PREFIX}*")):
            if volume.name.startswith(f"{RUN_RESOURCE_PREFIX}{run_id}-"):
                await self._machine.remove(volume)


async def _with_working_program(machine: OciMachine, programs: Sequence[str]) -> OciMachine:
    """Choose the first OCI runtime binary in `programs`, such as runc or crun, that can start a container.

    Return a copy of `machine` that uses that binary. Raise `PistageError` (`usage`) if no binary works.
    """
    reasons = []
    for path in programs:
        tried = replace(machine, runc=replace(machine.runc, path=path))
        attempt_id = new_id()
        container = OciContainer(tried, attempt_id, "trial")
        layer = make_directory(machine.root / "empty")  # the only layer of an empty image
        image = StoredImage(id="", configuration=ImageConfiguration(digest=""), directory=layer, layers=(".",))
        try:
            await container.start(image, OciContainerOptions(), None)
        except ExecutionError as error:
            _, _, cause = error.reason.partition(": ")  # without "its container could not be started"
            reasons.append(f"{path}: {cause or error.reason}")
        else:
            return tried
        finally:
            await container.stop()
            await machine.remove(machine.attempts / attempt_id)
    raise PistageError(
        Code.USAGE,
        f"no container can be started here ({'; '.join(reasons)})",
        hint="this needs Linux 5.11 for a non-root user, data_dir on a local disk, and privileges in a container",
    )
