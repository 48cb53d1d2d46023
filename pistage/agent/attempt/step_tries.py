"""Decides which commands a step runs, in which order and until when.

A "try" is one run of the step's own command. A step that keeps failing goes through these stages:

1. The first try, and then up to `step.retries` retries. The `reentry` hooks run before each try but the first.
2. A pause for debugging (a "hold"), if that is allowed. Each time that a user resumes the step, it gets one more try.
3. The `failed` hooks, which count as `when: failure` steps.

Tries are numbered from 0, but the log shows them from 1. Each command has a key, such as "<step id>-retry1".

A "stop", such as a cancellation, ends the attempt early, and interrupts the work with StoppedError. The step's `when`
conditions (`cases`), such as `always`, decide whether it may continue for a while. `bounds` add the step's deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pistage.agent.attempt import checkout, results
from pistage.agent.attempt.build_results import BuildResults
from pistage.agent.attempt.cancellation import Cases, StopConditions, StopController, StoppedError
from pistage.agent.attempt.command_runner import CommandRunner
from pistage.agent.attempt.holds import AttemptHolds, StepHold
from pistage.agent.attempt.ignored_tools import ignored_tools_line
from pistage.agent.attempt.private_engine import AttemptEngine
from pistage.agent.attempt.reuse_inputs import note_failed_try
from pistage.agent.attempt.step_commands import StepCommands
from pistage.agent.attempt.step_progress import ActiveStep, StepProgress
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.outbox import OutputRefusedError
from pistage.agent.runtimes.common.contract import ExecutionError, Exit
from pistage.core.model import HoldOutcome, Result, State
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.plan import FailureClass, Step, When
from pistage.core.wording import actor_name
from pistage.value import replace
from pistage.wire import now_ms


class StepTries:
    """Runs the tries and hooks of an attempt's steps."""

    def __init__(
        self,
        entry: JournalEntry,
        stops: StopController,
        progress: StepProgress,
        holds: AttemptHolds,
        *,
        commands: StepCommands,
        runner: CommandRunner,
        files: checkout.AttemptCheckout,
        engine: AttemptEngine,
        publish: Callable[[ActiveStep], Awaitable[None]],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._stops = stops
        self._progress = progress
        self._holds = holds
        self._commands = commands
        self._runner = runner
        self._checkout = files
        self._engine = engine
        self._publish = publish

    async def run(self, active: ActiveStep, cases: Cases) -> Result:
        """Run the step's command and hooks, and return the last result.

        The command runs again for each retry, and each time a user resumes the step from a debugging pause.
        """
        step = active.step
        hold = self._holds.last_of(step)
        if hold is not None:  # paused by an earlier agent process
            active.output.skip_to(hold.output)  # continue the log from where it ended when the pause began
            result = hold.event.result
        else:
            if line := ignored_tools_line(self._entry, step):
                await self._say_before_command(active, line, cases)
            result, tries = await self._run_with_retries(active, cases)
            hold = await self._pause_if_failed(active, result, tries)
        while hold is not None:
            decision = await self._holds.wait(hold)
            if decision.outcome is not HoldOutcome.RESUMED:
                break
            tries = hold.tries + 1  # including the try that begins now
            resume_line = f"--- pistage: resumed by {actor_name(decision.by)}, try {tries} ---"
            await self._say_before_command(active, resume_line, cases)
            result = await self._try_after_resume(active, hold, cases, resumed_at_ms=decision.at)
            hold = await self._pause_if_failed(active, result, tries)
        if result.state is not State.SUCCEEDED:
            hook_bounds = StopConditions(self._deadline_from_now(step), cases | {When.FAILURE})
            await self._run_hooks(active, "failed", step.failed, hook_bounds)
        return result

    async def _say_before_command(self, active: ActiveStep, line: str, cases: Cases) -> None:
        """Add a line from Pistage itself to the step's log."""
        with suppress(StoppedError):  # the stop is handled when the command starts
            async with self._stops.scope(cases=cases):
                await active.output.say(line)

    async def _run_with_retries(self, active: ActiveStep, cases: Cases) -> tuple[Result, int]:
        """Run the step with up to `retries` retries. Return the last result and the number of tries."""
        step = active.step
        bounds = StopConditions(self._deadline(step), cases)
        result = Result(state=State.FAILED)
        number = 0
        for number in range(step.retries + 1):
            if number == 1:
                note_failed_try(self._entry)  # once a step is retried, later runs may not reuse the attempt's result
            # The tries share one deadline, unless timeouts are retried.
            if number > 0 and FailureClass.TIMEOUT in step.retried:
                bounds = StopConditions(self._deadline_from_now(step), cases)
            result = await self._result_of_try(active, number, bounds)
            if not _is_retried(step, result) or self._stops.is_over(cases):
                break
        tries = number + 1
        build_options = None if active.build is None else active.build.options
        return self._engine.explained(result, build_options), tries  # `explained` points out a registry outage

    async def _pause_if_failed(self, active: ActiveStep, result: Result, tries: int) -> StepHold | None:
        """Pause a failed step so that a user can debug it, and return the record of the pause.

        Return None if the step did not fail, may not be paused, or may have lost the end of its log (`is_cut_off`).

        The pause starts only after the master has received the step's complete log.
        """
        step = active.step
        output = active.output
        if result.state is not State.FAILED or output.is_cut_off:
            return None
        if step.as_build or not self._holds.may_hold(step):  # `as_build`: a `build` or `publish` step
            return None
        try:
            async with self._stops.scope():
                log_position = await output.place()
        except StoppedError, OutputRefusedError:
            return None
        if not self._holds.may_hold(step):  # may have changed during the wait
            return None
        with_probable_cause = active.with_hint(result, self._assign.task)  # judged from the end of the log
        return await self._holds.begin(step, with_probable_cause, tries=tries, output=log_position)

    async def _try_after_resume(
        self, active: ActiveStep, hold: StepHold, cases: Cases, *, resumed_at_ms: int
    ) -> Result:
        """Apply the user's file edits and run one more try. The step's timeout starts again."""
        edits_began_ms = now_ms()
        failure = await self._apply_edits(active, hold, cases)
        edits_took_ms = now_ms() - edits_began_ms  # this time does not count toward the step's timeout
        bounds = StopConditions(self._deadline(active.step, since=resumed_at_ms + edits_took_ms), cases)
        if failure is not None:
            return failure
        return await self._result_of_try(active, hold.tries, bounds)

    async def _apply_edits(self, active: ActiveStep, hold: StepHold, cases: Cases) -> Result | None:
        """Copy the user's local file edits into the workspace before a paused step is resumed.

        This applies only to a run of a local working tree. Return a failed step result if the edits cannot be applied,
        otherwise None.
        """
        step = active.step
        output = active.output

        async def remove_deleted_files(script: str) -> None:
            command = replace(
                self._commands.command_of(step, f"{step.id}-edits{hold.tries}", active.build, script=script),
                workdir="/workspace",
            )
            exited = await self._runner.run(active, command, StopConditions(deadline=None, cases=cases))
            if exited.code:
                raise ExecutionError(FailureClass.FAILURE, "the step's user cannot remove a file")

        try:
            if line := await self._checkout.bring_edits(hold.event.number, remove_deleted_files):
                async with self._stops.scope(cases=cases):
                    await output.say(f"--- pistage: {line} ---")
        except ExecutionError as error:
            if error.failure is FailureClass.LOST:
                raise
            return results.failed(FailureClass.FAILURE, f"the edits could not be applied: {error.reason}")
        return None

    async def _result_of_try(self, active: ActiveStep, number: int, bounds: StopConditions) -> Result:
        """Run one try and return its result. Raise StoppedError if a stop leaves no time even for `failed` hooks."""
        step = active.step
        try:
            if step.publish is not None:
                return await self._try_to_publish(active, bounds)
            exited = await self._run_try(active, number, bounds)
        except StoppedError as interruption:
            if self._stops.is_over(bounds.cases | {When.FAILURE}):
                raise
            return self._progress.interrupted(step, interruption)  # the result of the timeout or the stop
        except ExecutionError as error:
            # The agent pushes for a `build` or `publish` step itself, so an error there fails only this try. That does
            # not apply if the attempt is lost, or if the end of the output may be missing (`is_cut_off`).
            if step.as_build is None or error.failure is FailureClass.LOST or error.is_cut_off:
                raise
            return results.failed(error.failure, error.reason, error.exit_code)
        return results.result_of(exited, self._assign.task.context_of(step))

    async def _try_to_publish(self, active: ActiveStep, bounds: StopConditions) -> Result:
        # No command runs, because the agent publishes the image itself. Count that as the step's one command, so that
        # the log is not marked as incomplete.
        active.output.commands = 1
        await self._runner.report_started(active.step)
        async with self._stops.scope(*bounds):
            await self._publish(active)
        return Result(state=State.SUCCEEDED, exit_code=0)

    async def _run_try(self, active: ActiveStep, number: int, bounds: StopConditions) -> Exit:
        """Run the `reentry` hooks of a retry, then the step's command. After a build, store its image and layers."""
        step = active.step
        build = active.build
        is_retry = number > 0
        active.annotations.clear()  # drops the messages, such as `::error::` lines, of an earlier try
        if is_retry:
            exited = await self._run_hooks(active, f"reentry{number}", step.reentry, bounds)
            if exited.code != 0:
                return exited
        key = f"{step.id}-retry{number}" if is_retry else step.id
        exited = await self._run_command(active, key, bounds)
        builds = self._engine.builds
        if build is None or builds is None:
            return exited
        if exited.code and builds.has_cache_failed(step, key):  # the build could not read its cached layers
            exited = await self._run_command(active, f"{key}-uncached", bounds)
        if exited.code != 0:
            return exited
        rewrite_exit = await self._store_build(active, build.options, builds, key, bounds)
        return exited if rewrite_exit is None else rewrite_exit

    async def _store_build(
        self, active: ActiveStep, options: BuildOptions, builds: BuildResults, key: str, bounds: StopConditions
    ) -> Exit | None:
        """Store the image and the layers that the command `key` has built.

        If the step's outputs have to be rewritten first, return the exit of that command. If it fails, store nothing.
        """
        step = active.step
        async with self._stops.scope(*bounds):
            kept_digest = await builds.receive_image(step, options, key)
        rewrite_exit = None
        if kept_digest:
            rewrite_exit = await self._rewrite_build_outputs(active, key, bounds, builds.images.owner, kept_digest)
            if rewrite_exit.code != 0:
                return rewrite_exit
        async with self._stops.scope(*bounds):
            await builds.store_image(step, options)
        with suppress(StoppedError):  # a slow upload of a cache must not fail the step
            async with self._stops.scope(*bounds):
                await builds.store_layers(step, options)
        return rewrite_exit

    async def _rewrite_build_outputs(
        self, active: ActiveStep, key: str, bounds: StopConditions, image_owner: str, kept_digest: str
    ) -> Exit:
        """Make the outputs of a `build` step name `kept_digest`, in place of the digest that was just built.

        A cached build can produce the same image as an earlier build. The image then keeps the earlier digest. With
        $KEPT_DIGEST set, the build script builds nothing and only writes its outputs again.
        """
        command = self._commands.command_of(active.step, f"{key}-digest", active.build)
        env = {**command.env, "IMAGE_OWNER": image_owner, "KEPT_DIGEST": kept_digest}
        return await self._runner.run(active, replace(command, env=env), bounds)

    async def _run_command(self, active: ActiveStep, key: str, bounds: StopConditions) -> Exit:
        """Run the step's own command once. If the task has a private Docker engine, prepare that engine first."""
        step = active.step
        build = active.build
        command = self._commands.command_of(step, key, build)
        builds = self._engine.builds
        exited: Exit | None = None
        try:
            if self._assign.task.needs_engine:
                with suppress(StoppedError):  # the stop is handled when the command starts
                    async with self._stops.scope(*bounds):
                        await self._engine.before_step(step, None if build is None else build.options)
                        if build is not None and builds is not None:
                            build_env = await builds.prepare(step, build.options)
                            command = replace(command, env={**command.env, **build_env})
            exited = await self._runner.run(active, command, bounds)
        finally:
            self._engine.after_step(step, has_failed=exited is None or exited.code != 0)
        if builds is not None:
            # If the command failed and so did the pull of a built image, this raises the pull's error as the cause.
            builds.check_pulls(has_failed=bool(exited.code))
        return exited

    async def _run_hooks(self, active: ActiveStep, kind: str, scripts: tuple[str, ...], bounds: StopConditions) -> Exit:
        """Run `scripts` in order until one fails. `kind`, such as "failed", becomes part of their keys."""
        step = active.step
        for number, script in enumerate(scripts):
            command = self._commands.command_of(step, f"{step.id}-{kind}-{number}", active.build, script=script)
            exited = await self._runner.run(active, command, bounds)
            if exited.code != 0:
                return exited
        return Exit(code=0)

    def _deadline(self, step: Step, *, since: int | None = None) -> float | None:
        """Return when the step times out, in event loop time, or None if it has no timeout.

        The timeout counts from the step's start. For a step that was resumed after a debugging pause, pass the time of
        the resume as `since`, in Unix milliseconds, to count from then.
        """
        if step.timeout_s is None:
            return None
        if since is None and step.id in self._progress.started:
            since = self._progress.started[step.id].at
        used = 0.0 if since is None else now_ms() / 1000 - since / 1000
        return asyncio.get_running_loop().time() + step.timeout_s - max(0.0, used)

    def _deadline_from_now(self, step: Step) -> float | None:
        return None if step.timeout_s is None else asyncio.get_running_loop().time() + step.timeout_s


def _is_retried(step: Step, result: Result) -> bool:
    """Return whether `result` is a kind of failure for which the step is retried."""
    # A build's failed push has the class `pull`, but is retried like a failure of the step's command.
    is_failed_push = result.failure is FailureClass.PULL and step.build is not None
    failure_class = FailureClass.FAILURE if is_failed_push else result.failure
    return failure_class in step.retried
