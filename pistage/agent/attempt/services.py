"""The service containers of one attempt: starts them with their secrets, captures their logs, and stops them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from pistage.agent.attempt import results
from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox, OutputRefusedError, StreamKey
from pistage.agent.runtimes.common.containers import WORKSPACE, service_command
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, Exit, RunningCommand
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.background import all_of, running, start_in_group
from pistage.core.attempt_events import AttemptEvent, StepFinished
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Service
from pistage.core.plans.service_steps import service_step
from pistage.value import Frozen, replace
from pistage.wire import now_ms

_STOPPED: Final = "services:stopped"  # journal key: the services' failure messages, recorded before killing them
_DRAIN_S: Final = 30.0  # time to read the rest of a service's log after killing it


class _ServiceLog(Frozen, kw_only=False):
    command: RunningCommand
    output: StepOutput
    reading: asyncio.Task[Exit | None]


class AttemptServices:
    """Starts and stops the service containers of one attempt, such as a test database, and captures their logs.

    Call `start` and `stop` inside `async with followed()`, which runs the log readers.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        outbox: Outbox,
        secrets: AttemptSecrets,
        report: Callable[[AttemptEvent], Awaitable[None]],
        *,
        defaults: AttemptDefaults,
        added: AddedMasks,
    ) -> None:
        self._added = added
        self._entry = entry
        self._task = entry.assign.task
        self._executor = executor
        self._outbox = outbox
        self._secrets = secrets
        self._defaults = defaults
        self._report = report
        self.masks = Masks(())  # set when the attempt starts
        self._logs: dict[int, _ServiceLog] = {}
        self._failures: dict[int, Result] = {}  # results of the services that are not ready, by index in the task
        self._group: asyncio.TaskGroup | None = None

    def stream_keys(self) -> Iterator[StreamKey]:
        """Return the identifiers of the service containers' stdout and stderr logs that the agent is currently sending
        to the master.
        """
        return (key for log in self._logs.values() for key in log.output.keys)

    @asynccontextmanager
    async def followed(self) -> AsyncIterator[None]:
        """Provide the asyncio task group in which the logs of the attempt's service containers are read.

        When the `async with` statement exits, reading stops and the logs are dropped from the send buffer.
        """

        async def own_readers() -> None:
            async with asyncio.TaskGroup() as self._group:
                is_open.set()
                await asyncio.Event().wait()  # keep the group open until this task is cancelled

        if not self._task.services:
            yield
            return
        is_open = asyncio.Event()
        try:
            async with running(own_readers()):
                await is_open.wait()
                yield
        finally:
            self._outbox.drop(list(self.stream_keys()))

    async def start(self, *, is_new: bool) -> None:
        """Start all services and wait until they are ready. `is_new` means that no step has started yet.

        Raises ExecutionError if a service does not become ready.
        """
        if self._task.services and self._entry.read(_STOPPED) is None:
            await all_of(self._start(index, one, is_new=is_new) for index, one in enumerate(self._task.services))

    async def _start(self, index: int, service: Service, *, is_new: bool) -> None:
        command = service_command(service, index)
        self._failures[index] = Result(state=State.CANCELLED)  # remains if the start is interrupted
        try:
            if is_new and service.links:
                await self._refuse_dangling_links(service)
            env = {**command.env, **self._secrets.variables(service)}
            files = self._secrets.files(service)
            has_secrets = bool(service.secrets or self._defaults.secrets)
            env = self._defaults.under(env, files)
            command = replace(command, env=env, secret_files=files, has_secrets=has_secrets, is_resumed=not is_new)
            await self._executor.start_service(index, command, partial(self._follow, index))
        except ExecutionError as failure:
            reason = failure.reason
            if failure.failure is FailureClass.FAILURE and not reason.startswith("service "):
                reason = f"service {service.name} could not be started: {failure.reason}"
            self._failures[index] = results.failed(failure.failure, reason)
            raise ExecutionError(failure.failure, reason) from None
        del self._failures[index]

    async def _refuse_dangling_links(self, service: Service) -> None:
        """Raise ExecutionError if a service container asks for a workspace file or directory that cannot be provided.

        Without this check, a database could silently start without its seed data, for example.
        """
        mount_targets = [mount.target for context in self._task.contexts for mount in context.mounts]
        for source in (link.source for link in service.links):
            why = ""
            if not self._task.shares_workspace:
                why = "the task has no checkout, and downloads no artifacts with 'files'"
            elif any(f"{WORKSPACE}/{source}/".startswith(f"{target}/") for target in mount_targets):
                why = "the task mounts a volume there; give the service that volume"
            elif source != "." and not await (await self._executor.workspace()).look_at([source]):
                why = "the workspace has no such file or directory before the first step"
            if why:
                raise ExecutionError(FailureClass.FAILURE, f"service {service.name} cannot have ./{source}: {why}")

    def _follow(self, index: int, command: RunningCommand) -> None:
        assert self._group is not None, "services are started inside of `followed`"
        entry = self._entry
        output = StepOutput(
            self._outbox,
            entry.attempt_id,
            service_step(index),
            is_new=not entry.is_inherited,
            masks=self._added.base,
            added=self._added,
        )
        self._logs[index] = _ServiceLog(command, output, start_in_group(self._group, self._read(command, output)))

    async def _read(self, command: RunningCommand, output: StepOutput) -> Exit | None:
        """Read a service's log until the service exits. Return its exit status, or None if reading failed."""
        output.begin_part()
        with suppress(ExecutionError, OutputRefusedError):
            ended = await command.ended(output if self._entry.assign.keeps_service_logs else OutputTail())
            await output.end_part()
            return ended
        return None

    async def stop(self, *, is_lost: bool) -> Sequence[str]:
        """Kill the attempt's service containers, finish their logs, and return their failure messages.

        `is_lost` means that the attempt ended with the result `lost`. In that case, only collect the messages, without
        waiting for the containers.
        """
        if (complaints := self._entry.read(_STOPPED)) is not None:  # by an earlier agent process
            return list(complaints)
        # Omit the first failure, which is already in the attempt's reason, and services that never started.
        first_failed = min((index for index, result in self._failures.items() if result.failure), default=None)
        omitted_prefixes = tuple(
            f"service {service.name} "
            for index, service in enumerate(self._task.services)
            if index == first_failed or index not in self._logs
        )
        messages = await self._executor.complaints()
        complaints = [self.masks.in_text(one) for one in messages if not one.startswith(omitted_prefixes)]
        if self._logs and not is_lost:
            self._entry.write(_STOPPED, complaints)
            await all_of(self._stop(index, log) for index, log in self._logs.items())
        return complaints

    async def _stop(self, index: int, log: _ServiceLog) -> None:
        """Kill one service and read the rest of its log. If the log is kept, report the service as a finished step.

        A service that was ready counts as succeeded, unless it has already exited with an error.
        """
        result = Result(state=State.SUCCEEDED)
        ended = log.reading.result() if log.reading.done() else None
        if ended is not None and ended.code:
            result = results.result_of(ended, self._task.services[index])
        with suppress(TimeoutError):
            async with asyncio.timeout(_DRAIN_S):
                has_exited = log.reading.done() and log.reading.result() is not None
                if not has_exited:
                    await log.command.signal("KILL")
                await asyncio.wait([log.reading])
        if not self._entry.assign.keeps_service_logs:
            return
        was_still_reading = log.reading.cancel()
        log.output.is_cut_off = was_still_reading or log.reading.result() is None
        await asyncio.wait([log.reading])
        with suppress(OutputRefusedError):  # `log.output.ends()` reports how much of the log is missing
            await log.output.complete(commands=0)
        stdout, stderr = log.output.ends()
        assign = self._entry.assign
        result = self._failures.get(index, result)
        await self._report(
            StepFinished(
                at=now_ms(),
                attempt_id=assign.attempt_id,
                fence=assign.fence,
                step=service_step(index),
                result=result,
                stdout=stdout,
                stderr=stderr,
            )
        )
