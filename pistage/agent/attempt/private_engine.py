"""Starts and stops the private engine of one attempt, or borrows a warm builder for it.

A private engine is the container engine that a task with `build` steps or `docker: true` uses. It is one of two kinds:

- The task's own engine is one of the attempt's containers, and ends with the attempt.
- A warm builder keeps running between attempts, and a `BuilderLoan` borrows it. The runtime treats it as a separate
  attempt, with its own executor.

The engine pulls and pushes images through a gateway, which is an HTTP server of the agent.

An executor is a runtime's object for one attempt. `EngineHost`, `GatewayHost` and `BuilderClient` are its optional
abilities: to start an engine, to provide a gateway, and to use a builder.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from pistage.agent.attempt import results
from pistage.agent.attempt.build_results import BuildResults, GatewayHost
from pistage.agent.attempt.builders import BuilderClient, WarmBuilders, builder_context
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import (
    EngineContainer,
    EngineHost,
    ExecutionError,
    Executor,
    RunningCommand,
    refused,
)
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.private_engine import CLEAR, engine_command, engine_of
from pistage.background import running
from pistage.core.attempt_events import Finished
from pistage.core.model import Result, State
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.build_storage import short_hash
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import FailureClass, Step
from pistage.value import replace
from pistage.wire import Assign

if TYPE_CHECKING:  # the gateway needs an HTTP server, which only some runtimes load
    from pistage.agent.runtimes.gateway.attempt import AttemptGateway

_CHECK_TIMEOUT_S: Final = 20.0  # for inspecting or clearing the engine's container


class AttemptEngine:
    """The private engine of an attempt. It is started only if the task needs one.

    Call `start` and `stop` inside `async with followed()`, which reads the engine's log and serves its image gateway.

    `builds` moves built images and cached layers between the engine and the masters, once it has the gateway.
    """

    def __init__(
        self,
        assign: Assign,
        executor: Executor,
        defaults: AttemptDefaults,
        builds: BuildResults | None = None,
        loan: BuilderLoan | None = None,
    ) -> None:
        self._loan = loan
        self._assign = assign
        self._executor = executor
        self._defaults = defaults
        self.builds = builds
        self._engine: EngineContainer | None = None  # set once it is ready
        # Passes the process of the task's own engine from `start` to `followed`.
        self._engine_process: asyncio.Queue[RunningCommand] = asyncio.Queue(1)
        self._gateway: AttemptGateway | None = None
        self._has_gateway = asyncio.Event()

    @asynccontextmanager
    async def followed(self) -> AsyncIterator[None]:
        """Read the engine's log and serve its gateway in the background, as soon as `start` has created them.

        The log must be read because that is how the runtime detects that the engine has exited.
        """

        async def read_log() -> None:
            with suppress(ExecutionError):
                engine_process = await self._engine_process.get()
                await engine_process.ended(OutputTail())

        async def serve_gateway() -> None:
            await self._has_gateway.wait()
            assert self._gateway is not None
            await self._gateway.serve()

        if not self._assign.task.needs_engine:
            yield
            return
        async with running(read_log(), serve_gateway()):
            yield

    async def prepare(self) -> None:
        """Choose the attempt's builder, if any. Call this before a container is created. Raises ExecutionError."""
        if self._loan is not None:
            await self._loan.begin(self._executor, self._default_env())

    async def start(self, *, is_new: bool) -> None:
        """Start the engine, and wait until it is ready. Raises ExecutionError on failure.

        If `is_new` is false, the attempt is being resumed, so reattach to its engine.
        """
        task = self._assign.task
        builder = self._loan.builder if self._loan else None
        if not isinstance(self._executor, EngineHost) or not (builder or engine_of(task)):
            raise refused("this agent's runtime cannot start a private engine for `build` or `docker: true`")
        command = engine_command(task, self._default_env())
        command = replace(command, has_secrets=bool(self._defaults.secrets), is_resumed=not is_new)
        engine = builder.engine if builder else self._executor.private_engine()
        try:
            if builder:
                await builder.start(command)
            else:
                await engine.start(command, self._engine_process.put_nowait)
        except ExecutionError as failure:
            raise await _start_error(engine, failure) from None
        self._engine = engine
        if isinstance(self._executor, GatewayHost):
            gateway = self._executor.gateway()
            if builder is not None:
                # The attempt serves its own gateway even with a builder. `start` is the function with which a gateway
                # runs programs in its engine, so it is taken from the builder's gateway.
                gateway.start = builder.gateway.start
            await self._connect_gateway(gateway)

    async def before_step(self, step: Step, options: BuildOptions | None) -> None:
        """Prepare the gateway for a step. Call `after_step` in any case. Raises ExecutionError on failure."""
        if self._gateway is not None:
            await self._gateway.begin_step(step.id, options)

    def after_step(self, step: Step, *, has_failed: bool = False) -> None:
        """Tell the gateway that a step has ended. After a failed build, a builder is not kept for later attempts."""
        if has_failed and step.build and self._loan:
            self._loan.is_reusable = False
        if self._gateway is not None:
            self._gateway.end_step(step.id)

    def explained(self, result: Result, options: BuildOptions | None) -> Result:
        """If a step failed during a registry outage, return its result with the outage added to the reason.

        The result also gets the failure class `pull`, so that the task is retried. The exception is a script in a task
        that deploys: the script may have had effects, so it is not repeated. `options` is None for a script.
        """
        if not self._gateway or result.failure is not FailureClass.FAILURE:
            return result
        outage = self._gateway.explain(options)
        if not outage:
            return result
        may_repeat = options is not None or self._assign.task.deploys is None
        failure = FailureClass.PULL if may_repeat else result.failure
        return results.failed(failure, f"{result.reason}; {outage}", result.exit_code)

    async def stop(self, *, is_lost: bool) -> Sequence[str]:
        """Check the engine after the last step, and return a message if the engine has failed.

        If the engine's storage is kept as a layer cache, also remove the containers and volumes that the steps created.
        """
        if self._engine is None or is_lost:
            return ()
        with suppress(ExecutionError, TimeoutError):
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                # An engine that has exited has a complaint: a message with the end of its log.
                if (complaint := await self._engine.complaint()) is not None:
                    return (_about_engine(complaint),)
                if self._assign.task.has_docker and self._assign.layer_cache:
                    await self._engine.check("clear", CLEAR, OutputTail())
        return ()

    async def kill_builder(self) -> None:
        """Kill the builder, if any, which is not among the attempt's containers. Raises ExecutionError on failure."""
        if self._loan and self._loan.builder:
            self._loan.is_reusable = False
            await self._loan.builder.executor.kill()

    async def release(self, finished: Finished | None) -> None:
        """Give back the builder, if any. Call this once the attempt's containers are gone."""
        if self._loan is not None:
            has_succeeded = finished is not None and finished.result.state is State.SUCCEEDED
            # BuildKit caches a login with which it has contacted a registry, and the next attempt must not get that.
            # Only the gateway knows whether the engine got a login, so without a gateway the builder is not kept.
            has_no_cached_login = self._gateway is not None and not self._gateway.has_lent_login
            await self._loan.end(may_stay=has_succeeded and has_no_cached_login)

    def _default_env(self) -> dict[str, str]:
        """Return the agent's default variables for steps, such as its proxy settings, with none overridden."""
        return self._defaults.under(own={}, files={})  # the arguments would take precedence over the defaults

    async def _connect_gateway(self, gateway: AttemptGateway) -> None:
        self._gateway = gateway
        if self.builds is not None:
            self.builds.connect(gateway)
        self._has_gateway.set()  # lets `followed` serve it
        await gateway.connect()


class BuilderLoan:
    """One attempt's use of a warm builder. `entry` is the agent's record of the attempt, which survives a restart."""

    def __init__(self, builders: WarmBuilders, entry: JournalEntry, secrets: AttemptSecrets) -> None:
        self._builders = builders
        self._entry = entry
        self._secrets = secrets
        self.builder = builders.resume(entry)  # the builder that the attempt had before a restart, or None
        self.is_reusable = True
        self._ending = asyncio.Lock()  # an expired lease removes an attempt concurrently

    async def begin(self, executor: Executor, env: Mapping[str, str]) -> None:
        """Borrow a builder that runs with the environment variables `env`, unless the task has its own engine."""
        assign = self._entry.assign
        has_own_engine = bool(engine_of(assign.task))
        if has_own_engine or not isinstance(executor, BuilderClient):
            # An idle builder may still hold the task's layer cache, which the task's own engine needs.
            await self._builders.free_cache(assign)
            return
        if self.builder is None:
            engine = builder_context(assign)
            identity = await executor.engine_identity(engine.image)
            # BuildKit remembers from which hosts it may pull, and that depends on a build's `pull` policy. So the
            # policies are part of the builder's key, and a builder that has served several policies is not reused.
            policies = sorted({str(step.build.pull) for step in assign.task.steps() if step.build})
            self.is_reusable = len(policies) == 1
            key = short_hash(identity, repr(engine.resources), env, policies, self._secrets.fingerprint)
            self.builder = await self._builders.acquire(self._entry, key)
        self.builder.executor.provisions = executor.provisions  # the CA bundle, and the variables of package installers
        await self.builder.prepare(self._entry)

    async def end(self, *, may_stay: bool) -> None:
        """Give back the builder, if any. It is kept for later attempts only if `may_stay` and `is_reusable` hold."""
        async with self._ending:
            builder, self.builder = self.builder, None
            if builder is not None:
                await self._builders.release(builder, self._entry, may_stay=may_stay and self.is_reusable)


async def _start_error(engine: EngineContainer, error: ExecutionError) -> ExecutionError:
    """Return the error to report for an engine that did not start."""
    # If the image is usable, the pipeline is not at fault, so the attempt counts as lost.
    is_lost = error.failure is FailureClass.FAILURE and await _has_dockerd(engine)
    return ExecutionError(FailureClass.LOST if is_lost else error.failure, _about_engine(error.reason))


async def _has_dockerd(engine: EngineContainer) -> bool:
    """Return whether the image of an engine that did not start is usable, so that another attempt may succeed."""
    try:
        async with asyncio.timeout(_CHECK_TIMEOUT_S):
            return await engine.check("dockerd", ("/bin/sh", "-c", "command -v dockerd"), OutputTail()) == 0
    except ExecutionError, TimeoutError:
        return True


def _about_engine(reason: str) -> str:
    """Reword a runtime's error, which calls the engine a service, so that it says "the private engine"."""
    what_happened = reason.removeprefix(f"service {ENGINE_HOST} ")
    if what_happened != reason:
        return f"the private engine {what_happened}"
    return f"the private engine could not be started: {reason}"
