"""Resources that all attempts of the docker runtime share: the engine, images, networks, volumes and bind mounts."""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from pistage.agent.journal.entries import JournalError
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError
from pistage.agent.runtimes.common.layer_caches import LayerCaches
from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.attempt_images import FindLogin, failed_pull, require_image
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImagePlatform
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.docker.binds import BindPolicy
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import is_shortage
from pistage.agent.runtimes.docker.gateway_images import GatewayImages
from pistage.agent.runtimes.docker.image_source import EngineSource, note_pull_line
from pistage.agent.runtimes.docker.networks_and_volumes import NetworksAndVolumes, remove_unused_volume
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.agent.runtimes.docker.scripts import DockerPackages
from pistage.agent.runtimes.docker.shared_paths import SharedPaths
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.background import finish_even_if_cancelled, start_in_group
from pistage.config.local_mounts import opened_paths
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass, RegistryAuth, Resources
from pistage.value import replace

log = logging.getLogger(__name__)
_IMAGE_ID = re.compile(r"sha256:[0-9a-f]{64}")
# How long an image's description is cached, which saves a request for the next task. If the image is removed in that
# time, the creation of a container detects it.
_KNOWN_FOR_S = 30.0


class DockerResources:
    """The connection to one engine and the agent's objects in it, shared by the runtime and all its executors.

    The subclass `DockerRuntime` sets `_background` in its method `open`.

    A "private engine" is a container engine that serves only one attempt. The "gateway" is the agent's HTTP server that
    acts as the registry of such engines.
    """

    def __init__(self, settings: AgentConfig, agent_id: Callable[[], str]) -> None:
        self.engine = Engine(settings.engine)
        self.own_images = OwnImages(self.engine, settings.data_dir / "pulled_images.json")
        self.images = EngineImages(self.engine, timeout_s=settings.pull_timeout, own=self.own_images)
        self.image_source = EngineSource(self.images, self.own_images, settings)
        # After each pull, first record the image's digest, and then test whether the agent can check its tag directly.
        self.images.on_pulled = partial(self.image_source.find_local, is_pulled=True)
        self.images.after_pull = self.image_source.note_pulled
        self.tags = TagResolver(self.image_source, settings.pull)
        files = ImageFiles(settings, lambda: ImagePlatform(architecture=self.engine.architecture))
        gateway_images = GatewayImages(self.engine, self.own_images, self.tags, files)
        registries = RegistryClient(settings.registry_mirrors, files=files)
        self.gateway = GatewayStore(settings, gateway_images, files, registries)
        self.shared_paths = SharedPaths(self.engine)
        self.objects = NetworksAndVolumes(self.engine, self.complete_call)
        self.binds = BindPolicy(
            settings.bind_paths,
            settings.data_dir / "binds",
            self.engine.socket_path,
            lambda: opened_paths(settings.data_dir),
        )
        self.packages = DockerPackages(self.engine, settings, agent_id)
        self.layers = LayerCaches(settings.data_dir / "layer-caches", self._remove_layers)
        self.registry_flags: tuple[str, ...] = ()  # pass the engine's registry settings on to private engines
        self.has_all_capabilities = True  # until the engine fails to start a privileged container
        self.log_driver = "local"
        self.loses_newlines = False  # whether the log driver may drop newlines, as `local` does in older engines
        self.has_init = True  # until the engine reports that it has no init to add
        self.has_cgroup_v2 = False
        self.cores = 0  # cores of the engine's machine, or 0 if unknown
        self._agent_id = agent_id
        self._background: asyncio.TaskGroup | None = None

    @property
    def agent_id(self) -> str:
        return self._agent_id()

    @property
    def is_podman(self) -> bool:
        return self.image_source.is_podman

    def layer_volume(self, name: str) -> str:
        """Return the name of the volume that holds the layer cache `name`."""
        return f"pistage-layers-{self.agent_id}-{name}"

    async def _remove_layers(self, name: str) -> bool:
        return await remove_unused_volume(self.engine, self.layer_volume(name))

    def limits_of(self, wanted: Resources) -> Resources:
        """Return the resource limits for a container, with the CPU limit capped at the machine's core count.

        An agent may be configured to offer more cores than exist, but container engines reject such limits.
        """
        if not self.cores or not wanted.cpus_milli:
            return wanted
        return replace(wanted, cpus_milli=min(wanted.cpus_milli, self.cores * 1000))

    async def complete_call[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run an engine call to completion even if the caller is cancelled, so that what it creates can be removed."""
        assert self._background is not None, "`open` must be called first"
        try:
            under_way = start_in_group(self._background, _outcome(call))
        except asyncio.CancelledError:
            call.close()
            raise
        outcome = await finish_even_if_cancelled(under_way)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def remove_in_background(self, container: str, notebook: AttemptNotes) -> asyncio.Task[bool]:
        """Remove a container in the background. The returned task's result is whether the removal succeeded."""
        return self.in_background(self._removed(container, notebook))

    def in_background[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        assert self._background is not None, "`open` must be called first"
        return start_in_group(self._background, work)

    async def _removed(self, container: str, notebook: AttemptNotes) -> bool:
        try:
            # First persist that the container's steps have finished. With neither a container nor a journal record, a
            # restarted agent would run them again.
            await notebook.flush()
            await self.engine.remove(container)
        except (JournalError, EngineGoneError, EngineError) as error:
            log.debug("container=%s removal failed; will retry: %s", container, error)
            return False
        return True


async def _outcome[T](call: Coroutine[Any, Any, T]) -> T | Exception:
    """Return the result of `call` or its exception, which would otherwise cancel the whole background task group."""
    try:
        return await call
    except Exception as error:
        return error


class EngineImages:
    """Pulls images into the engine, and caches the descriptions of images that are already present."""

    def __init__(self, engine: Engine, *, timeout_s: float, own: OwnImages | None = None) -> None:
        self._engine = engine
        self._own = own
        self._timeout_s = timeout_s
        #: Called after each successful pull, with the image's name.
        self.on_pulled: Callable[[str], Awaitable[object]] | None = None
        #: Called after `on_pulled`, with the image's name and the login of the pull.
        self.after_pull: Callable[[str, RegistryAuth | None], Awaitable[None]] | None = None
        self._known: dict[str, tuple[float, dict[str, Any]]] = {}  # name -> (monotonic time of lookup, description)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._pulls: WeakValueDictionary[str, PullProgress] = WeakValueDictionary()

    @property
    def engine(self) -> Engine:
        return self._engine

    def progress_of(self, name: str) -> PullProgress:
        """Return the progress tracker for pulls of the named image."""
        return self._pulls.setdefault(name, PullProgress())

    async def ensure(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None) -> dict[str, Any]:
        """Return the engine's description of an image, pulling it first if it is missing.

        Without `auth`, credentials come from `find_login`, which is called only if a pull is needed. Raise
        `ExecutionError` (`pull`) if the pull fails.
        """
        require_image(name)
        async with self._locks.setdefault(name, asyncio.Lock()):
            image = self._cached_description(name)
            if not image:
                image = await self._find_or_pull(name, auth, find_login)
                self._known[name] = (time.monotonic(), image)
            if self._own is not None:
                self._own.note_use(str(image.get("Id")))
            return image

    def forget(self, name: str) -> None:
        """Drop a removed image from the cache."""
        self._known.pop(name, None)

    def forget_all(self) -> None:
        """Clear the whole cache. Call this after removing an image, since it may be cached under several names."""
        self._known.clear()

    def _cached_description(self, name: str) -> dict[str, Any] | None:
        """Return the cached description of an image, or None if there is none or it has expired."""
        if name not in self._known:
            return None
        looked_up_at, image = self._known[name]
        return None if time.monotonic() - looked_up_at > _KNOWN_FOR_S else image

    async def _find_or_pull(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None) -> dict[str, Any]:
        if present := await self._engine.image(name):
            return present
        if not auth and find_login is not None:
            auth = await find_login()
        return await self._pull(name, auth)

    async def _pull(self, name: str, auth: RegistryAuth | None) -> dict[str, Any]:
        if _IMAGE_ID.fullmatch(name):
            raise ExecutionError(FailureClass.PULL, f"the local image {name} is not in the engine: build or load it")
        log.info("image=%s pull", name)
        progress = self.progress_of(name)
        progress.begin()
        try:
            # An image that the engine already had from someone else must not be recorded as pulled by the agent.
            foreign = () if self._own is None else await self._own.fetch_foreign_ids()
            await self._engine.pull(name, auth, timeout_s=self._timeout_s, on_line=partial(note_pull_line, progress))
            image = await self._engine.image(name)
        except EngineError as error:
            raise failed_pull(name, error.message, auth, is_shortage=is_shortage(error)) from None
        except EngineGoneError as gone:
            raise ExecutionError(
                FailureClass.LOST, f"the engine became unreachable while pulling image {name}: {gone}"
            ) from None
        if image is None:
            raise ExecutionError(FailureClass.PULL, f"image {name} was pulled, but the engine does not have it")
        if self._own is not None and image["Id"] not in foreign:
            self._own.note_pull(name, image["Id"])
        if self.on_pulled is not None:
            await self.on_pulled(name)
        if self.after_pull is not None:
            await self.after_pull(name, auth)
        return image
