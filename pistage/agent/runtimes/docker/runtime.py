"""The `docker` runtime, which runs steps in containers of a Docker-compatible engine such as Docker or Podman."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

from pistage.agent import gpus
from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.contract import AttemptNotes, Executor, FetchLogin, RuntimeOffer, no_login
from pistage.agent.runtimes.common.disk_caches import DiskCache, NeededImages
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.docker import mounts
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.pulled_images import has_containerd_store, images_directory
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.wire import Assign
from pistage.wire.orphans import WorkOwner

T = TypeVar("T")

log = logging.getLogger(__name__)

_CONNECT_RETRY_S = 2.0
_NO_LOCAL_DRIVER = "podman"
#: First API version whose `local` log driver keeps the newline of lines longer than 16 KiB.
_KEEPS_NEWLINES = (1, 42)
#: First API version whose read-only binds are read-only recursively, if the kernel supports that.
_CLOSES_BELOW = (1, 44)


class DockerRuntime(DockerResources):
    """The `Runtime` that runs steps in containers of one Docker-compatible engine."""

    name = "docker"
    is_lasting = True
    offer = RuntimeOffer()
    _about: Mapping[str, Any] = MappingProxyType({})  # the engine's `/info`

    @property
    def trouble(self) -> str:
        return f"no engine answers at {self.engine.address}" if self.engine.is_away else ""

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Connect to the engine. If it is unavailable, log one warning and keep retrying."""
        self._background = self.tags.background = background
        has_said = False
        while True:
            try:
                version = await self.engine.connect()
                self._about = await self.engine.info()
                self.cores = int(self._about.get("NCPU") or 0)
                break
            except (EngineGoneError, EngineError) as error:
                self.engine.note_absence()  # containers from before an agent restart may have lost output
                if not has_said:
                    log.warning("%s", missing_engine(self.engine.address, error))
                has_said = True
                await asyncio.sleep(_CONNECT_RETRY_S)
        components = [str(part.get("Name", "")).lower() for part in version.get("Components") or ()]
        if is_podman := any(_NO_LOCAL_DRIVER in name for name in components):
            self.log_driver = "json-file"
        self.image_source.is_podman = is_podman
        self.image_source.digests_prove_origin = not (is_podman or has_containerd_store(self._about))
        self.loses_newlines = self.log_driver == "local" and self.engine.api_version < _KEEPS_NEWLINES
        self.binds.engine_closes_below = (
            self.engine.api_version >= _CLOSES_BELOW and mounts.supports_recursive_read_only()
        )
        background.create_task(self.engine.watch())
        log.info("engine=%s version=%s", self.engine.address, version.get("Version"))

    async def close(self) -> None:
        """Disconnect from the engine. Containers keep running."""
        await self.engine.close()

    def notes(self, assign: Assign) -> tuple[str, ...]:
        return ()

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
        except (EngineGoneError, EngineError):
            return ()
        # An engine without an "nvidia" runtime may still support GPUs through NVIDIA's hook, but it does not report
        # that. It does report CDI (Container Device Interface) devices and accepts them by name, so use those names.
        if "nvidia" not in (info.get("Runtimes") or {}):
            described = {str(one.get("ID")) for one in info.get("DiscoveredDevices") or ()}
            for gpu in found:
                gpu.engine_name = gpus.with_cdi_name(gpu, described).id
        return found

    def executor(
        self, assign: Assign, notebook: AttemptNotes, gpus: GpuPool, fetch_login: FetchLogin = no_login
    ) -> Executor:
        return DockerExecutor(self, assign, notebook, gpus, fetch_login)

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        def visible(directory: str | Path) -> Path | None:
            return Path(directory) if self.engine.socket_path is not None and os.access(directory, os.F_OK) else None

        root = visible(self._about.get("DockerRootDir") or "")
        layers = root and visible(images_directory(self._about))
        images = partial(self.own_images.list_unused, needed, self.images.forget_all)
        # Watch both directories: an engine with its own containerd stores images in its data root, even if the machine
        # has another containerd.
        return [
            *(DiskCache(directory=one, list_unused=images) for one in dict.fromkeys((root, layers or root))),
            DiskCache(directory=root, list_unused=self.packages.shelf.list_unused),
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
    return (
        f"no engine answers at {address} ({error}): install Docker (https://docs.docker.com/engine/install/) or "
        "Podman, start it, let this user use its socket, or set `engine`; without an engine, use "
        "runtime: sandbox. Waiting for it."
    )
