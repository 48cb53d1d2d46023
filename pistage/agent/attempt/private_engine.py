"""Starts and stops the private engine of one attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from pistage.agent.attempt import results
from pistage.agent.attempt.build_results import BuildResults, GatewayHost
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.runtimes.common import private_engine
from pistage.agent.runtimes.common.contract import (
    EngineContainer,
    EngineHost,
    ExecutionError,
    Executor,
    RunningCommand,
    refused,
)
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.background import running
from pistage.core.model import Result
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import FailureClass, Step
from pistage.value import replace
from pistage.wire import Assign

if TYPE_CHECKING:  # the gateway needs an HTTP server, which only some runtimes load
    from pistage.agent.runtimes.gateway.attempt import AttemptGateway

_CLEAR_S: Final = 20.0


class AttemptEngine:
    """The private engine of an attempt. It is started only if the task needs one.

    Call `start` and `stop` inside `async with followed()`, which reads the engine's log and serves its image gateway.
    """

    def __init__(
        self, assign: Assign, executor: Executor, defaults: AttemptDefaults, builds: BuildResults | None = None
    ) -> None:
        self._assign, self._executor, self._defaults, self.builds = assign, executor, defaults, builds
        self._ready: EngineContainer | None = None
        self._started: asyncio.Queue[RunningCommand] = asyncio.Queue(1)  # the engine starts once
        self._gateway: AttemptGateway | None = None
        self._has_gateway = asyncio.Event()

    @asynccontextmanager
    async def followed(self) -> AsyncIterator[None]:
        """Read the engine's log once it has started. The runtime detects its exit that way."""

        async def read() -> None:
            with suppress(ExecutionError):
                await (await self._started.get()).ended(OutputTail())

        async def serve() -> None:
            await self._has_gateway.wait()
            assert self._gateway is not None
            await self._gateway.serve()

        if not self._assign.task.needs_engine:
            yield
            return
        async with running(read(), serve()):
            yield

    async def start(self, *, is_new: bool) -> None:
        """Start the engine or reattach to it, and wait until it is ready. Raises ExecutionError on failure."""
        task = self._assign.task
        if not isinstance(self._executor, EngineHost) or private_engine.engine_of(task) is None:
            raise refused("this agent's runtime cannot start a private engine for `build` or `docker: true`")
        command = private_engine.engine_command(task, self._defaults.under({}, {}))
        command = replace(command, has_secrets=bool(self._defaults.secrets), is_resumed=not is_new)
        engine = self._executor.private_engine()
        try:
            await engine.start(command, self._started.put_nowait)
        except ExecutionError as failure:
            is_lost = failure.failure is FailureClass.FAILURE and await _has_dockerd(engine)
            raise ExecutionError(
                FailureClass.LOST if is_lost else failure.failure, _about_engine(failure.reason)
            ) from None
        self._ready = engine
        if isinstance(self._executor, GatewayHost):
            self._gateway = self._executor.gateway()
            if self.builds is not None:
                self.builds.connect(self._gateway)
            self._has_gateway.set()
            await self._gateway.connect()

    async def before_step(self, step: Step, options: BuildOptions | None) -> None:
        """Prepare the gateway for a step. Call `after_step` in any case. Raises ExecutionError on failure."""
        if self._gateway is not None:
            await self._gateway.begin_step(step.id, options)

    def after_step(self, step: Step) -> None:
        if self._gateway is not None:
            self._gateway.end_step(step.id)

    def explained(self, result: Result, options: BuildOptions | None) -> Result:
        """Give a step that failed during a registry outage the class `pull`, so that its task is retried.

        A deployment's script is not repeated, because it may have had effects.
        """
        if self._gateway and result.failure is FailureClass.FAILURE and (outage := self._gateway.explain(options)):
            may_repeat = options is not None or self._assign.task.deploys is None
            failure = FailureClass.PULL if may_repeat else result.failure
            return results.failed(failure, f"{result.reason}; {outage}", result.exit_code)
        return result

    async def stop(self, *, is_lost: bool) -> Sequence[str]:
        """Remove the steps' containers and volumes from the layer cache. Return a message if the engine has failed."""
        if self._ready is None or is_lost:
            return ()
        with suppress(ExecutionError, TimeoutError):
            async with asyncio.timeout(_CLEAR_S):
                if (complaint := await self._ready.complaint()) is not None:
                    return (_about_engine(complaint),)
                if self._assign.task.has_docker and self._assign.layer_cache:
                    await self._ready.check("clear", private_engine.CLEAR, OutputTail())
        return ()


async def _has_dockerd(engine: EngineContainer) -> bool:
    """Return whether the image of an engine that did not start is usable, so that another attempt may succeed."""
    try:
        async with asyncio.timeout(_CLEAR_S):
            return await engine.check("dockerd", ("/bin/sh", "-c", "command -v dockerd"), OutputTail()) == 0
    except (ExecutionError, TimeoutError):
        return True


def _about_engine(reason: str) -> str:
    what = reason.removeprefix(f"service {ENGINE_HOST} ")
    return f"the private engine could not be started: {reason}" if what == reason else f"the private engine {what}"
