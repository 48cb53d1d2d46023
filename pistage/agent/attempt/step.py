"""Takes each step of an attempt from its start to its reported result.

A step goes through these stages:

1. Its cache is restored, and its log is opened.
2. Its commands run, with any retries. Once they have exited, the step has "ended".
3. Its log is completed, and its outputs and artifacts are collected.
4. Its result is reported. The step has then "finished".
5. The caches that are due are saved. After its last step, a container (`step.context`) is "retired", which removes it
   in the background.

A "stop" is a request to end the attempt early, such as a cancellation. A cleanup step, such as one with `when: always`,
may still start until the time for cleanup is up. Many methods therefore take `cases`, the `when` conditions of the step
and of the blocks around it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial

from pistage.agent.attempt import checkout, results
from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.builds import BUILD_TAIL_BYTES
from pistage.agent.attempt.cache_schedule import CacheSchedule
from pistage.agent.attempt.caches import StepCaches
from pistage.agent.attempt.cancellation import NO_CASES, Cases, Stop, StopController, StoppedError
from pistage.agent.attempt.command_runner import CommandRunner
from pistage.agent.attempt.env_files import ExportedVariables
from pistage.agent.attempt.holds import AttemptHolds
from pistage.agent.attempt.ignored_tools import note_ignored_tools
from pistage.agent.attempt.outputs import AttemptOutputs
from pistage.agent.attempt.phases import PhaseTimer
from pistage.agent.attempt.private_engine import AttemptEngine
from pistage.agent.attempt.problems import StepAnnotations
from pistage.agent.attempt.publishing import AttemptPublisher
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.attempt.shells import AttemptShells
from pistage.agent.attempt.step_commands import StepCommands
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.attempt.step_progress import ActiveStep, StepProgress
from pistage.agent.attempt.step_tries import StepTries
from pistage.agent.attempt.summaries import collect_summary
from pistage.agent.attempt.tools import AttemptTools
from pistage.agent.attempt.workspace_files import WorkspaceFiles
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox, OutputRefusedError, StreamKey
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, StepCommand
from pistage.core import limits
from pistage.core.attempt_events import AttemptEvent, StepFinished
from pistage.core.model import Result, State
from pistage.core.plans.env_files import names_mask
from pistage.core.plans.plan import Block, Context, FailureClass, Node, Step
from pistage.value import replace
from pistage.wire import now_ms

# A step can print `::add-mask::VALUE` to hide VALUE in its log. Stdout and stderr are read separately, so the value may
# arrive on stderr before that line arrives on stdout. Output is therefore held back for a moment. The long delay
# applies if the step is known to add a mask, or if its output is read back from files after an agent restart.
_OUTPUT_DELAY_S = 0.1
_LONG_OUTPUT_DELAY_S = 1.0


class StepRunner:
    """Runs the steps of one attempt and records which one failed first.

    `entry` is the attempt's record in the agent's journal on disk. `entry.assign` is the master's message that assigned
    the attempt, with its task. `files` is the task's Git checkout, and `brake` receives the stops.

    After an agent restart, `run` is called for every step again. It continues from the progress in the journal, so a
    finished step does not run twice.

    `masks` has the values to hide in text such as a step's summary: the secrets, and all values that steps have added
    with `::add-mask::`. A step's log starts with only the secrets (`added.base`), and hides each added value from the
    point at which it was added.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        outputs: AttemptOutputs,
        outbox: Outbox,
        brake: StopController,
        *,
        caches: StepCaches,
        tools: AttemptTools,
        has_containers: bool,
        secrets: AttemptSecrets,
        added: AddedMasks,
        defaults: AttemptDefaults,
        files: checkout.AttemptCheckout,
        engine: AttemptEngine,
        publisher: AttemptPublisher,
        phases: PhaseTimer,
        agent_name: str,
        grace_s: float,
        report: Callable[[AttemptEvent], Awaitable[None]],
        artifacts: WorkspaceFiles | None = None,
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._artifacts = artifacts
        self._executor = executor
        self._outputs = outputs
        self._outbox = outbox
        self._stops = brake
        self._added_masks = added
        self._report = report
        self.masks = Masks(())  # set when the attempt starts, and again whenever a step adds a mask
        self.shells = AttemptShells(executor, self._shell_command)
        self.holds = holds = AttemptHolds(entry, brake, report)
        self._variables = variables = ExportedVariables(entry, executor, secrets.title_of, added)
        self._progress = progress = StepProgress(entry, brake)
        self._tools = tools
        self._has_containers = has_containers
        self._caches = CacheSchedule(entry, caches, variables, brake, phases, tools=tools)
        self._commands = StepCommands(
            entry, progress, holds, variables=variables, secrets=secrets, defaults=defaults, agent_name=agent_name
        )
        self._runner = CommandRunner(entry, executor, brake, progress, self._caches, grace_s=grace_s, report=report)
        self._tries = StepTries(
            entry,
            brake,
            progress,
            holds,
            commands=self._commands,
            runner=self._runner,
            files=files,
            engine=engine,
            publish=partial(self._publish, publisher),
        )
        self._logs: dict[str, StepOutput] = {}
        self._ended: set[str] = set()  # steps whose commands have all exited
        self._step_ended = asyncio.Event()
        self._steps_left = self._count_steps_left()

    def _count_steps_left(self) -> Counter[str]:
        """Count, for each container, the steps that have yet to finish or to save their cache.

        A container is absent from the result if an earlier agent process has completed all of its steps.
        """
        steps = self._assign.task.steps()
        left = (step for step in steps if step.id not in self._progress.finished or self._caches.is_saving(step))
        return Counter(step.context for step in left)

    @property
    def was_untouched(self) -> bool:
        """Return whether stopping the attempt has had no effect: every step ran or was skipped as it would anyway."""
        return self._progress.was_untouched

    @property
    def may_have_begun_unreported(self) -> bool:
        """Return whether a runtime or an earlier agent process may have started a step that is not recorded."""
        return self._progress.has_unconfirmed_start or self._entry.is_inherited

    def note_stop(self) -> Stop:
        """Save and return the request to stop the attempt, once it has affected a step's result."""
        return self._progress.note_stop()

    def resume_stop(self) -> None:
        """Restore the request to stop that an earlier agent process has saved, if any."""
        self._progress.resume_stop()

    def shorten_grace(self, grace_s: float = 0.0) -> None:
        """Limit the time between SIGTERM and SIGKILL to `grace_s`."""
        self._runner.shorten_grace(grace_s)

    def stream_keys(self) -> Iterator[StreamKey]:
        """Return the keys of the stdout and stderr logs that the steps are currently sending to the master."""
        return (key for output in list(self._logs.values()) for key in output.keys)

    async def wait_idle(self) -> None:
        """Wait until the commands of all started steps have exited.

        Call this only after the attempt was requested to stop, when no new command can start.
        """
        while set(self._progress.started) - set(self._progress.finished) - self._ended:
            self._step_ended.clear()
            await self._step_ended.wait()

    def first_failure(self) -> Result:
        """Return the result of a failed attempt: that of the first failed step, with the step's name in the reason."""
        step, result = self._progress.failures[0]
        label = f"step {step.id}" if step.name in {"", step.id} else f"step {step.id} ({step.name})"
        return results.failed(result.failure or FailureClass.FAILURE, f"{label}: {result.reason}", result.exit_code)

    @property
    def has_answered_not_yet(self) -> bool:
        """Return whether the attempt is a probe that will end with "not yet", which is no failure.

        A probe checks a condition that its task waits for. The exit code `limits.NOT_YET` means "check again later".
        """
        if not (self._assign.is_probe and self._progress.failures):
            return False
        _, result = self._progress.failures[0]
        return result.failure is FailureClass.FAILURE and result.exit_code == limits.NOT_YET

    def after_first_failure(self, timeout: Result) -> Result:
        """Return `timeout`, the result of a task that timed out, with any earlier failure put before its reason."""
        if not self._progress.failures:
            return timeout
        _, first_result = self._progress.failures[0]
        if first_result.reason == timeout.reason:  # the first failure is the timeout itself
            return timeout
        ending = f"; in addition, {timeout.reason}"
        beginning = self.first_failure().reason[: max(0, limits.REASON_CHARS_MAX - len(ending))]
        return replace(timeout, reason=beginning + ending) if beginning else timeout

    def unlabelled(self, result: Result) -> Result:
        """Remove the step's name that `first_failure` has added to `result`. Return any other result as it is."""
        if self._progress.failures and result == self.first_failure():
            _, step_result = self._progress.failures[0]
            return step_result
        return result

    def excuse(self, block: Block) -> bool:
        """Discard the step failures in `block`, a group of steps that the pipeline allows to fail.

        Those failures then do not fail the attempt. Return False and discard nothing if no step in the group failed, or
        if a step in the group was stopped or lost. Otherwise return True.
        """
        own = {step.id for step in block.steps()}
        failures = [result for step, result in self._progress.failures if step.id in own]
        if not failures or not all(map(_is_failure_of_its_own, failures)):
            return False
        self._progress.failures = [(step, result) for step, result in self._progress.failures if step.id not in own]
        return True

    def has_begun(self, node: Node) -> bool:
        """Return whether any step has started in `node`, which is a step or a group of steps."""
        return any(step.id in self._progress.started for step in _steps_of(node))

    def has_ended(self, node: Node) -> bool:
        """Return whether every step in `node`, a step or a group of steps, has reported its result.

        Despite the method's name, this requires the steps to be "finished", and not only "ended".
        """
        return all(step.id in self._progress.finished for step in _steps_of(node))

    def is_due(self, node: Node) -> bool:
        """Return whether `node`, a step or a group of steps, has any step left to run.

        Finished steps do not count, and neither do steps that the run's plan marks as skipped.
        """
        return any(step.id not in self._progress.finished and step.skip_reason is None for step in _steps_of(node))

    async def run(self, step: Step, *, skip_reason: str | None, cases: Cases = NO_CASES) -> bool:
        """Run a step and report its result. Return whether later steps may treat it as a success."""
        if (known := self._progress.finished.get(step.id)) is not None:
            return await self._continue_finished(step, known.result, cases)
        reason = skip_reason or step.skip_reason
        if reason is not None:
            return await self._finish(step, results.skipped(reason), active=None)
        # A stop skips the step, unless it is "resumed", which means that an earlier agent process has started it.
        if self._stops.is_over(cases) and step.id not in self._progress.resumed:
            stop_reason = self.note_stop().result(cases).reason
            await self._finish(step, results.skipped(stop_reason), active=None)
            return False
        return await self._execute(step, cases)

    async def _continue_finished(self, step: Step, result: Result, cases: Cases) -> bool:
        """Handle a step that an earlier agent process has finished. Return whether it counts as a success."""
        if self._caches.is_saving(step):  # that process was interrupted while it saved the step's cache
            return await self._save_caches_and_retire(step, result, cases)
        # If the earlier process finished all steps in this container, it may have exited before it retired the
        # container. A `publish` step has no container.
        if step.publish is None and step.context not in self._steps_left:
            self._steps_left[step.context] = 0  # adds the key, so that the container is retired only once
            self._executor.retire(self._assign.task.context_of(step))
        return self._record_if_failed(step, result)

    async def _execute(self, step: Step, cases: Cases) -> bool:
        """Start a step, or continue a resumed one, and report its result. Return whether it counts as a success."""
        is_new = step.id not in self._progress.started
        if is_new and (step.cache is not None or self._tools.are_needed(step)):
            await self._caches.restore(step, cases)  # installs the tools too
        if is_new and step.tools and not self._has_containers:
            note_ignored_tools(self._entry, step)
        active = self._open_log(step, is_new=is_new)
        try:
            commands_result = await self._run_commands(active, cases)
            result = await self._complete_log(active, commands_result)
            result = await self._collect_outputs(active, result)
            result = await self._upload_artifacts(step, result, cases)
            return await self._finish(step, result, active, cases)
        finally:
            del self._logs[step.id]
            self._outbox.drop(active.output.keys)

    def _open_log(self, step: Step, *, is_new: bool) -> ActiveStep:
        """Open a step's log, and return the step as an active one. `is_new` is false for a resumed step."""
        output = self._logs[step.id] = StepOutput(
            self._outbox,
            self._assign.attempt_id,
            step.id,
            is_new=is_new,
            masks=self._added_masks.base,
            added=self._added_masks,
        )
        active = ActiveStep(step=step, output=output, annotations=StepAnnotations(self._entry, step))
        output.settings.on_annotation = active.annotations.add
        needs_long_delay = not is_new or names_mask(step)
        output.settings.delay = OutputDelay(_LONG_OUTPUT_DELAY_S if needs_long_delay else _OUTPUT_DELAY_S)
        return active

    async def _run_commands(self, active: ActiveStep, cases: Cases) -> Result | None:
        """Run the step until it has ended, and return its result. Return None if the master refuses its log."""
        step = active.step
        try:
            if not self._stops.is_over(cases):  # otherwise the stop is the step's result
                self._tools.begin(step)  # raises ExecutionError if the step's tools could not be provided
            if step.build is not None:
                await self._prepare_build(active, cases)
            return await self._tries.run(active, cases)
        except StoppedError as interruption:
            return self._progress.interrupted(step, interruption, cases)
        except ExecutionError as failure:
            result = results.failed(failure.failure, failure.reason, failure.exit_code)
            if failure.failure is FailureClass.LOST:
                self._stops.request(Stop(state=State.LOST, failure=FailureClass.LOST, reason=failure.reason))
            active.output.is_cut_off |= failure.is_cut_off
            return result
        except OutputRefusedError:
            return None  # `_complete_log` gets the same error, and reports it
        finally:
            self._ended.add(step.id)
            self._step_ended.set()

    async def _complete_log(self, active: ActiveStep, result: Result | None) -> Result:
        """Wait until the master has stored the step's log, or as much of it as it accepts. Return the step's result."""
        try:
            # The log ends with a marker for missing output if it `is_cut_off`, or lacks one of the started commands.
            started_commands = self._runner.count_of(active.step)
            await active.output.complete(commands=started_commands)
        except OutputRefusedError as refusal:
            if result is None or result.state is State.SUCCEEDED:
                return results.failed(FailureClass.FAILURE, f"its log could not be stored: {refusal}")
        assert result is not None, "a rejected log stays rejected"
        # If the step failed, add the probable cause that the end of its log suggests.
        return active.with_hint(result, self._assign.task, has_containers=self._has_containers)

    async def _prepare_build(self, active: ActiveStep, cases: Cases) -> None:
        """Fetch the registry logins of a `build` step, and mask their passwords in the step's log."""
        # A stop normally interrupts the preparation. But a build that an earlier agent process has started already has
        # output, in which the passwords must be masked. Its preparation therefore always completes.
        is_resumed = active.step.id in self._progress.resumed
        async with nullcontext() if is_resumed else self._stops.scope(cases=cases):
            build = active.build = await self._commands.prepare_build(active.step, self.masks)
        active.output.tail_bytes = BUILD_TAIL_BYTES
        if build.passwords:
            active.output.settings.masks = await asyncio.to_thread(self._added_masks.base.plus, build.passwords)

    async def _publish(self, publisher: AttemptPublisher, active: ActiveStep) -> None:
        active.output.settings.masks = self.masks
        env = self._commands.values_of(active.step)
        active.published = await publisher.publish(active.step, env, self.masks, active.output.say)

    async def _collect_outputs(self, active: ActiveStep, result: Result) -> Result:
        """Collect the summary, outputs and environment variables that an ended step wrote. Return the step's result.

        The returned result is `result`, except that a success becomes a failure if a collected value is invalid.
        """
        step = active.step
        # A build writes its image's name before the image is pushed or stored, so its outputs count only on success.
        if result.state is State.LOST or (step.build and result.state is not State.SUCCEEDED):
            return result
        if self._should_collect_summary(active):
            await collect_summary(self._entry, self._executor, step, self.masks)
        try:
            await self._outputs.collect(step, active.published)
            await self._variables.collect(step, self._added_masks.base, active.published)
        except ExecutionError as failure:
            if result.state is State.SUCCEEDED:
                return results.failed(failure.failure, failure.reason)
        return result

    def _should_collect_summary(self, active: ActiveStep) -> bool:
        if active.step.id not in self._progress.started or not active.may_have_summary:
            return False
        if active.step.as_build is not None:  # a `build` or `publish` step
            return False
        # If the steps have added too many masks, the summary cannot be masked completely.
        return not self._added_masks.has_overflowed

    async def _upload_artifacts(self, step: Step, result: Result, cases: Cases) -> Result:
        """Upload a step's artifacts before it counts as finished, so that a restarted agent repeats the upload."""
        try:
            if self._artifacts is not None:
                result = await self._artifacts.store_at_step(step.id, result, cases)
        except StoppedError as interruption:
            return self._progress.interrupted(step, interruption, cases) if result.state is State.SUCCEEDED else result
        return result

    async def _finish(self, step: Step, result: Result, active: ActiveStep | None, cases: Cases = NO_CASES) -> bool:
        """Report a step's result, and return whether it counts as a success. `active` is None for a skipped step."""
        stdout, stderr = (None, None) if active is None else active.output.ends()  # each log's length and checksum
        # If caches may be due after this step, note that in the journal, so that a restarted agent still saves them.
        self._caches.begin_saving(step)
        await self._report(
            StepFinished(
                at=now_ms(),
                attempt_id=self._assign.attempt_id,
                fence=self._assign.fence,
                step=step.id,
                result=result,
                stdout=stdout,
                stderr=stderr,
                usage=None if active is None else active.usage,
            )
        )
        await self.holds.note_finished(step)  # if it was paused for debugging, the other steps may start again
        return await self._save_caches_and_retire(step, result, cases)

    async def _save_caches_and_retire(self, step: Step, result: Result, cases: Cases) -> bool:
        """Save the caches that are due after a finished step, and retire its container if no step is left there."""
        if result.state is State.SUCCEEDED:
            await self._caches.save_after_step(step, cases)
        self._steps_left[step.context] -= 1
        is_ok = self._record_if_failed(step, result)
        is_last = not self._steps_left[step.context]
        if is_last and not self._progress.failures:
            await self._caches.save_after_container(step.context)
        self._caches.end_saving(step)
        if is_last and step.publish is None:
            await self.shells.end(step.context)
            self._executor.retire(self._assign.task.context_of(step))
        return is_ok

    def _record_if_failed(self, step: Step, result: Result) -> bool:
        """Return whether the result counts as a success. If it does not, add it to the attempt's failures."""
        is_ok = result.state in {State.SUCCEEDED, State.SKIPPED}
        is_ok = is_ok or (step.may_fail and _is_failure_of_its_own(result))
        if not is_ok:
            self._progress.failures.append((step, result))
        return is_ok

    def _shell_command(self, step_id: str, key: str) -> tuple[Context, StepCommand] | None:
        """Return the container and command for a debug shell, or None if the step is not running or has no shell.

        `key` identifies the new command within the attempt.
        """
        if step_id not in self._progress.started or step_id in self._progress.finished or step_id in self._ended:
            return None
        step = next(step for step in self._assign.task.steps() if step.id == step_id)
        return None if step.as_build else (self._assign.task.context_of(step), self._commands.command_of(step, key))


def _is_failure_of_its_own(result: Result) -> bool:
    """Return whether a step failed on its own, as opposed to being stopped or lost."""
    return result.failure not in {None, FailureClass.LOST}


def _steps_of(node: Node) -> Iterable[Step]:
    return node.steps() if isinstance(node, Block) else (node,)
