"""Service containers (sidecars) in the docker runtime.

A service starts before the task's first step, is reachable by name, and is removed after the last step.
"""

from __future__ import annotations

import asyncio
import io
import tarfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from pistage.agent.runtimes.common.containers import (
    health_check_of,
    links_of,
    own_check,
    service_environment,
    service_failure,
)
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.loglines import strip_timestamp
from pistage.agent.runtimes.docker.engine.resource_exhaustion import is_shortage, retry_during_shortage
from pistage.agent.runtimes.docker.failures import is_removed
from pistage.agent.runtimes.supervisor.services import SupervisedService
from pistage.background import all_of, running
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, HealthCheck, Service, ServicePort
from pistage.wire import Assign

_POLL_S: Final = 0.2
_LAST_LINES: Final = 20
_REMOVED: Final = "was removed by something other than Pistage"


class Services:
    """Starts and monitors the service containers of one attempt, such as a test database.

    A service is normally the main process of its container. Those listed in `kept` are instead run by Pistage's step
    supervisor, like steps.

    `name` is always the name of a service's container, such as `NETWORK-s0`, and `service.name` is its name in the
    pipeline. The callback `create` creates a container, and takes its name without the network's prefix.
    """

    def __init__(
        self,
        engine: Engine,
        images: AttemptImages[dict[str, Any]],
        assign: Assign,
        create: Callable[[str, policy.ContainerSpec], Awaitable[str | None]],
        *,
        network: str,
        is_podman: bool = False,
    ) -> None:
        self._engine = engine
        self._images = images
        self._services = {f"{network}-s{index}": service for index, service in enumerate(assign.task.services)}
        self._create = create
        self._network = network
        self._is_podman = is_podman
        self._launched: dict[str, float] = {}  # the monotonic time of each container's launch
        self._checks: dict[str, HealthCheck | None] = {}  # the pipeline's check, or else the image's; None for neither
        self.kept: dict[str, SupervisedService] = {}  # keyed by container name

    async def start(self) -> None:
        """Start all services at the same time, and wait until each is ready."""
        await all_of(map(self.launch, self._services))
        await all_of(map(self.wait_until_ready, self._services))

    async def launch_those_that_need_nothing(self) -> None:
        """Start the services that need no supervisor or files, so that they can become ready during the checkout."""
        names = [name for name, service in self._services.items() if _can_start_early(service)]
        await all_of(self.launch(name) for name in names)

    async def complaints(self) -> Sequence[str]:
        """Return a message for each service that has failed since it became ready."""
        found = []
        for name, service in self._services.items():
            if name in self.kept:
                complaint = await self.kept[name].complaint()
            else:
                complaint = await self._complaint_since_ready(name, service)
            if complaint is not None:
                found.append(complaint)
        return found

    async def routes(self) -> list[tuple[ServicePort, str]]:
        """Return every service port, paired with the IP address of its service."""
        routes = []
        for name, service in self._services.items():
            if not service.ports:
                continue
            inspected = await self._engine.inspect(name) or {}
            network_settings = inspected.get("NetworkSettings") or {}
            networks = network_settings.get("Networks") or {}
            address = networks.get(self._network, {}).get("IPAddress", "")
            routes += [(port, address) for port in service.ports]
        return routes

    async def fetch_image(self, service: Service) -> dict[str, Any]:
        """Return the description of a service's image, with the HEALTHCHECK that only Podman's own API reports."""
        image = await self._images.ensure(service.image, service.auth)
        if not self._is_podman or _healthcheck_config(image):
            return image
        native = await self._engine.json("GET", f"libpod/images/{image['Id'].removeprefix('sha256:')}/json")
        return image | {"Config": {**(image.get("Config") or {}), "Healthcheck": native.get("Healthcheck")}}

    async def launch(self, name: str) -> None:
        """Start the service container `name`, unless it was already started."""
        if name in self._launched:
            return
        self._launched[name] = time.monotonic()  # set before any await, so that a concurrent call returns above
        service = self._services[name]
        image = await self.fetch_image(service)
        self._checks[name] = health_check_of(service) or _image_check_timing(image)
        spec = policy.ContainerSpec(
            image=service.image,
            command=service.command,
            env=service_environment(service),
            user=service.user or "",
            health=self._checks[name],
            image_check=_healthcheck_config(image),
        )
        await self._create(name.removeprefix(f"{self._network}-"), spec)
        try:
            await retry_during_shortage(lambda: self._engine.start(name))
        except EngineError as error:
            if is_shortage(error):
                raise
            reason = f"service {service.name} could not be started: {error.message}"
            raise ExecutionError(FailureClass.FAILURE, reason) from None
        self._launched[name] = time.monotonic()  # the time for health checks counts from here, without the image pull

    def has_check(self, name: str) -> bool:
        """Return whether the launched service container `name` has a health check."""
        return self._checks.get(name) is not None

    async def wait_until_ready(self, name: str) -> None:
        """Wait until the service container `name` is ready. Raise `ExecutionError` if it exits or times out."""
        service = self._services[name]
        try:
            async with asyncio.timeout(limits.SERVICE_READY_TIMEOUT_S), running(self._trigger_checks(name)):
                await self._poll_until_ready(name, service)
        except TimeoutError:
            what = f"was not ready within {limits.SERVICE_READY_TIMEOUT_S} s"
            check = _health_check_output(await self._state(name))
            reason = service_failure(service, what, await self._last_lines(name), check)
            raise ExecutionError(FailureClass.FAILURE, reason) from None

    async def _trigger_checks(self, name: str) -> None:
        """Ask Podman to run a service's health check at each interval. Without systemd, it runs none by itself."""
        if not self._is_podman:
            return
        while True:
            check = self._checks.get(name)
            if check is None:
                return
            await asyncio.sleep(check.interval_s)
            with suppress(EngineError, EngineGoneError):  # the container's state has the result
                await self._engine.json("GET", f"libpod/containers/{name}/healthcheck")

    def _is_overdue(self, name: str, service: Service) -> bool:
        """Return whether a service has had the time that the pipeline's health check allows.

        The engine's count of failed checks is not enough, because Podman runs the first one at once.
        """
        check = service.health
        return check is not None and time.monotonic() - self._launched[name] >= check.interval_s * check.retries

    async def _poll_until_ready(self, name: str, service: Service) -> None:
        while True:
            state = await self._state(name)
            if is_removed(state):
                raise ExecutionError(FailureClass.LOST, f"service {service.name} {_REMOVED}")
            if (complaint := await self._complaint_while_starting(name, service, state)) is not None:
                raise ExecutionError(FailureClass.FAILURE, complaint)
            # A running container without any health check is ready. If the pipeline has one, wait for its result.
            health = (state.get("Health") or {}).get("Status") or "none"
            if health == "healthy" or (health == "none" and service.health is None):
                return
            await asyncio.sleep(_POLL_S)

    async def _complaint_while_starting(self, name: str, service: Service, state: Mapping[str, Any]) -> str | None:
        """Return a message if a service that is not ready yet has failed, or None otherwise.

        Any exit is a failure, even with code 0. The status "unhealthy" is a failure only once the time of the
        pipeline's health check is up. If the pipeline has no check, the service has until the timeout to become ready.
        """
        if state.get("Status") != "running":
            return await self._describe_exit(name, service, state)
        if _is_unhealthy(state) and self._is_overdue(name, service):
            return service_failure(service, "is not healthy", await self._last_lines(name), _health_check_output(state))
        return None

    async def _complaint_since_ready(self, name: str, service: Service) -> str | None:
        """Return a message if a service has failed since it became ready, or None otherwise."""
        state = await self._state(name)
        if is_removed(state):
            return f"service {service.name} {_REMOVED}"
        if state.get("Status") != "running":
            if state.get("ExitCode") == 0:
                return None
            return await self._describe_exit(name, service, state)
        if _is_unhealthy(state):
            return service_failure(service, "is not healthy", b"", _health_check_output(state))
        return None

    async def _describe_exit(self, name: str, service: Service, state: Mapping[str, Any]) -> str:
        code = state.get("ExitCode")
        memory = ", killed for using too much memory" if state.get("OOMKilled") else ""
        return service_failure(service, f"ended with exit code {code}{memory}", await self._last_lines(name))

    async def _state(self, name: str) -> Mapping[str, Any]:
        known: dict[str, Any] = await self._engine.inspect(name) or {}
        return known.get("State") or {}

    async def _last_lines(self, name: str) -> bytes:
        output = [
            strip_timestamp(text) async for _, text in self._engine.logs(name, is_following=False, tail=_LAST_LINES)
        ]
        return b"".join(output)


def refuse_links_over_volumes(service: Service, image: Mapping[str, Any]) -> None:
    """Raise `ExecutionError` if a service's symlink would replace an image `VOLUME`, which the engine always mounts."""
    volumes = (image.get("Config") or {}).get("Volumes") or ()
    for link in service.links:
        # `link.target` is the symlink's path in the container. No volume may be at that path or below it.
        if any(f"{volume}/".startswith(f"{link.target}/") for volume in volumes):
            reason = f"its image has a VOLUME in {link.target}; mount ./{link.source}, or each of its files, below that"
            raise ExecutionError(FailureClass.FAILURE, reason)


def archive_of_links(service: Service) -> bytes:
    """Return a tar archive of a service's symlinks into the workspace, to be unpacked at the container's root."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for path, target in links_of(service).items():
            link = tarfile.TarInfo(path.lstrip("/"))
            link.type = tarfile.SYMTYPE
            link.linkname = target
            tar.addfile(link)
    return packed.getvalue()


def _is_unhealthy(state: Mapping[str, Any]) -> bool:
    health = state.get("Health") or {}
    status: str | None = health.get("Status")
    return status == "unhealthy"


def _health_check_output(state: Mapping[str, Any]) -> bytes:
    """Return the output of the last health check."""
    health = state.get("Health") or {}
    checks = health.get("Log")
    if not checks:
        return b""
    return str(checks[-1].get("Output", "")).encode(errors="replace")


def _healthcheck_config(image: Mapping[str, Any]) -> Mapping[str, Any]:
    return (image.get("Config") or {}).get("Healthcheck") or {}


def _image_check_timing(image: Mapping[str, Any]) -> HealthCheck | None:
    """Return the timing for an image's own HEALTHCHECK, or None if it has none or says `HEALTHCHECK NONE`."""
    check = _healthcheck_config(image)
    test = check.get("Test")
    if not test or test[0] == "NONE":
        return None
    interval_ns = check.get("Interval") or 0
    return own_check(interval_ns / 1e9, check.get("Retries") or 0)


def _can_start_early(service: Service) -> bool:
    return not (service.memory_bytes or service.secrets or service.mounts or service.links)
