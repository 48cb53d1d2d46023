"""Services: sidecars of a task, started before its first step, reachable by name, removed after its last step."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from pistage.agent.runtimes.common.containers import LAST_WORDS_CHARS, own_check, service_environment
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.loglines import untimed
from pistage.agent.runtimes.docker.engine.shortages import is_shortage, retry_during_shortage
from pistage.background import all_of
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, HealthCheck, Service
from pistage.core.values.text import beginning_of, end_of
from pistage.wire import Assign

_POLL_S: Final = 0.2
_LAST_LINES: Final = 20


class Services:
    """The services of one attempt."""

    def __init__(
        self,
        engine: Engine,
        images: AttemptImages[dict[str, Any]],
        assign: Assign,
        create: Callable[[str, policy.ContainerSpec], Awaitable[str | None]],
        *,
        network: str,
    ) -> None:
        self._engine = engine
        self._images = images
        self._services = {f"{network}-s{index}": service for index, service in enumerate(assign.task.services)}
        self._create = create
        self._network = network

    async def start(self) -> None:
        """Start all services at the same time, and wait until each is ready."""
        await all_of(self._start(name, service) for name, service in self._services.items())

    async def complaints(self) -> Sequence[str]:
        """Failures of services since they were ready."""
        found = [await self._complaint(name, service) for name, service in self._services.items()]
        return [complaint for complaint in found if complaint is not None]

    async def _start(self, name: str, service: Service) -> None:
        image = await self._images.ensure(service.image, service.auth)
        spec = policy.ContainerSpec(
            image=service.image,
            command=service.command,
            env=service_environment(service),
            networks=[(self._network, (service.name,))],
            health=service.health or _check_of(image),
        )
        await self._create(name.removeprefix(f"{self._network}-"), spec)
        try:
            await retry_during_shortage(lambda: self._engine.start(name))
        except EngineError as error:
            if is_shortage(error):
                raise
            reason = f"service {service.name} could not be started: {error.message}"
            raise ExecutionError(FailureClass.FAILURE, reason) from None
        try:
            async with asyncio.timeout(limits.SERVICE_READY_TIMEOUT_S):
                await self._ready(name, service)
        except TimeoutError:
            reason = f"service {service.name} was not ready within {limits.SERVICE_READY_TIMEOUT_S} s"
            raise ExecutionError(FailureClass.FAILURE, reason + await self._last_words(name)) from None

    async def _ready(self, name: str, service: Service) -> None:
        while True:
            state = await self._state(name)
            if (complaint := await self._complaint(name, service, state, is_starting=True)) is not None:
                raise ExecutionError(FailureClass.FAILURE, complaint)
            health = (state.get("Health") or {}).get("Status") or "none"
            if health == "healthy" or (health == "none" and service.health is None):
                return
            await asyncio.sleep(_POLL_S)

    async def _complaint(
        self, name: str, service: Service, state: Mapping[str, Any] | None = None, *, is_starting: bool = False
    ) -> str | None:
        """What is wrong with a service, with its last output; None if nothing is.

        A service that ended successfully is no problem, unless others are about to start.
        """
        state = await self._state(name) if state is None else state
        health = state.get("Health") or {}
        if state.get("Status") != "running":
            code = state.get("ExitCode")
            if code == 0 and not is_starting:
                return None
            memory = ", killed for its memory" if state.get("OOMKilled") else ""
            return f"service {service.name} ended with exit code {code}{memory}{await self._last_words(name)}"
        if health.get("Status") == "unhealthy":
            said = beginning_of(str((health.get("Log") or [{}])[-1].get("Output", "")).strip(), LAST_WORDS_CHARS)
            return f"service {service.name} is not healthy: {said}"
        return None

    async def _state(self, name: str) -> Mapping[str, Any]:
        known: dict[str, Any] = await self._engine.inspect(name) or {}
        return known.get("State") or {}

    async def _last_words(self, name: str) -> str:
        said = [untimed(text) async for _, text in self._engine.logs(name, is_following=False, tail=_LAST_LINES)]
        text = b"".join(said).decode("utf-8", "replace").strip()
        return f": {end_of(text, LAST_WORDS_CHARS)}" if text else ""


def _check_of(image: Mapping[str, Any]) -> HealthCheck | None:
    check = (image.get("Config") or {}).get("Healthcheck") or {}
    if (check.get("Test") or ["NONE"])[0] == "NONE":
        return None
    return own_check((check.get("Interval") or 0) / 1e9, check.get("Retries") or 0)
