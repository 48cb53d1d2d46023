"""The `docker` runtime, which runs steps in containers of a Docker-compatible engine such as Docker or Podman."""

from __future__ import annotations

import asyncio
import logging
import os
import platform
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any
from weakref import WeakValueDictionary

from pistage.agent import gpus
from pistage.agent.capacity import MachineSize
from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.contract import AttemptNotes, Executor, FetchLogin, RuntimeOffer, no_login
from pistage.agent.runtimes.common.disk_caches import DiskCache, NeededImages
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.docker.engine.address import permission_error
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.pulled_images import has_containerd_store, images_directory
from pistage.agent.runtimes.docker.registry_routes import RegistryRoutes
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.config.services import AgentConfig
from pistage.core.model import Trait
from pistage.core.plans.registries import DOCKER_HUB
from pistage.wire import Assign
from pistage.wire.orphans import WorkOwner

log = logging.getLogger(__name__)

_CONNECT_RETRY_S = 2.0
#: First API version whose `local` log driver keeps the newline of lines longer than 16 KiB.
_KEEPS_NEWLINES = (1, 42)
#: First API version whose read-only binds are read-only recursively, if the kernel supports that.
_RECURSIVE_READ_ONLY = (1, 44)


class DockerRuntime(DockerResources):
    """The `Runtime` that runs steps in containers of one Docker-compatible engine."""

    name = "docker"
    is_lasting = True
    _about: Mapping[str, Any] = MappingProxyType({})  # the engine's `/info`

    def __init__(self, settings: AgentConfig, agent_id: Callable[[], str]) -> None:
        super().__init__(settings, agent_id)
        self.offer = RuntimeOffer()
        self._own_labels = settings.labels
        self._facts = EngineFacts()
        self._absences_seen = 0  # how often the engine had been unreachable when `_adopt` last ran
        self._gpus: Sequence[Gpu] = ()
        self._pulls: WeakValueDictionary[str, AttemptPulls] = WeakValueDictionary()  # by attempt id
        self.engine.on_described = self._adopt
        self.engine.on_warning = self._show_warning

    @property
    def trouble(self) -> str:
        if not self.engine.is_away:
            return ""
        denied = permission_error(self.engine.address)
        return f"{denied.message}: {denied.hint}" if denied else f"no engine answers at {self.engine.address}"

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Connect to the engine. If it is unavailable, log one warning and keep retrying."""
        self._background = background
        self.tags.background = background
        self.image_source.direct.background = background
        has_warned = False
        while True:
            try:
                version = await self.engine.connect()
                await self.engine.describe(version)  # calls `_adopt`
                break
            except (EngineGoneError, EngineError) as error:
                self.engine.note_absence()  # containers from before an agent restart may have lost output
                if not has_warned:
                    log.warning("%s", missing_engine(self.engine.address, error))
                has_warned = True
                await asyncio.sleep(_CONNECT_RETRY_S)
        background.create_task(self.engine.watch())
        background.create_task(self.engine.keep_described())

    def _adopt(self, facts: EngineFacts) -> None:
        """Derive everything that depends on the engine from its latest description."""
        engine = self.engine
        self._reset_if_engine_changed(facts)
        self._facts = facts
        self._about = facts.info
        self._absences_seen = engine.absence_count
        self.cores = int(facts.info.get("NCPU") or 0)
        self.log_driver = "json-file" if facts.is_podman else "local"  # Podman has no `local` driver
        self.has_cgroup_v2 = facts.has_cgroup_v2
        self.registry_flags = _registry_flags(facts.info)
        self.gateway.registries.public_mirrors = _hub_mirror(facts.info)
        self.image_source.direct.routes = RegistryRoutes(facts=facts, has_socket=engine.socket_path is not None)
        self.image_source.is_podman = facts.is_podman
        self.image_source.digests_prove_origin = not (facts.is_podman or has_containerd_store(facts.info))
        self.loses_newlines = self.log_driver == "local" and engine.api_version < _KEEPS_NEWLINES
        self.binds.use_engine_socket(engine.socket_path)
        # Whether the engine makes the mounts below a read-only bind read-only too.
        self.binds.engine_closes_below = (
            engine.api_version >= _RECURSIVE_READ_ONLY and mounts.supports_recursive_read_only()
        )
        _name_gpus(self._gpus, facts.info)
        labels = {"os": str(facts.version.get("Os") or "linux"), "arch": engine.architecture}
        self.offer = RuntimeOffer(
            machine=_machine_of(facts.info),
            labels={key: value for key, value in labels.items() if key not in self._own_labels},
            refuses=() if facts.can_limit else (Trait.LIMITS,),
        )

    def _reset_if_engine_changed(self, facts: EngineFacts) -> None:
        """Forget what was learned about the engine if it has changed or was unreachable, and log its description.

        `facts.lacks` holds a warning if there are resource limits that the engine cannot enforce.
        """
        before = self._facts
        has_changed = facts.version != before.version or facts.lacks != before.lacks
        was_unreachable = self.engine.absence_count != self._absences_seen
        if has_changed or was_unreachable:
            self.has_init = True  # assumed again, until the engine turns out to have no init program
            self.images.forget_all()
            log.info("engine=%s version=%s", self.engine.address, facts.version.get("Version"))
            for lack in facts.lacks:
                log.warning("%s", lack)

    def _show_warning(self, labels: Mapping[str, str], text: str) -> None:
        """Pass an engine's warning to the attempt that `labels` name, if it is still running."""
        pulls = self._pulls.get(labels.get("pistage.attempt", ""))
        if pulls is not None:
            pulls.remark(f"the engine warns: {text}")

    async def close(self) -> None:
        """Disconnect from the engine. Containers keep running."""
        await self.gateway.registries.close()
        await self.image_source.close()
        await self.engine.close()

    def notes(self, assign: Assign) -> tuple[str, ...]:
        """Return a warning that names the attempt's limits that the engine does not enforce, or () if it enforces all.

        The masters normally send no task with a CPU or memory limit to an engine that cannot enforce it. Such a task
        can still arrive if the engine has just changed, and the masters did not know that yet.
        """
        wanted = [one.resources for one in assign.task.containers]
        has_memory = any(one.memory_bytes for one in wanted)
        has_cpus = any(one.cpus_milli for one in wanted)
        applies = {"cpu": has_cpus, "memory": has_memory, "swap": has_memory, "pids": True}
        dropped = ", ".join(name for name in self._facts.unenforced if applies[name])
        return (f"limits NOT enforced by this agent's engine: {dropped}; see `pistage doctor`",) if dropped else ()

    def languages(self) -> tuple[str, ...]:
        """Return no script languages, because interpreters come from the images."""
        return ()

    def installs(self) -> tuple[str, ...]:
        """Return the script languages for which the agent's own tools can install packages: none, since containers use
        the tools in their images.
        """
        return ()

    def tag_resolver(self) -> TagResolver:
        return self.tags

    async def image_id(self, name: str) -> str | None:
        with translated_errors():
            image = await self.engine.image(name)
        return None if image is None else str(image["Id"])

    async def gpus(self) -> Sequence[Gpu]:
        """Return this machine's GPUs, or none if the engine is remote."""
        found = await asyncio.to_thread(gpus.detect_gpus)
        if not found or self.engine.socket_path is None:
            return ()
        try:
            info = await self.engine.info()
        except EngineGoneError, EngineError:
            return ()
        _name_gpus(found, info)
        self._gpus = found
        return found

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        executor = DockerExecutor(self, assign, notebook, gpus, fetch_login)
        self._pulls[assign.attempt_id] = executor.pulls
        return executor

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        def visible(directory: str | Path) -> Path | None:
            """Return a directory of the engine as a path, or None if the agent cannot see it on this machine."""
            return Path(directory) if self.engine.socket_path is not None and os.access(directory, os.F_OK) else None

        root = visible(self._about.get("DockerRootDir") or "")
        image_store = None if root is None else visible(images_directory(self._about))
        images = partial(self.own_images.list_unused, needed, self.images.forget_all)
        # Watch both directories: an engine with its own containerd stores images in its data root, even if the machine
        # has another containerd.
        image_directories = [root]
        if image_store is not None and image_store != root:
            image_directories.append(image_store)
        return [
            *(DiskCache(directory=one, list_unused=images) for one in image_directories),
            DiskCache(directory=root, list_unused=self.packages.shelf.list_unused),
            DiskCache(directory=root, list_unused=self.layers.list_unused, has_layer_caches=True),
            self.gateway.files.disk_cache(needed),
        ]

    async def other_owners(self, cluster_id: str) -> Collection[WorkOwner]:
        with translated_errors():
            return [one for one in await self.objects.fetch_owners(cluster_id) if one.agent_id != self.agent_id]

    async def remove_owned(self, owner: WorkOwner) -> None:
        with translated_errors():
            await self.objects.remove_owned(owner)

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        self.binds.sweep(attempts)
        with translated_errors():
            await self.objects.sweep({"agent": self.agent_id, "cluster": cluster_id}, attempts, runs)

    async def release(self, run_id: str) -> None:
        with translated_errors():
            await self.objects.release({"agent": self.agent_id, "run": run_id})


def missing_engine(address: str, error: Exception) -> str:
    """Return the warning to log when the engine is unreachable."""
    if denied := permission_error(address):
        return f"{denied.message}: {denied.hint}. Waiting for it."
    return (
        f"no engine answers at {address} ({error}): install Docker (https://docs.docker.com/engine/install/) or "
        "Podman, start it, let this user use its socket, or set `engine`; without an engine, use "
        "runtime: sandbox. Waiting for it."
    )


def _registry_flags(info: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the `dockerd` flags for the mirrors and insecure registries in an engine's `/info`."""
    config = info.get("RegistryConfig") or {}
    indexes = config.get("IndexConfigs") or {}
    insecure = [name for name, index in indexes.items() if index.get("Secure") is False]
    insecure += config.get("InsecureRegistryCIDRs") or ()
    mirrors = config.get("Mirrors") or ()
    return (*(f"--insecure-registry={one}" for one in insecure), *(f"--registry-mirror={one}" for one in mirrors))


def _hub_mirror(info: Mapping[str, Any]) -> dict[str, str]:
    """Return the first mirror of Docker Hub in an engine's `/info`, in the form of `registry_mirrors`."""
    mirrors = (info.get("RegistryConfig") or {}).get("Mirrors")
    return {DOCKER_HUB: mirrors[0]} if mirrors else {}


def _machine_of(info: Mapping[str, Any]) -> MachineSize | None:
    if not (info.get("NCPU") and info.get("MemTotal")):
        return None
    is_local = info.get("Name") == platform.node()
    return MachineSize(cores=int(info["NCPU"]), memory_bytes=int(info["MemTotal"]), is_local=is_local)


def _name_gpus(found: Sequence[Gpu], info: Mapping[str, Any]) -> None:
    """Set the name by which each GPU is requested from the engine, given the engine's `/info`."""
    # An engine with an "nvidia" runtime accepts a GPU's own id. Other engines may accept the id too, through NVIDIA's
    # hook, but `/info` does not show that. It does list their CDI (Container Device Interface) devices, so use the CDI
    # names there.
    has_runtime = "nvidia" in (info.get("Runtimes") or {})
    described = {str(one.get("ID")) for one in info.get("DiscoveredDevices") or ()}
    for gpu in found:
        gpu.engine_name = "" if has_runtime else gpus.with_cdi_name(gpu, described).id  # "" means the GPU's own id
