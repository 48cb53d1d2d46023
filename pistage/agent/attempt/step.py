"""Runs individual steps, with their retries, hooks, timeouts, logs and results."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

from pistage.agent.attempt import checkout, env_vars, hints, results
from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.builds import BUILD_TAIL_BYTES, PreparedBuild, prepare_build
from pistage.agent.attempt.caches import StepCaches
from pistage.agent.attempt.cancellation import NO_CASES, Cases, Stop, StopConditions, StopController, StoppedError
from pistage.agent.attempt.env_files import ExportedVariables
from pistage.agent.attempt.holds import AttemptHolds, StepHold
from pistage.agent.attempt.outputs import AttemptOutputs
from pistage.agent.attempt.phases import PhaseTimer
from pistage.agent.attempt.private_engine import AttemptEngine
from pistage.agent.attempt.problems import StepAnnotations
from pistage.agent.attempt.reuse_inputs import note_failed_try
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.attempt.shares import share_variables, watching_runner
from pistage.agent.attempt.shells import AttemptShells
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.attempt.summaries import collect_summary
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox, OutputRefusedError, StreamKey
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, Exit, RunningCommand, StepCommand
from pistage.agent.runtimes.common.private_engine import with_client
from pistage.agent.runtimes.common.step_users import StepUsers
from pistage.core import codec
from pistage.core.attempt_events import AttemptEvent, StepFinished, StepStarted
from pistage.core.model import HoldOutcome, Result, State, StreamEnd
from pistage.core.nested_secrets import with_inner_secrets
from pistage.core.phases import Phase
from pistage.core.plans.compat import script_of
from pistage.core.plans.env_files import names_mask
from pistage.core.plans.plan import Block, Context, FailureClass, Node, Step, When
from pistage.core.usage import StepUsage
from pistage.core.wording import actor_name
from pistage.value import replace
from pistage.wire import now_ms

_STOP = "stop"  # journal key: the request to stop the attempt, once it has affected a step's result
# Output waits this long for an `::add-mask::` line in the other stream. It waits longer if the step is known to print
# one, or if the streams are read back from files after an agent restart.
_OUTPUT_DELAY_S = 0.1
_LONG_OUTPUT_DELAY_S = 1.0
_COMMANDS = "commands:"  # journal key prefix, plus a step id: the number of commands started, if above one
_SAVING = "saving:"  # journal key prefix, plus a step id: whether caches may still have to be saved after the step
_KILL_AGAIN_S = 10.0
_LAUNCH_S = 5.0  # time for the engine to confirm the start of a command that must be stopped


class StepRunner:
    """Runs the steps of one attempt and records which one failed first."""

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        outputs: AttemptOutputs,
        outbox: Outbox,
        brake: StopController,
        *,
        caches: StepCaches,
        secrets: AttemptSecrets,
        added: AddedMasks,
        defaults: AttemptDefaults,
        files: checkout.AttemptCheckout,
        engine: AttemptEngine,
        phases: PhaseTimer,
        agent_name: str,
        grace_s: float,
        report: Callable[[AttemptEvent], Awaitable[None]],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._executor = executor
        self._outputs_left = outputs
        self._variables = ExportedVariables(entry, executor, secrets.title_of, added)
        self._added = added
        self._annotations: dict[str, StepAnnotations] = {}  # by step id, while the step runs
        self._caches = caches
        self._checkout = files
        self._engine = engine
        self._phases = phases
        self._restored_s: dict[str, float] = {}  # how long each step's cache took to restore
        self._secrets = secrets
        self._defaults = defaults
        self._outbox = outbox
        self._brake = brake
        self._agent_name = agent_name
        self._grace_s = grace_s
        self.masks = Masks(())  # secrets to mask in logs and results; set when the attempt starts
        self.shells = AttemptShells(executor, self._shell_command)
        self._report = report
        self.holds = AttemptHolds(entry, brake, report)
        self._outputs: dict[str, StepOutput] = {}
        self._builds: dict[str, PreparedBuild] = {}  # by step id, while the step runs
        self._usage: dict[str, StepUsage] = {}
        self._without_summary: set[str] = set()  # steps whose last command is known to have left none
        self._failures: list[tuple[Step, Result]] = []
        self._started = {event.step: event for event in entry.events if isinstance(event, StepStarted)}
        self._resumed = frozenset(self._started)
        self._ended: set[str] = set()  # steps whose commands have all exited
        self._has_ended = asyncio.Event()
        self._finished = {event.step: event for event in entry.events if isinstance(event, StepFinished)}
        steps = list(self._assign.task.steps())
        self._spanning: defaultdict[str, list[Step]] = defaultdict(list)  # by container, the steps with `save: task`
        for step in steps:
            if step.cache is not None and step.cache.spans_task:
                self._spanning[step.context].append(step)
        self._left = Counter(step.context for step in steps if step.id not in self._finished or self._is_saving(step))
        #: Whether stopping the attempt has had no effect so far: every step ran or was skipped as it would have anyway.
        self.was_untouched = entry.read(_STOP) is None

    def stream_keys(self) -> Iterator[StreamKey]:
        """Return the identifiers of the steps' stdout and stderr logs that the agent is currently sending to the
        master.
        """
        return (key for output in list(self._outputs.values()) for key in output.keys)

    def shorten_grace(self, grace_s: float = 0.0) -> None:
        """Limit the time between SIGTERM and SIGKILL to `grace_s`. Use 0 if another attempt may already be running."""
        self._grace_s = min(self._grace_s, grace_s)

    async def wait_idle(self) -> None:
        """Wait until the commands of all started steps have exited.

        Call this only after the attempt was requested to stop, when no new command can start.
        """
        while set(self._started) - set(self._finished) - self._ended:
            self._has_ended.clear()
            await self._has_ended.wait()

    def first_failure(self) -> Result:
        """Return the result of a failed attempt: that of the first failed step, with the step's name in the reason."""
        step, result = self._failures[0]
        label = f"step {step.id}" if step.name in {"", step.id} else f"step {step.id} ({step.name})"
        return results.failed(result.failure or FailureClass.FAILURE, f"{label}: {result.reason}", result.exit_code)

    def excuse(self, block: Block) -> bool:
        """Discard the step failures in `block`, a group of steps that the pipeline allows to fail.

        Those failures then do not fail the attempt. Return False and discard nothing if no step in the group failed, or
        if a step in the group was stopped or lost. Otherwise return True.
        """
        own = {step.id for step in block.steps()}
        failures = [result for step, result in self._failures if step.id in own]
        if not failures or not all(map(_is_failure_of_its_own, failures)):
            return False
        self._failures = [(step, result) for step, result in self._failures if step.id not in own]
        return True

    def has_begun(self, node: Node) -> bool:
        """Return whether any step has started in `node`, which is a single step or a sequential or parallel group of
        steps.
        """
        return any(step.id in self._started for step in _steps_of(node))

    def has_ended(self, node: Node) -> bool:
        """Return whether every step has finished in `node`, which is a single step or a sequential or parallel group of
        steps.
        """
        return all(step.id in self._finished for step in _steps_of(node))

    def is_due(self, node: Node) -> bool:
        """Return whether `node`, a step or a group of steps, has any step left to run.

        Finished steps do not count, and neither do steps that the run's plan marks as skipped.
        """
        return any(step.id not in self._finished and step.skip_reason is None for step in _steps_of(node))

    def resume_stop(self) -> None:
        """After an agent restart, restore a cancellation or other request to end the attempt early.

        The previous agent process saved the request in the write-ahead log. Do nothing if no request was saved. The
        masters also resend their own requests, with the remaining time for cleanup steps.
        """
        if (note := self._entry.read(_STOP)) is not None:
            stop, until = note
            self._brake.request(codec.from_plain(Stop, stop), cleanup_s=until - now_ms() / 1000)

    async def run(self, step: Step, *, skip_reason: str | None, cases: Cases = NO_CASES) -> bool:
        """Run a step and report its result. Return whether later steps may treat it as a success."""
        if (known := self._finished.get(step.id)) is not None:
            if self._is_saving(step):  # an earlier agent process was interrupted
                return await self._wrap_up(step, known.result, cases)
            return self._note(step, known.result)
        reason = skip_reason or step.skip_reason
        if reason is not None:
            return await self._finish(step, results.skipped(reason), None)
        if self._brake.is_over(cases) and step.id not in self._resumed:
            await self._finish(step, results.skipped(self.note_stop().result(cases).reason), None)
            return False
        is_new = step.id not in self._started
        if is_new and step.cache is not None:
            await self._restore_cache(step, cases)
        output = self._outputs[step.id] = StepOutput(
            self._outbox, self._assign.attempt_id, step.id, is_new=is_new, masks=self._added.base, added=self._added
        )
        self._annotations[step.id] = StepAnnotations(self._entry, step)
        output.on_annotation = self._annotations[step.id].add
        output.delay = OutputDelay(_OUTPUT_DELAY_S if is_new and not names_mask(step) else _LONG_OUTPUT_DELAY_S)
        try:
            with watching_runner(self._entry, step, output):
                result = await self._outcome(step, output, cases)
            result = await self._with_outputs(step, result)
            return await self._finish(step, result, output.ends(), cases)
        finally:
            del self._outputs[step.id], self._annotations[step.id]
            self._builds.pop(step.id, None)
            self._outbox.drop(output.keys)

    async def _outcome(self, step: Step, output: StepOutput, cases: Cases) -> Result:
        """Run the step and return its result.

        Before returning, wait until the master has stored the step's log, or as much of it as the master accepts.
        """
        result: Result | None = None
        try:
            if step.build is not None:
                await self._prepare_build(step, output, cases)
            result = await self._tries(step, output, cases)
        except StoppedError as interruption:
            result = self._interrupted(step, interruption, cases)
        except ExecutionError as failure:
            result = results.failed(failure.failure, failure.reason, failure.exit_code)
            if failure.failure is FailureClass.LOST:
                self._brake.request(Stop(state=State.LOST, failure=FailureClass.LOST, reason=failure.reason))
            output.is_cut_off |= failure.is_cut_off
        except OutputRefusedError:
            pass  # `complete` raises the same error, which is reported below
        finally:
            self._ended.add(step.id)
            self._has_ended.set()
        try:
            await output.complete(commands=self._commands_of(step))
        except OutputRefusedError as refusal:
            if result is None or result.state is State.SUCCEEDED:
                return results.failed(FailureClass.FAILURE, f"its log could not be stored: {refusal}")
        assert result is not None, "a rejected log stays rejected"
        return self._with_hint(step, result, output)

    async def _prepare_build(self, step: Step, output: StepOutput, cases: Cases) -> None:
        env, defaults = self._environment_of(step) | self._secrets.files(step), self._defaults.under({}, {})
        is_open = checkout.users_in(self._entry) is StepUsers.OTHERS
        # The log of a build that an earlier agent process started needs its masks even after a stop.
        async with nullcontext() if step.id in self._resumed else self._brake.scope(cases=cases):
            build = self._builds[step.id] = await prepare_build(
                self._assign, step, env, defaults, fetch_login=self._secrets.login, masks=self.masks, is_open=is_open
            )
        output.tail_bytes = BUILD_TAIL_BYTES
        if build.passwords:
            output.masks = await asyncio.to_thread(self._added.base.plus, build.passwords)

    def _with_hint(self, step: Step, result: Result, output: StepOutput) -> Result:
        if result.failure is not FailureClass.FAILURE or not result.exit_code:
            return result
        about = (self._assign.task, step, output.last_words())
        if (build := self._builds.get(step.id)) is not None:
            hint = hints.of_full_disk(about[2]) or build.hint(about[2])
        else:
            hint = hints.of_full_disk(about[2]) or hints.of_missing_file(*about) or hints.of_reuse(*about)
        return result if hint in result.reason else replace(result, reason=f"{result.reason}; {hint}")

    async def _with_outputs(self, step: Step, result: Result) -> Result:
        """Collect the summary, outputs and environment variables that a finished step wrote. Return the step's result.

        The returned result is `result`, except that a success becomes a failure if a collected value is invalid.
        """
        if result.state is State.LOST:
            return result
        may_have_summary = step.id in self._started and step.id not in self._without_summary and step.build is None
        if may_have_summary and not self._added.has_overflowed:
            await collect_summary(self._entry, self._executor, step, self.masks)
        try:
            await self._outputs_left.collect(step)
            await self._variables.collect(step, self._added.base)
        except ExecutionError as failure:
            if result.state is State.SUCCEEDED:
                return results.failed(failure.failure, failure.reason)
        return result

    def _interrupted(self, step: Step, interruption: StoppedError, cases: Cases = NO_CASES) -> Result:
        if interruption.stop is not None:
            return self.note_stop().result(cases)
        assert step.timeout_s is not None, "only a step with a timeout has a deadline"
        return results.failed(FailureClass.TIMEOUT, f"exceeded its timeout of {results.seconds(step.timeout_s)}")

    def note_stop(self) -> Stop:
        """Save and return the request that is ending the attempt early, such as a cancellation.

        Call this when the request has affected a step's result. The first call writes the request to the write-ahead
        log, so that a restarted agent can restore it.
        """
        stop = self._brake.stop
        assert stop is not None, "a stop must have been requested"
        if self.was_untouched:
            self.was_untouched = False
            self._entry.write(_STOP, [codec.to_jsonable(Stop, stop), now_ms() / 1000 + self._brake.cleanup_left_s])
        return stop

    async def _finish(
        self, step: Step, result: Result, ends: tuple[StreamEnd, StreamEnd] | None, cases: Cases = NO_CASES
    ) -> bool:
        stdout, stderr = ends or (None, None)
        if step.cache is not None or self._spanning[step.context]:
            self._entry.write(_SAVING + step.id, True)
        await self._report(
            StepFinished(
                at=now_ms(),
                attempt_id=self._assign.attempt_id,
                fence=self._assign.fence,
                step=step.id,
                result=result,
                stdout=stdout,
                stderr=stderr,
                usage=self._usage.pop(step.id, None),
            )
        )
        await self.holds.note_finished(step)
        return await self._wrap_up(step, result, cases)

    async def _wrap_up(self, step: Step, result: Result, cases: Cases) -> bool:
        """Save the caches that are due after a finished step, and retire its container if no step is left there."""
        if result.state is State.SUCCEEDED and step.cache is not None and not step.cache.spans_task:
            await self._store_cache(step, cases)
        self._left[step.context] -= 1
        is_ok = self._note(step, result)
        is_last = not self._left[step.context]
        for one in self._spanning[step.context] if is_last and not self._failures else ():
            await self._store_cache(one, NO_CASES)
        if self._is_saving(step):
            self._entry.write(_SAVING + step.id, False)
        if is_last:
            await self.shells.end(step.context)
            self._executor.retire(self._assign.task.context_of(step))
        return is_ok

    def _is_saving(self, step: Step) -> bool:
        return bool(self._entry.read(_SAVING + step.id))

    def _home_of(self, step: Step) -> str:
        return {**step.env, **self._variables.for_step(step)}.get("HOME", "")

    async def _restore_cache(self, step: Step, cases: Cases) -> None:
        began = time.monotonic()
        # A stop is handled when the command starts.
        with suppress(StoppedError), self._phases.timed(Phase.CACHE_RESTORE):
            async with self._brake.scope(cases=cases):
                await self._caches.put_back(step, self._home_of(step))
        self._restored_s[step.id] = time.monotonic() - began

    async def _store_cache(self, step: Step, cases: Cases) -> None:
        # Do not store caches after the user's edits were copied into the workspace, because the cache keys may have
        # been computed before the edits.
        if not checkout.has_edits(self._entry):
            with suppress(StoppedError), self._phases.timed(Phase.CACHE_SAVE):  # the next step handles the stop
                async with self._brake.scope(cases=cases):
                    await self._caches.store(step, self._home_of(step))

    def _note(self, step: Step, result: Result) -> bool:
        is_ok = result.state in {State.SUCCEEDED, State.SKIPPED}
        is_ok = is_ok or (step.may_fail and _is_failure_of_its_own(result))
        if not is_ok:
            self._failures.append((step, result))
        return is_ok

    # --- retries and hooks ----------------------------------------------------------------------------------

    async def _tries(self, step: Step, output: StepOutput, cases: Cases) -> Result:
        """Run the step's command and hooks, and return the last result.

        The command runs again for each retry, and each time a user resumes the step from a debugging pause.
        """
        if (hold := self.holds.last_of(step)) is not None:  # paused by an earlier agent process
            output.skip_to(hold.output)
            result = hold.event.result
        else:
            result, tries = await self._own_tries(step, output, cases)
            hold = await self._hold(step, result, tries, output)
        while hold is not None and (end := await self.holds.wait(hold)).outcome is HoldOutcome.RESUMED:
            with suppress(StoppedError):  # the stop is handled when the command starts
                async with self._brake.scope(cases=cases):
                    await output.say(f"--- pistage: resumed by {actor_name(end.by)}, try {hold.tries + 1} ---")
            began = now_ms()
            failure = await self._bring_edits(step, hold, output, cases)
            bounds = StopConditions(self._deadline(step, since=end.at + now_ms() - began), cases)
            result = failure or await self._result_of_try(step, hold.tries, output, bounds)
            hold = await self._hold(step, result, hold.tries + 1, output)
        if result.state is not State.SUCCEEDED:
            after = StopConditions(self._deadline_from_now(step), cases | {When.FAILURE})
            await self._hooks(step, "failed", step.failed, output, after)
        return result

    async def _bring_edits(self, step: Step, hold: StepHold, output: StepOutput, cases: Cases) -> Result | None:
        """Copy the user's local file edits into the workspace before a paused step is resumed.

        This applies only to a run of a local working tree. Return a failed step result if the edits cannot be applied,
        otherwise None.
        """

        async def run(script: str) -> None:
            command = replace(
                self._command_of(step, f"{step.id}-edits{hold.tries}", script=script), workdir="/workspace"
            )
            if (await self._command(step, command, output, StopConditions(None, cases))).code:
                raise ExecutionError(FailureClass.FAILURE, "the step's user cannot remove a file")

        try:
            if line := await self._checkout.bring_edits(hold.event.number, run):
                async with self._brake.scope(cases=cases):
                    await output.say(f"--- pistage: {line} ---")
        except ExecutionError as error:
            if error.failure is FailureClass.LOST:
                raise
            return results.failed(FailureClass.FAILURE, f"the edits could not be applied: {error.reason}")
        return None

    async def _own_tries(self, step: Step, output: StepOutput, cases: Cases) -> tuple[Result, int]:
        """Run the step with up to `retries` retries. Return the last result and the number of tries."""
        bounds = StopConditions(self._deadline(step), cases)
        result, number = Result(state=State.FAILED), 0
        for number in range(step.retries + 1):
            if number == 1:
                note_failed_try(self._entry)
            if number and FailureClass.TIMEOUT in step.retried:
                bounds = StopConditions(self._deadline_from_now(step), cases)
            result = await self._result_of_try(step, number, output, bounds)
            if result.failure not in step.retried or self._brake.is_over(cases):
                break
        return result, number + 1

    async def _hold(self, step: Step, result: Result, tries: int, output: StepOutput) -> StepHold | None:
        """Pause a failed step so that a user can debug it, and return the record of the pause.

        Return None if the step did not fail or may not be paused.

        The pause starts only after the master has received the step's complete log.
        """
        if result.state is not State.FAILED or output.is_cut_off or step.build or not self.holds.may_hold(step):
            return None
        try:
            async with self._brake.scope():
                place = await output.place()
        except (StoppedError, OutputRefusedError):
            return None
        if not self.holds.may_hold(step):  # may have changed during the wait
            return None
        return await self.holds.begin(step, self._with_hint(step, result, output), tries=tries, output=place)

    async def _result_of_try(self, step: Step, number: int, output: StepOutput, bounds: StopConditions) -> Result:
        try:
            ended = await self._try(step, number, output, bounds)
        except StoppedError as interruption:
            if self._brake.is_over(bounds.cases | {When.FAILURE}):
                raise
            return self._interrupted(step, interruption)
        return results.result_of(ended, self._assign.task.context_of(step))

    async def _try(self, step: Step, number: int, output: StepOutput, bounds: StopConditions) -> Exit:
        self._annotations[step.id].clear()
        if number:
            ended = await self._hooks(step, f"reentry{number}", step.reentry, output, bounds)
            if ended.code != 0:
                return ended
        key = f"{step.id}-retry{number}" if number else step.id
        build = self._builds.get(step.id)
        try:
            if self._assign.task.needs_engine:
                with suppress(StoppedError):  # the stop is handled when the command starts
                    async with self._brake.scope(bounds.deadline, cases=bounds.cases):
                        await self._engine.before_step(step, None if build is None else build.options)
            ended = await self._command(step, self._command_of(step, key), output, bounds)
        finally:
            self._engine.after_step(step)
        if build is not None and ended.code == 0:
            async with self._brake.scope(bounds.deadline, cases=bounds.cases):
                await self._engine.after_build(step, build.options)
        return ended

    async def _hooks(
        self, step: Step, kind: str, scripts: tuple[str, ...], output: StepOutput, bounds: StopConditions
    ) -> Exit:
        for number, script in enumerate(scripts):
            command = self._command_of(step, f"{step.id}-{kind}-{number}", script=script)
            ended = await self._command(step, command, output, bounds)
            if ended.code != 0:
                return ended
        return Exit(code=0)

    def _environment_of(self, step: Step) -> dict[str, str]:
        env = env_vars.step_environment(
            self._assign,
            step,
            self._agent_name,
            now_ms=now_ms(),
            has_failed=bool(self._failures),
            handed=self._variables.for_step(step),
            has_several_users=checkout.users_in(self._entry) is not StepUsers.NOBODY,
        )
        env = {**env, **share_variables(self._entry, step), **self._secrets.variables(step)}
        return dict(with_inner_secrets(env, is_plugin=step.is_plugin))

    def _command_of(self, step: Step, key: str, *, script: str | None = None) -> StepCommand:
        has_secrets = bool(step.secrets or self._defaults.secrets) or self._variables.has_secrets
        variables_of = step.id if self._assign.task.hands_on_variables else ""
        if step.build is not None:  # its container reaches the private engine, so it runs nothing else
            build = self._builds[step.id].command(key, has_secrets=has_secrets, image_owner=self._assign.image_owner)
            return replace(build, is_resumed=step.id in self._resumed, variables_of=variables_of)
        env, files = self._environment_of(step), self._secrets.files(step)
        command = StepCommand(
            key=key,
            script=script if script is not None else script_of(step),
            program=None if script is not None else step.program,
            entrypoint=None if script is not None else step.entrypoint,
            command=None if script is not None else step.command,
            env=self._defaults.under(env, files),
            has_secrets=has_secrets,
            secret_files=files,
            workdir=step.workdir,
            user=step.user,
            # Commands that follow a pause are not reported as started, so they never count as resumed after an agent
            # restart.
            is_resumed=step.id in self._resumed and self.holds.last_of(step) is None,
            variables_of=variables_of,
            summary_of=step.id,
        )
        return with_client(self._assign.task, command)

    def _shell_command(self, step_id: str, key: str) -> tuple[Context, StepCommand] | None:
        if step_id not in self._started or step_id in self._finished or step_id in self._ended:
            return None
        step = next(step for step in self._assign.task.steps() if step.id == step_id)
        return None if step.build else (self._assign.task.context_of(step), self._command_of(step, key))

    def _deadline(self, step: Step, *, since: int | None = None) -> float | None:
        """Return when the step times out, in event loop time, or None if it has no timeout.

        The timeout counts from the step's start. For a step that was resumed after a debugging pause, pass the time of
        the resume as `since`, in Unix milliseconds, to count from then.
        """
        if step.timeout_s is None:
            return None
        if since is None and step.id in self._started:
            since = self._started[step.id].at
        used = 0.0 if since is None else now_ms() / 1000 - since / 1000
        return asyncio.get_running_loop().time() + step.timeout_s - max(0.0, used)

    def _deadline_from_now(self, step: Step) -> float | None:
        return None if step.timeout_s is None else asyncio.get_running_loop().time() + step.timeout_s

    # --- one command ----------------------------------------------------------------------------------------

    async def _command(self, step: Step, command: StepCommand, output: StepOutput, bounds: StopConditions) -> Exit:
        """Run one command until it exits, then remove its secret files. An interrupted command is terminated first."""
        has_files = bool(command.secret_files)
        try:
            return await self._run(step, command, output, bounds)
        except asyncio.CancelledError:
            has_files = False  # the command may outlive the agent; otherwise the executor removes its files
            raise
        finally:
            if has_files:
                with suppress(ExecutionError):  # the files were in the memory of a container that is gone
                    await self._executor.forget_secrets(self._assign.task.context_of(step), command)

    async def _run(self, step: Step, command: StepCommand, output: StepOutput, bounds: StopConditions) -> Exit:
        output.begin_part()
        self._without_summary.discard(step.id)
        # Reattach to a command of an earlier agent process even after a stop, to signal it and read its log.
        is_running = step.id in self._resumed and output.commands < self._commands_of(step)
        began, loop = asyncio.get_running_loop().time(), asyncio.get_running_loop()
        scope = nullcontext() if is_running else self._brake.scope(cases=bounds.cases)
        running = await self._start(step, command, scope)
        output.commands += 1
        if output.commands > max(1, self._commands_of(step)):
            self._entry.write(_COMMANDS + step.id, output.commands)
        if bounds.deadline is not None:  # the timeout excludes the container's startup
            bounds = StopConditions(bounds.deadline + loop.time() - began, bounds.cases)
        async with asyncio.TaskGroup() as group:
            ended = group.create_task(_outcome_of(running, output), name=f"step {step.id}")
            releasing = group.create_task(output.release_delayed(), name=f"delayed output of step {step.id}")
            ended.add_done_callback(lambda _: releasing.cancel())
            if step.id not in self._started:
                await self._report_started(step, running)
            outcome: Exit | Exception
            try:
                async with self._brake.scope(*bounds):
                    outcome = await asyncio.shield(ended)
            except StoppedError as stopped:
                await self._stop(running, ended)
                output.is_cut_off |= isinstance(failure := ended.result(), ExecutionError) and failure.is_cut_off
                outcome = stopped
        self._annotations[step.id].save()
        if isinstance(last := ended.result(), Exit) and last.usage is not None:
            self._usage[step.id] = last.usage.together_with(self._usage.get(step.id))
        if isinstance(last, Exit) and not last.may_have_summary:
            self._without_summary.add(step.id)
        match outcome:
            case Exit():
                return outcome
            case OutputRefusedError():
                await self._stop_discarding_output(running)
        raise outcome  # raised outside the task group to avoid an ExceptionGroup

    def _commands_of(self, step: Step) -> int:
        """Return how many commands this or an earlier agent process has started for the step."""
        return int(self._entry.read(_COMMANDS + step.id) or step.id in self._started)

    async def _start(
        self, step: Step, command: StepCommand, scope: AbstractAsyncContextManager[None]
    ) -> RunningCommand:
        """Start a step's command, and return the running command.

        Raises StoppedError if the start is interrupted, for example because the attempt is cancelled. However, a
        container engine can be slow to confirm a start, so the command may already be running. In that case, first wait
        a while for the confirmation, so that the command can be terminated properly.
        """
        context = self._assign.task.context_of(step)
        stopped: StoppedError | None = None
        async with asyncio.TaskGroup() as group:
            starting = group.create_task(_started(self._executor, context, command), name=f"start of step {step.id}")
            try:
                async with scope:
                    await asyncio.shield(starting)
            except StoppedError as error:
                if command.launch.has_begun:
                    await asyncio.wait([starting], timeout=_LAUNCH_S)
                if not starting.done():
                    starting.cancel()
                    stopped = error
        if stopped is not None:
            raise stopped  # raised outside the task group to avoid an ExceptionGroup
        if isinstance(started := starting.result(), Exception):
            raise started
        return started

    async def _report_started(self, step: Step, running: RunningCommand) -> None:
        cache = self._caches.note_of(step)
        cache = cache and f"{cache}, {self._restored_s.pop(step.id):.1f} s"
        notes = ("" if self._started else checkout.note_of(self._entry), cache)
        started = StepStarted(
            at=now_ms(),
            attempt_id=self._assign.attempt_id,
            fence=self._assign.fence,
            step=step.id,
            container=running.container,
            note="; ".join(filter(None, (*self._executor.pulls.take_notes(), *notes))),
        )
        self._started[step.id] = started
        await self._report(started)

    async def _stop(
        self, running: RunningCommand, ended: asyncio.Task[Exit | ExecutionError | OutputRefusedError]
    ) -> None:
        """Send SIGTERM, then SIGKILL after the grace period. The command's log is still read meanwhile."""
        signals, wait_s = iter(["TERM"]), self._grace_s
        while not ended.done():
            await running.signal(next(signals, "KILL"))
            await asyncio.wait([ended], timeout=wait_s)
            wait_s = _KILL_AGAIN_S

    async def _stop_discarding_output(self, running: RunningCommand) -> None:
        """Stop a command whose log the master rejected, and discard its further output."""
        discarding = _DiscardingSink()
        async with asyncio.TaskGroup() as group:
            ended = group.create_task(_outcome_of(running, discarding))
            await self._stop(running, ended)


def _is_failure_of_its_own(result: Result) -> bool:
    """Return whether a step failed on its own, as opposed to being stopped or lost."""
    return result.failure not in {None, FailureClass.LOST}


def _steps_of(node: Node) -> Iterable[Step]:
    return node.steps() if isinstance(node, Block) else (node,)


async def _started(executor: Executor, context: Context, command: StepCommand) -> RunningCommand | Exception:
    """Start a step's command, and return the running command or the error that prevented the start.

    The error is not raised, because that would cancel the caller's asyncio task group.
    """
    try:
        return await executor.start(context, command)
    except Exception as error:
        return error


async def _outcome_of(
    running: RunningCommand, output: StepOutput | _DiscardingSink
) -> Exit | ExecutionError | OutputRefusedError:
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
        self._lengths = {1: 0, 2: 0}

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self._lengths[stream] = max(self._lengths[stream], offset + len(chunk))

    def length_of(self, stream: int) -> int:
        return self._lengths[stream]

    async def note_gap(self, stream: int, offset: int) -> None:
        pass

    async def end_part(self) -> None:
        pass
