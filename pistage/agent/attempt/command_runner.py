"""Runs one command of a step: starts or reattaches to it, reads its output, and terminates it on request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

from pistage.agent.attempt import checkout
from pistage.agent.attempt.cache_schedule import CacheSchedule
from pistage.agent.attempt.cancellation import StopConditions, StopController, StoppedError
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.attempt.step_progress import ActiveStep, StepProgress
from pistage.agent.attempt.tools import tools_note
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.outbox import OutputRefusedError
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, Exit, RunningCommand, StepCommand
from pistage.core.attempt_events import AttemptEvent, StepStarted
from pistage.core.plans.plan import Context, Step
from pistage.wire import now_ms

# The journal key "commands:STEP_ID" holds the number of commands that the step has started. It is written only from
# the second command on, because the step's StepStarted event already records the first.
_COMMANDS = "commands:"
_KILL_AGAIN_S = 10.0
_LAUNCH_S = 5.0  # time for the engine to confirm the start of a command that must be stopped
#: How a command ended: it exited, the runtime failed, or the master rejected its log.
_Outcome = Exit | ExecutionError | OutputRefusedError


class CommandRunner:
    """Runs the commands of an attempt's steps, and reports each step as started with its first command.

    A step can have several commands, such as retries and hooks. The output of each is one "part" of the step's log.

    `bounds` say when a command is interrupted with StoppedError: at its deadline, or when the attempt must end early.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        stops: StopController,
        progress: StepProgress,
        caches: CacheSchedule,
        *,
        grace_s: float,
        report: Callable[[AttemptEvent], Awaitable[None]],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._executor = executor
        self._stops = stops
        self._progress = progress
        self._caches = caches
        self._grace_s = grace_s
        self._report = report

    def shorten_grace(self, grace_s: float = 0.0) -> None:
        """Limit the time between SIGTERM and SIGKILL to `grace_s`. Use 0 if another attempt may already be running."""
        self._grace_s = min(self._grace_s, grace_s)

    async def run(self, active: ActiveStep, command: StepCommand, bounds: StopConditions) -> Exit:
        """Run one command until it exits, then remove its secret files. An interrupted command is terminated first."""
        must_remove_secrets = bool(command.secret_files)
        try:
            return await self._run(active, command, bounds)
        except asyncio.CancelledError:
            # The command may outlive the agent and still need its files. If it does not, the executor removes them.
            must_remove_secrets = False
            raise
        finally:
            if command.launch.has_begun and active.step.id not in self._progress.started:
                self._progress.has_unconfirmed_start = True
            if must_remove_secrets:
                with suppress(ExecutionError):  # the files were in the memory of a container that is gone
                    await self._executor.forget_secrets(self._assign.task.context_of(active.step), command)

    def count_of(self, step: Step) -> int:
        """Return how many commands this or an earlier agent process has started for the step."""
        recorded = self._entry.read(_COMMANDS + step.id)
        if recorded:
            return int(recorded)
        return 1 if step.id in self._progress.started else 0

    async def report_started(self, step: Step, container: str = "") -> None:
        """Report that a step has started, unless it has already been reported."""
        if step.id in self._progress.started:
            return
        cache_note = self._caches.take_note(step)
        is_first_step = not self._progress.started
        checkout_note = checkout.note_of(self._entry) if is_first_step else ""
        notes = (checkout_note, tools_note(self._entry, step), cache_note)
        started = StepStarted(
            at=now_ms(),
            attempt_id=self._assign.attempt_id,
            fence=self._assign.fence,
            step=step.id,
            container=container,
            note="; ".join(filter(None, (*self._executor.pulls.take_notes(), *notes))),
        )
        self._progress.started[step.id] = started
        await self._report(started)

    async def _run(self, active: ActiveStep, command: StepCommand, bounds: StopConditions) -> Exit:
        """Start or reattach to a command, and copy its output to the log until it exits or has been terminated."""
        step = active.step
        output = active.output
        output.begin_part()
        active.may_have_summary = True
        is_reattaching = self._was_started_before_restart(step, output)
        loop = asyncio.get_running_loop()
        startup_began = loop.time()
        # Reattach even if the attempt is being stopped, in order to signal the command and read its log.
        start_scope = nullcontext() if is_reattaching else self._stops.scope(cases=bounds.cases)
        running = await self._start(step, command, start_scope)
        self._count_command(step, output)
        if bounds.deadline is not None:  # the timeout excludes the container's startup
            bounds = StopConditions(bounds.deadline + loop.time() - startup_began, bounds.cases)

        outcome, interruption = await self._follow(active, running, bounds)
        active.annotations.save()
        if isinstance(outcome, Exit):
            _record_exit(active, outcome)
        if interruption is not None:
            raise interruption
        if isinstance(outcome, Exit):
            return outcome
        if isinstance(outcome, OutputRefusedError):
            await self._terminate_discarding_output(running)
        raise outcome

    async def _follow(
        self, active: ActiveStep, running: RunningCommand, bounds: StopConditions
    ) -> tuple[_Outcome, StoppedError | None]:
        """Copy a command's output to the log until it ends. If `bounds` interrupt the wait, terminate the command.

        Return how it ended, and the interruption. Errors raised inside the task group would become an ExceptionGroup.
        """
        step = active.step
        output = active.output
        interruption: StoppedError | None = None
        async with asyncio.TaskGroup() as group:
            exit_task = group.create_task(_outcome_of(running, output), name=f"step {step.id}")
            # Output is held back briefly for masking. This task sends it when it is due.
            release_task = group.create_task(output.release_delayed(), name=f"delayed output of step {step.id}")
            exit_task.add_done_callback(lambda _: release_task.cancel())
            await self.report_started(step, running.container)
            try:
                async with self._stops.scope(*bounds):
                    await asyncio.shield(exit_task)
            except StoppedError as error:
                interruption = error
                await self._terminate(running, exit_task)
                outcome = exit_task.result()
                # "Cut off" means that the end of the command's output may be missing.
                output.is_cut_off |= isinstance(outcome, ExecutionError) and outcome.is_cut_off
        return exit_task.result(), interruption

    def _was_started_before_restart(self, step: Step, output: StepOutput) -> bool:
        """Return whether an earlier agent process has already started the step's next command.

        `output.commands` counts only the commands that this process has reached. If that count is 1 and `count_of`
        returns 2, the second command was started before the agent restarted.
        """
        return step.id in self._progress.resumed and output.commands < self.count_of(step)

    def _count_command(self, step: Step, output: StepOutput) -> None:
        """Count one more command of the step. Journal the count, unless it is 1 or is already recorded."""
        output.commands += 1
        if output.commands > max(1, self.count_of(step)):
            self._entry.write(_COMMANDS + step.id, output.commands)

    async def _start(
        self, step: Step, command: StepCommand, scope: AbstractAsyncContextManager[None]
    ) -> RunningCommand:
        """Start a step's command, and return the running command.

        Raises StoppedError if the start is interrupted, for example because the attempt is cancelled. However, a
        container engine can be slow to confirm a start, so the command may already be running. In that case, first wait
        a while for the confirmation, so that the command can be terminated properly.
        """
        context = self._assign.task.context_of(step)
        interruption: StoppedError | None = None
        async with asyncio.TaskGroup() as group:
            start = _try_to_start(self._executor, context, command)
            start_task = group.create_task(start, name=f"start of step {step.id}")
            try:
                async with scope:
                    await asyncio.shield(start_task)
            except StoppedError as error:
                if command.launch.has_begun:
                    await asyncio.wait([start_task], timeout=_LAUNCH_S)
                if not start_task.done():
                    start_task.cancel()
                    interruption = error
        if interruption is not None:
            raise interruption  # raised outside the task group to avoid an ExceptionGroup
        running_or_error = start_task.result()
        if isinstance(running_or_error, Exception):
            raise running_or_error
        return running_or_error

    async def _terminate(self, running: RunningCommand, exit_task: asyncio.Task[_Outcome]) -> None:
        """Send SIGTERM, then SIGKILL after the grace period. The command's log is still read meanwhile."""
        signal = "TERM"
        wait_s = self._grace_s
        while not exit_task.done():
            await running.signal(signal)
            await asyncio.wait([exit_task], timeout=wait_s)
            signal = "KILL"
            wait_s = _KILL_AGAIN_S

    async def _terminate_discarding_output(self, running: RunningCommand) -> None:
        """Stop a command whose log the master rejected, and discard its further output."""
        discarding = _DiscardingSink()
        async with asyncio.TaskGroup() as group:
            exit_task = group.create_task(_outcome_of(running, discarding))
            await self._terminate(running, exit_task)


def _record_exit(active: ActiveStep, exited: Exit) -> None:
    """Add a command's resource usage to its step, and note if the command cannot have written a summary."""
    if exited.usage is not None:
        active.usage = exited.usage.together_with(active.usage)
    if not exited.may_have_summary:
        active.may_have_summary = False


async def _try_to_start(executor: Executor, context: Context, command: StepCommand) -> RunningCommand | Exception:
    """Start a step's command, and return the running command or the error that prevented the start.

    The error is not raised, because that would cancel the caller's asyncio task group.
    """
    try:
        return await executor.start(context, command)
    except Exception as error:
        return error


async def _outcome_of(running: RunningCommand, output: StepOutput | _DiscardingSink) -> _Outcome:
    """Wait for a command to exit, and return its exit status or error.

    Raising the error would cancel the task group that still has to stop the command.
    """
    outcome: Exit | ExecutionError
    try:
        try:
            outcome = await running.ended(output)
        except ExecutionError as error:
            outcome = error
        await output.end_part()
    except OutputRefusedError as refusal:
        return refusal
    return outcome


class _DiscardingSink:
    """A log sink that discards everything written to it."""

    is_discarding = True

    def __init__(self) -> None:
        self._lengths = {1: 0, 2: 0}  # of stdout and stderr

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self._lengths[stream] = max(self._lengths[stream], offset + len(chunk))

    def length_of(self, stream: int) -> int:
        return self._lengths[stream]

    async def note_gap(self, stream: int, offset: int) -> None:
        pass

    async def end_part(self) -> None:
        pass
