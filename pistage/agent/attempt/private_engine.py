"""Starts and stops the private engine of one attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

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
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Step
from pistage.core.plans.registries import registry_of
from pistage.core.runtimes import PullPolicy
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
        self._pulls: dict[str, PullPolicy | None] = {}  # the policies of the running builds, by step id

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
            raise ExecutionError(failure.failure, _about_engine(failure.reason)) from None
        self._ready = engine
        if isinstance(self._executor, GatewayHost):
            self._gateway = self._executor.gateway()
            if self.builds is not None:
                self.builds.connect(self._gateway)
            self._has_gateway.set()
            await self._gateway.connect()

    async def before_step(self, step: Step, options: BuildOptions | None) -> None:
        """Set the engine's pull policy, and let it reach a build's loopback registries. Call `after_step` in any case.

        The policy is that of the latest running build, or else the agent's. Raises ExecutionError on failure.
        """
        if self._gateway is None:
            return
        if options is not None:
            self._pulls[step.id] = options.pull
            # Without a login, reading works through the mirror.
            await self._gateway.expose({*map(registry_of, options.pushed_names), *options.logins})
        await self._gateway.use_policy(next(reversed(self._pulls.values()), None))

    def after_step(self, step: Step) -> None:
        self._pulls.pop(step.id, None)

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


def _about_engine(reason: str) -> str:
    what = reason.removeprefix(f"service {ENGINE_HOST} ")
    return f"the private engine could not be started: {reason}" if what == reason else f"the private engine {what}"
