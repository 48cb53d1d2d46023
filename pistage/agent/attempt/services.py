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
    """A started service container, and the asyncio task that reads its log into `output`."""

    command: RunningCommand
    output: StepOutput
    reading: asyncio.Task[Exit | None]  # its result is the service's exit status, or None if reading failed

    def known_exit(self) -> Exit | None:
        """Return the service's exit status, or None if its log is still being read or could not be read."""
        return self.reading.result() if self.reading.done() else None


class AttemptServices:
    """Starts and stops the service containers of one attempt, such as a test database, and captures their logs.

    Call `start` and `stop` inside `async with followed()`, which runs the log readers.

    Secrets are masked in two places. `masks` applies to failure messages. `added` applies to the logs: `added.base` has
    the attempt's secrets, and `added` itself has the values that steps add to the masks while they run.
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
            own_env = {**command.env, **self._secrets.variables(service)}
            files = self._secrets.files(service)
            has_secrets = bool(service.secrets or self._defaults.secrets)
            env = self._defaults.under(own_env, files)  # adds the agent's default variables
            command = replace(command, env=env, secret_files=files, has_secrets=has_secrets, is_resumed=not is_new)
            await self._executor.start_service(index, command, partial(self._follow, index))
        except ExecutionError as failure:
            reason = failure.reason
            already_names_service = reason.startswith("service ")
            if failure.failure is FailureClass.FAILURE and not already_names_service:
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
            is_new=not entry.is_inherited,  # an inherited attempt began before the agent restarted
            masks=self._added.base,
            added=self._added,
        )
        self._logs[index] = _ServiceLog(command, output, start_in_group(self._group, self._read(command, output)))

    async def _read(self, command: RunningCommand, output: StepOutput) -> Exit | None:
        """Read a service's log until the service exits. Return its exit status, or None if reading failed."""
        output.begin_part()  # a part is the output of one command, and a service has just one
        with suppress(ExecutionError, OutputRefusedError):
            # If the log is not kept, the output goes to a throwaway buffer.
            ended = await command.ended(output if self._entry.assign.keeps_service_logs else OutputTail())
            await output.end_part()
            return ended
        return None

    async def stop(self, *, is_lost: bool) -> Sequence[str]:
        """Kill the attempt's service containers, finish their logs, and return their failure messages.

        `is_lost` means that the attempt ended with the result `lost`. In that case, only collect the messages, without
        waiting for the containers.
        """
        if (complaints := self._entry.read(_STOPPED)) is not None:  # an earlier agent process stopped the services
            return list(complaints)
        omitted_prefixes = self._prefixes_of_omitted_messages()
        messages = await self._executor.complaints()
        complaints = [self.masks.in_text(one) for one in messages if not one.startswith(omitted_prefixes)]
        if self._logs and not is_lost:
            self._entry.write(_STOPPED, complaints)
            await all_of(self._stop(index, log) for index, log in self._logs.items())
        return complaints

    def _prefixes_of_omitted_messages(self) -> tuple[str, ...]:
        """Return the beginnings, such as "service db ", of the failure messages that `stop` leaves out.

        It leaves out the first service that failed to start, because the attempt's reason already describes that
        failure. It also leaves out the services that never started.
        """
        first_failed = min((index for index, result in self._failures.items() if result.failure), default=None)
        return tuple(
            f"service {service.name} "
            for index, service in enumerate(self._task.services)
            if index == first_failed or index not in self._logs
        )

    async def _stop(self, index: int, log: _ServiceLog) -> None:
        """Kill one service and read the rest of its log. If the log is kept, report the service as a finished step.

        A service that was ready counts as succeeded, unless it has already exited with an error.
        """
        result = Result(state=State.SUCCEEDED)
        ended = log.known_exit()
        if ended is not None and ended.code:
            result = results.result_of(ended, self._task.services[index])
        with suppress(TimeoutError):
            async with asyncio.timeout(_DRAIN_S):
                has_exited = log.known_exit() is not None
                if not has_exited:
                    await log.command.signal("KILL")
                await asyncio.wait([log.reading])
        if self._entry.assign.keeps_service_logs:
            await self._report_as_step(index, log, result)

    async def _report_as_step(self, index: int, log: _ServiceLog, result_if_ready: Result) -> None:
        """End a service's log and report the service as a finished step.

        A service that never became ready is reported with the result of its start, in place of `result_if_ready`.
        """
        was_still_reading = log.reading.cancel()
        log.output.is_cut_off = was_still_reading or log.known_exit() is None
        await asyncio.wait([log.reading])
        with suppress(OutputRefusedError):  # `log.output.ends()` reports how much of the log is missing
            await log.output.complete(commands=0)  # 0 skips the check that every command's output was captured
        stdout, stderr = log.output.ends()
        assign = self._entry.assign
        result = self._failures.get(index, result_if_ready)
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
