"""Starts services under the supervisor, runs their health checks, and reports their failures."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from typing import Final

from pistage.agent.runtimes.common.containers import (
    check_environment,
    container_argv,
    health_check_of,
    own_check,
    service_command,
    service_failure,
)
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    ExecutionError,
    Exit,
    FollowService,
    RunningCommand,
    Sink,
    StepCommand,
)
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.background import running
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, HealthCheck, Service
from pistage.value import replace

#: The command key of a service's main command.
KEY: Final = "service"
_READY: Final = "service:"  # journal key prefix, plus the container's name
#: After this time the next health check starts, as in Docker. The hanging one may still succeed.
_CHECK_HANGS_S: Final = 30.0


class SupervisedService(ABC):
    """Base class for a service container, such as a database, whose command is run like a step, by Pistage's step
    supervisor.

    Each runtime's subclass implements how to launch the command, run its health check and read its status.
    """

    def __init__(self, service: Service, container: str, notebook: AttemptNotes) -> None:
        self._service = service
        self._ready_key = _READY + container
        self._notes = notebook
        self._check_output = b""  # output of the last health check
        self.command = service_command(service)

    @abstractmethod
    async def image(self) -> ImageConfiguration:
        """Return the configuration of the service's image."""

    @abstractmethod
    async def launch(self, words: Sequence[str]) -> None:
        """Start the service's main command, `words`, in its container, unless it has already been started.

        The command gets the fixed id `KEY`.
        """

    async def found(self) -> RunningCommand:
        """Return a handle to the service's already started command, even if it was started before the agent
        restarted.

        Only `start` calls this, and only with `follow`. A subclass that is started that way must override it.
        """
        raise NotImplementedError

    @abstractmethod
    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run a health check command in the service's container, and return its exit code."""

    @abstractmethod
    async def look(self) -> tuple[Exit | None, bytes]:
        """Return the service's exit status (None while it is running) and the end of its log."""

    async def start(self, command: StepCommand | None = None, follow: FollowService | None = None) -> None:
        """Start the service and wait until it is ready. See `Executor.start_service`."""
        if command is not None:
            health_check_env = check_environment(self._service)  # a variable that holds the health check's command
            self.command = replace(command, env={**command.env, **health_check_env})
        if self._notes.read(self._ready_key):  # the service was ready before the agent restarted
            await self._follow_log(follow)
            return
        image = await self.image()
        await self.launch(container_argv(self.command, image.entrypoint, image.command))
        await self._follow_log(follow)
        await self._wait_until_ready(image)
        self._notes.write(self._ready_key, True)

    async def _follow_log(self, follow: FollowService | None) -> None:
        if follow is not None:
            follow(await self.found())

    async def _wait_until_ready(self, image: ImageConfiguration) -> None:
        check = health_check_of(self._service)
        if check is None and image.health:  # the pipeline has no check, so use the image's own HEALTHCHECK
            check = own_check(image.health.interval_s, image.health.retries)
        try:
            async with asyncio.timeout(limits.SERVICE_READY_TIMEOUT_S):
                if check is not None:
                    start_period_s = image.health.start_period_s if image.health else 0
                    await self._wait_until_healthy(check, _check_argv(check, image), start_period_s)
                else:
                    await self._refuse_if_ended()
        except TimeoutError:
            raise await self._failure(f"was not ready within {limits.SERVICE_READY_TIMEOUT_S} s") from None

    async def _wait_until_healthy(self, check: HealthCheck, words: list[str], start_period_s: float) -> None:
        """Run a service's health check, the command line `words`, repeatedly until the check passes.

        Raises ExecutionError if the service exits or stays unhealthy. A check from the pipeline file may fail only
        `check.retries` times. The image's own HEALTHCHECK has no such limit. As in Docker, failures during the first
        `start_period_s` seconds do not count.
        """
        checks_in_start_period = int(start_period_s / check.interval_s) if check.interval_s else 0
        failures_max = checks_in_start_period + max(1, check.retries)
        codes: asyncio.Queue[int] = asyncio.Queue(1)  # results are consumed one at a time

        async def run_check() -> None:
            output = OutputTail()
            code = await self.check(f"check-{os.urandom(6).hex()}", words, output)
            self._check_output = output.text
            await codes.put(code)

        failures = 0
        is_image_check = not check.command
        # A check that hangs does not count as a failure. It keeps running in `checks` while the next one starts.
        async with AsyncExitStack() as checks:
            while is_image_check or failures < failures_max:
                await asyncio.sleep(check.interval_s)
                await checks.enter_async_context(running(run_check()))
                with suppress(TimeoutError):
                    async with asyncio.timeout(_CHECK_HANGS_S):
                        if await codes.get() == 0:
                            return
                    failures += 1
                await self._refuse_if_ended()
        raise await self._failure("is not healthy")

    async def _failure(self, what: str) -> ExecutionError:
        _, printed = await self.look()
        return ExecutionError(FailureClass.FAILURE, service_failure(self._service, what, printed, self._check_output))

    async def _refuse_if_ended(self) -> None:
        if (complaint := await self.complaint(is_starting=True)) is not None:
            raise ExecutionError(FailureClass.FAILURE, complaint)

    async def complaint(self, *, is_starting: bool = False) -> str | None:
        """Return a failure message with the service's exit code and last output.

        Returns None if the service is running, or exited successfully after it became ready.
        """
        ended, output = await self.look()
        if ended is None or (ended.code == 0 and not is_starting):
            return None
        memory = ", killed for using too much memory" if ended.is_oom else ""
        return service_failure(self._service, f"ended with exit code {ended.code}{memory}", output)


def _check_argv(check: HealthCheck, image: ImageConfiguration) -> list[str]:
    """Return the command line of a health check. A `check` without a command uses the image's own HEALTHCHECK."""
    if image.health and not check.command:
        kind, *test = image.health.test  # for example, ["CMD", "pg_isready"] or ["CMD-SHELL", "pg_isready -q"]
        return ["/bin/sh", "-c", *test] if kind == "CMD-SHELL" else test
    return ["/bin/sh", "-c", check.command]
