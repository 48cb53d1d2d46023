"""Runs one attempt of a task, from its assignment until its result is reported and its resources are removed.

`Runner.run` goes through these stages:

1. Start: fetch the secrets, set up their masks, and tell the masters that the attempt is accepted.
2. Execute: wait until the runtime has capacity, prepare the containers and files, and run the steps.
3. Finish: stop the services, upload the outputs and artifacts, report the result, and remove the resources.

The work is done by `AttemptParts`, which has one object for each feature, such as `files`, `services` and `reports`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from pistage.agent.attempt import env_vars, hints, results
from pistage.agent.attempt.builders import WarmBuilders
from pistage.agent.attempt.cache_inputs import record_cache_inputs
from pistage.agent.attempt.cancellation import NO_CASES, Stop, StopController, StoppedError
from pistage.agent.attempt.deadlines import AttemptDeadlines
from pistage.agent.attempt.holds import AttemptHolds
from pistage.agent.attempt.masked_events import masked
from pistage.agent.attempt.parts import AgentFacilities, AttemptParts
from pistage.agent.attempt.secrets import FetchSecrets, no_secrets
from pistage.agent.attempt.shells import AttemptShells
from pistage.agent.attempt.step_tree import AttemptWalk
from pistage.agent.attempt.summaries import attempt_summary
from pistage.agent.checkout.checkouts import Checkouts
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.files.unpacked_trees import UnpackedTrees
from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import JournalEntry, JournalError
from pistage.agent.logs import masked_log
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox
from pistage.agent.runtimes.common.contract import (
    ExecutionError,
    FetchLogin,
    ProviderOutageError,
    Runtime,
    no_login,
    refused,
)
from pistage.agent.runtimes.common.layer_caches import DEBUGGED
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.volumes import MissingVolumeError
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.agent.step_defaults import AgentDefaults
from pistage.background import all_of, running
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.approvals import APPROVED_BY
from pistage.core.attempt_events import (
    Accepted,
    AttemptEvent,
    AttemptWaits,
    Finished,
    HoldEnded,
    ShellOpened,
    StepHeld,
    StepStarted,
)
from pistage.core.model import Result, State
from pistage.core.phases import Phase
from pistage.core.plans.engine_strings import problems_of
from pistage.core.plans.plan import FailureClass, When
from pistage.core.runtimes import WITH_IMAGES
from pistage.value import replace
from pistage.wire import now_ms

log = logging.getLogger(__name__)

_REMOVAL_RETRY_S = 5.0
_KILL_RETRY_S = 0.5
_HELD_CHECK_S = 1.0  # poll interval for a task that is paused just before its timeout
_CLEANUP_CONDITIONS = frozenset({When.ALWAYS, When.FAILURE})  # steps with such a `when` still run after a timeout
_NOT_WAITING = ""  # reported in place of a reason for waiting, to tell the masters that the wait is over


class Runner:
    """Runs one attempt of a task. The agent calls `run` once, in a separate asyncio task.

    After an agent restart, a new runner continues the attempt from its journal entry, which is then "inherited". Steps
    may therefore have been started by an earlier agent process before `run` is called.

    A "stop" is a request to end the attempt early, such as a cancellation or a timeout. It is "ordered" if it comes
    from `evict`. A stop interrupts the code inside `self._stops.scope()`, but does not skip the later stages. It is
    remembered, and decides the result in `_result_of_steps`.
    """

    is_abandoned = False  # the masters have discarded the attempt
    is_fenced = False  # the lease has expired
    is_done = False  # `run` has returned and all resources are removed
    is_acknowledged = False  # the masters have committed the result
    _timeout_timer: asyncio.TimerHandle | None = None
    _is_waiting_for_capacity = False  # the runtime told this agent process that the attempt is waiting for capacity
    _missing_volume = ""  # set if a missing volume has failed the attempt
    _provider_wait_ms = 0  # set if a temporary error of the Git provider has failed the attempt

    def __init__(
        self,
        entry: JournalEntry,
        runtime: Runtime,
        outbox: Outbox,
        transfers: FileTransfers,
        *,
        agent_name: str,
        grace_s: float,
        gpus: GpuPool,
        publish: Callable[[AttemptEvent], None],
        check_lease: Callable[[], None] = lambda: None,
        fetch_secrets: FetchSecrets = no_secrets,
        fetch_login: FetchLogin = no_login,
        checkouts: Checkouts | None = None,
        defaults: AgentDefaults | None = None,
        free_more: Callable[[int, bool], Awaitable[bool]] | None = None,
        mask_files: SecretFiles | None = None,
        image_files: ImageFiles | None = None,
        settings: AgentConfig | None = None,
        builders: WarmBuilders | None = None,
        trees: UnpackedTrees | None = None,
    ) -> None:
        self._free_more = free_more  # frees disk space after a failure; see the housekeeper's `free_more`
        self._settings = settings
        self._began_ns = time.time_ns()
        self._entry = entry
        self._assign = entry.assign
        self._runtime = runtime
        self._outbox = outbox
        self._stops = StopController(check_lease)
        self._publish = publish
        self._acceptance_committed = asyncio.Event()
        self._requeued_failures: set[FailureClass] = set()  # these return the task to the queue if no step has started
        self._masks = Masks(())  # all values to mask; replaced when the attempt starts and when a step adds one
        agent = AgentFacilities(
            agent_name=agent_name,
            grace_s=grace_s,
            settings=settings,
            defaults=defaults or AgentDefaults(),
            runtime=runtime,
            gpus=gpus,
            outbox=outbox,
            transfers=transfers,
            fetch_secrets=fetch_secrets,
            fetch_login=fetch_login,
            checkouts=checkouts,
            mask_files=mask_files,
            image_files=image_files,
            builders=builders,
            trees=trees,
        )
        self._assemble(agent)

    def _assemble(self, agent: AgentFacilities) -> None:
        """Create the parts of the attempt, and name those that the stages use most."""
        self._parts = AttemptParts(
            self._entry,
            agent,
            self._stops,
            report=self._report,
            on_masks_change=self._use_masks,
            fail=self._fail_at_once,
        )
        self._executor = self._parts.executor
        self._secrets = self._parts.secrets
        self._phases = self._parts.phases
        self._steps = self._parts.steps
        self.images = self._parts.images
        self._deadlines = AttemptDeadlines(self._entry, self._steps.holds)

    @property
    def attempt_id(self) -> str:
        return self._assign.attempt_id

    @property
    def run_id(self) -> str:
        return self._assign.run_id

    @property
    def fence(self) -> int:
        """Return the attempt's fencing token, a number by which the masters recognize outdated attempts."""
        return self._assign.fence

    @property
    def shells(self) -> AttemptShells:
        return self._steps.shells

    @property
    def holds(self) -> AttemptHolds:
        return self._steps.holds

    @property
    def is_held(self) -> bool:
        """Return whether a failed step is paused for debugging."""
        return bool(self.holds.open)

    @property
    def finished(self) -> Finished | None:
        """Return the attempt's `Finished` event, or None if it has not been recorded yet."""
        return next((event for event in self._entry.events if isinstance(event, Finished)), None)

    @property
    def shells_opened(self) -> list[ShellOpened]:
        """Return the recorded `ShellOpened` events of this attempt, one for each user who has opened a debug shell in
        it.
        """
        return [event for event in self._entry.events if isinstance(event, ShellOpened)]

    async def run(self) -> None:
        """Run the attempt. On return, its result is in the journal and its resources are removed from this machine."""
        self._executor.provisions = self._parts.defaults.provisions()
        if self.finished is None:
            try:
                # After a restart, the agent must still have the passwords that the steps got, so that it can mask them.
                self._parts.defaults.check_passwords()
                self._parts.added_masks.restore()
                await self._open_secrets()
            except ExecutionError as failure:
                await self.give_up(failure.reason)
                return
            self.shells.note_secrets()
            await self._begin_masking()
            if not any(isinstance(event, Accepted) for event in self._entry.events):
                await self._accept()
            await self._run_and_report()
        self._parts.added_masks.remove_files()
        await self._remove()

    async def _run_and_report(self) -> None:
        """Run the steps, collect and upload what they produced, and report the attempt's result."""
        async with self._parts.services.followed(), self._parts.engine.followed():
            # Setup is the default phase: it gets only the time that no step or other phase claims.
            with self._phases.timed(Phase.SETUP):
                result = await self._execute()
            have_steps_failed = result.state is State.FAILED
            result = await self._stop_services(result)
        # Each call that returns `result` may turn it into a failure.
        with self._phases.timed(Phase.UPLOADS):
            result = await self._parts.share.checked(result)  # fails if the steps created test files that no job runs
            result, outputs = await self._parts.outputs.with_values(result)
            reports = await self._parts.reports.summary(result)
            result = self._parts.reports.checked(result)
            result = await self._parts.files.store(result)
        if self._must_remove_before_report(result, have_steps_failed=have_steps_failed):
            with self._phases.timed(Phase.CLEANUP):
                await self._remove()
        # A success that the test reports contradict is not reused. `observed` has the inputs that `reuse` compares.
        is_reusable = result.state is State.SUCCEEDED and not self._parts.reports.contradictions
        finished = Finished(
            at=now_ms(),
            attempt_id=self.attempt_id,
            fence=self.fence,
            result=result,
            outputs=outputs,
            reports=reports,
            share=self._parts.reports.of_share,
            summary=await attempt_summary(self._entry, self._masks),
            notes=self._parts.warnings.of_run(),
            observed=await self._parts.inputs.end() if is_reusable else None,
            missing_volume=self._missing_volume,
            provider_wait_ms=self._provider_wait_ms,
            problem=self._secrets.problem,
            is_returned=self._returns_to_queue(result),
            has_unknown_steps=self._steps.may_have_begun_unreported and self._may_hide_effects(result),
        )
        await self._report(finished)
        # Mask the reason here. It may be truncated in the middle of a secret, which the log filter cannot know.
        reason = results.masked(result, self._masks).reason
        log.info("attempt=%s task=%s %s %s", self.attempt_id, self._assign.task.name, result.state, reason)

    # --- requests from the agent ---

    def confirm(self) -> None:
        """Let the attempt begin, because the masters have committed its `Accepted` event."""
        self._acceptance_committed.set()

    def cancel(self, reason: str, *, cleanup_s: float = limits.CLEANUP_S) -> None:
        """Cancel the attempt: stop its steps, first with SIGTERM and then with SIGKILL.

        Cleanup steps (`when: always`) may run for `cleanup_s` more seconds. A later call can shorten that time but not
        extend it. The `Finished` event is reported once all processes are gone.
        """
        stop = Stop(state=State.CANCELLED, reason=reason, spares=frozenset({When.ALWAYS}))
        self._stops.request(stop, cleanup_s=cleanup_s)

    def evict(self, reason: str) -> None:
        """Stop the attempt without running its cleanup steps, and give it the result `lost`, so that the task is
        retried on another agent.
        """
        if self._is_waiting_for_capacity:  # nothing has started, so the task only returns to the queue
            self._requeued_failures.add(FailureClass.LOST)
        self._stops.request(Stop(state=State.LOST, failure=FailureClass.LOST, reason=reason, is_ordered=True))

    def recall(self) -> None:
        """Hand the attempt back to the masters for rescheduling, if it has not started yet.

        This only affects an attempt that is still waiting for the runtime to have free capacity.
        """
        if self._is_waiting_for_capacity:
            self.evict(f"rescheduled before it started: {self._wait_reason()}"[: limits.REASON_CHARS_MAX])

    def fence_off(self, reason: str, *, grace_s: float) -> Awaitable[None]:
        """Stop the attempt and mark it as lost, so that the task does not run on two agents at once.

        Call this when the agent has been out of contact for so long that the masters may reassign the task. The caller
        must await the return value. That awaitable gives the steps `grace_s` seconds to exit and then kills them. The
        result and the logs are retained until a master is reachable again.
        """
        self.is_fenced = True
        self._parts.files.give_up()
        self._steps.shorten_grace(grace_s)
        self.evict(reason)
        return self._kill_after(grace_s)

    def abandon(self, reason: str) -> None:
        """Stop and remove the attempt without reporting anything, because the masters have discarded it."""
        self.is_abandoned = True
        self._parts.files.give_up()
        self._steps.shorten_grace()
        self._stops.request(Stop(state=State.LOST, failure=FailureClass.LOST, reason=reason))
        self._outbox.drop((*self._steps.stream_keys(), *self._parts.services.stream_keys()))

    async def give_up(self, reason: str) -> None:
        """Abort the attempt after an internal or journal error: report it as lost and remove its resources."""
        with suppress(ExecutionError):  # best effort: the result `lost` does not promise that the processes are gone
            await self._kill()
        result = results.failed(FailureClass.LOST, reason)
        end = Finished(at=now_ms(), attempt_id=self.attempt_id, fence=self.fence, result=result)
        lost = masked(replace(end, has_unknown_steps=self._may_hide_effects(result)), self._masks)
        is_unreported = self.finished is None and not self.is_abandoned
        try:
            if is_unreported:
                self._entry.add_event(lost)
            await self._entry.flush()
        except JournalError:
            # It is safe to drop the entry: if the next agent process does not know the attempt, the masters treat it as
            # lost too. A dropped entry is not written to disk, so the attempt cannot block on the disk again.
            self._entry.drop()
            if is_unreported:
                self._entry.add_event(lost)
        if is_unreported:
            self._publish(lost)
        self._parts.added_masks.remove_files()
        await self._remove()

    async def note_shell(self, step: str, by: str) -> None:
        """Record that the user `by` opens a debug shell. Call this before the shell is opened."""
        if self.finished is None and all(event.by != by for event in self.shells_opened):
            if self._assign.layer_cache:
                self._entry.write(DEBUGGED, True)  # tells the layer cache that a user had a shell in this attempt
            await self._report(ShellOpened(at=now_ms(), attempt_id=self.attempt_id, fence=self.fence, step=step, by=by))

    def repeat_holds(self) -> None:
        """Resend this attempt's events about the start and end of debugging pauses to the masters.

        The masters may have lost those events if the cluster reverted to an older state.
        """
        if self._assign.task.hold_s and not self.is_abandoned:
            for event in self._entry.events:
                if isinstance(event, StepHeld | HoldEnded):
                    self._publish(event)

    # --- stage 1: start ---

    async def _open_secrets(self) -> None:
        """Fetch the attempt's secrets from the masters, and fail the attempt if they cannot be fetched.

        If an earlier agent process had already started steps, a failed fetch raises ExecutionError instead. The logs of
        those steps cannot be masked without the secrets. `outlasts_outage` therefore makes the fetch keep retrying
        during an outage of the Git provider.
        """
        if not self._secrets.is_needed:
            return
        if self._has_begun_steps():  # by an earlier agent process
            await self._secrets.open(outlasts_outage=True)
            self._secrets.check_tokens(self._entry, has_begun=True)
            return
        with self._stopping_on_failure():
            async with self._stops.scope():
                # An earlier agent process may have started a step without recording it.
                await self._secrets.open(outlasts_outage=self._entry.is_inherited)
            self._secrets.check_tokens(self._entry, has_begun=False)

    async def _begin_masking(self) -> None:
        """Mask the values that are known at the start (`base`), and those that steps add with `::add-mask::`."""
        if secrets := (*self._assign.masks, *self._secrets.values):
            # Computing the encoded forms of fifty 30-line keys takes seconds, so it runs in a thread.
            self._parts.added_masks.base = await asyncio.to_thread(Masks, secrets)
            masked_log.use(self._parts.added_masks.base)
        await self._parts.added_masks.refresh()

    def _use_masks(self, masks: Masks) -> None:
        self._masks = masks
        self._parts.use_masks(masks)

    async def _accept(self) -> None:
        self._parts.defaults.record()
        notes = (*self._runtime.notes(self._assign), *env_vars.notes_of(self._assign.task), *self._parts.defaults.notes)
        await self._report(
            Accepted(at=now_ms(), attempt_id=self.attempt_id, fence=self.fence, runtime=self._runtime.name, notes=notes)
        )

    # --- stage 2: execute ---

    async def _execute(self) -> Result:
        """Wait for capacity, then prepare the task and run its steps within the task's timeout."""
        self._steps.resume_stop()  # restores a stop that an earlier agent process saved in the journal
        self._allow_requeue_if_refused()
        if self._assign.shows_pulls:
            await self._begin_reporting_pulls()
        self._check_engine_strings()
        await self._fetch_built_images()
        await self._wait_for_capacity()
        self._timeout_timer = self._time_out_in(self._deadlines.time_left_s())
        try:
            async with running(self._resolve_tags()):
                if self._assign.task.services:  # they start during the preparation
                    await self._wait_for_confirmation()
                await self._prepare()
                await self._wait_for_confirmation()
                async with self._parts.files.checkpoints():
                    is_ok = await AttemptWalk(self._steps, self._stops, self.holds).through(self._assign.task.body)
        finally:
            self._timeout_timer.cancel()
        return self._result_of_steps(is_ok=is_ok)

    async def _wait_for_confirmation(self) -> None:
        """Wait until the masters know that this agent has the attempt.

        Until then they may give the task to another agent without waiting for the lease, so no step may begin, not
        even a cleanup step.
        """
        if self._acceptance_committed.is_set() or self._has_begun_steps():
            return
        with self._stopping_on_failure():
            async with self._stops.scope(cases=_CLEANUP_CONDITIONS):
                await self._acceptance_committed.wait()

    def _allow_requeue_if_refused(self) -> None:
        """Let the task return to the queue if this agent goes on to reject it, so that another agent can try it."""
        if self._stops.stop is not None:
            return  # the attempt is already ending, for example because the masters denied a secret
        if self._entry.is_inherited:
            return  # an earlier agent process may have started a step without recording it
        self._requeued_failures.add(FailureClass.REFUSED)

    async def _begin_reporting_pulls(self) -> None:
        self._executor.pulls.tell = partial(self._report_waiting, is_pull=True)
        # Clear the pull status, which an earlier agent process may have left by exiting during a pull.
        if self._has_begun_steps():
            await self._executor.pulls.tell(_NOT_WAITING)

    def _check_engine_strings(self) -> None:
        """Fail the attempt, before it creates anything, if a value in the task (such as a volume name) has characters
        that the container engine could misinterpret.
        """
        assign = self._assign
        has_images = self._runtime.name in WITH_IMAGES
        problem = next(problems_of(assign.task, (*assign.volumes, *assign.networks), has_images=has_images), None)
        if problem is not None and not self._has_begun_steps():
            self._requeued_failures.discard(FailureClass.REFUSED)  # every agent would reject it
            self._fail_at_once(refused(problem))

    async def _fetch_built_images(self) -> None:
        """Provide the images that other tasks have built. `image_owner` is set only if the task may use such images."""
        builds = self._parts.engine.builds
        if builds is None or not self._assign.image_owner or self._has_begun_steps():
            return
        with self._stopping_on_failure():
            async with self._stops.scope():
                await builds.provide_images()

    async def _wait_for_capacity(self) -> None:
        """Wait until the runtime has the capacity to start the attempt.

        The attempt fails if the wait exceeds the task's `queue_timeout`. The wait does not count against the task's
        `timeout`.
        """
        if self._has_begun_steps() or self._assign.task.only_publishes:
            return
        queue_timeout_s = self._assign.task.queue_timeout_s
        deadline = self._deadlines.end_of_capacity_wait()
        try:
            async with self._stops.scope(deadline):
                had_to_wait = await self._executor.wait_for_place(self._report_waiting)
                if had_to_wait:
                    self._deadlines.restart_timeout()
        except StoppedError as stopped:
            has_deadline_passed = stopped.stop is None
            if has_deadline_passed:
                limit = results.seconds(queue_timeout_s or 0)
                reason = f"it waited for capacity for longer than its queue_timeout of {limit}"
                if awaited := self._wait_reason():
                    reason += f": {awaited}"
                self._fail_at_once(ExecutionError(FailureClass.TIMEOUT, reason))
        except ExecutionError as failure:
            self._fail_at_once(failure)
        await self._report_waiting(_NOT_WAITING)

    async def _report_waiting(self, reason: str, *, is_pull: bool = False) -> None:
        """Report why the attempt waits for capacity or for an image pull. `_NOT_WAITING` ends the wait."""
        reason = reason[: limits.REASON_CHARS_MAX]
        self._is_waiting_for_capacity = bool(reason) and not is_pull
        self._phases.switch(Phase.CAPACITY if self._is_waiting_for_capacity else None)
        if reason != self._wait_reason() and self.finished is None:
            waits = AttemptWaits(at=now_ms(), attempt_id=self.attempt_id, fence=self.fence, reason=reason)
            await self._report(replace(waits, is_pull=is_pull))

    def _wait_reason(self) -> str:
        """Return the last reported reason for waiting, or `_NOT_WAITING`."""
        newest_first = (event.reason for event in reversed(self._entry.events) if isinstance(event, AttemptWaits))
        return next(newest_first, _NOT_WAITING)

    async def _resolve_tags(self) -> None:
        # The image names of a rejected task must not reach an engine.
        if self._stops.stop is None and not self._assign.task.only_publishes:
            await self._executor.resolve_tags()

    async def _prepare(self) -> None:
        """Set up everything that the steps need: containers, mounts, files, services and the private engine."""
        if self._assign.task.only_publishes:  # `publish` steps need neither a container nor a workspace
            return
        # If an earlier agent process has stopped the attempt, its cleanup steps still need the containers. With
        # `cases`, the scope gets the same extra time after a stop as a step with those `when` conditions.
        cases = _CLEANUP_CONDITIONS if self._has_begun_steps() else NO_CASES
        with self._stopping_on_failure():
            async with self._stops.scope(cases=cases):
                # With Docker, `prepare` launches the task's services, so its time counts towards their phase.
                with self._phases.timed(Phase.SERVICES, applies=self._assign.task.services):
                    await self._executor.prepare()
                with self._phases.timed(Phase.DOWNLOADS, applies=self._assign.files):
                    await self._parts.mounted_trees.prepare()
                await self._parts.mounted_tools.prepare()
                is_new = not self._has_begun_steps()
                if self._assign.task.needs_engine and not self._steps.has_ended(self._assign.task.body):
                    with self._phases.timed(Phase.ENGINE):
                        await self._parts.engine.prepare()
                    await all_of((self._provide_files_and_services(is_new=is_new), self._start_engine(is_new=is_new)))
                else:
                    await self._provide_files_and_services(is_new=is_new)

    async def _provide_files_and_services(self, *, is_new: bool) -> None:
        """Put the task's files into the workspace, and start its services.

        `is_new` is false if an earlier agent process has already started steps. The files are then in place.
        """
        if is_new:
            await self._parts.inputs.begin()
            with self._phases.timed(Phase.CHECKOUT, applies=self._assign.task.checkout):
                await self._parts.checkout.put()
            with self._phases.timed(Phase.DOWNLOADS, applies=self._assign.files):
                await self._parts.files.put_at_start(
                    is_on_host=self._runtime.name == "host", mounted=self._parts.mounted_trees
                )
            await record_cache_inputs(self._entry, self._executor)
            await self._parts.share.put()  # with `split`: this job's part of the test files
        with self._phases.timed(Phase.SERVICES, applies=self._assign.task.services):
            await self._parts.services.start(is_new=is_new)

    async def _start_engine(self, *, is_new: bool) -> None:
        with self._phases.timed(Phase.ENGINE):
            await self._parts.engine.start(is_new=is_new)

    def _time_out_in(self, delay_s: float) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay_s, self._time_out)

    def _time_out(self) -> None:
        """Stop the attempt at the task's timeout. Cleanup and `when: failure` steps get additional time."""
        # Time spent paused for debugging does not count, so a current or past pause postpones the timeout.
        if self.is_held:
            self._timeout_timer = self._time_out_in(max(self._deadlines.time_left_s(), _HELD_CHECK_S))
            return
        was_held = self.holds.held_s() > 0
        if was_held and self._deadlines.time_left_s() > 0:
            self._timeout_timer = self._time_out_in(self._deadlines.time_left_s())
            return
        reason = f"the task exceeded its timeout of {results.seconds(self._assign.task.timeout_s)}"
        if pulling := self._executor.pulls.sentence:
            reason = self._masks.in_text(f"{reason} while {pulling}")[: limits.REASON_CHARS_MAX]
        stop = Stop(state=State.FAILED, failure=FailureClass.TIMEOUT, reason=reason, spares=_CLEANUP_CONDITIONS)
        self._stops.request(stop, cleanup_s=self._assign.task.cleanup_s)

    def _result_of_steps(self, *, is_ok: bool) -> Result:
        """Choose between the result of the steps and that of a stop. `is_ok` means that the steps succeeded."""
        stop = self._stops.stop
        if stop is not None and self._stop_decides_result(stop, is_ok=is_ok):
            if stop.failure is FailureClass.TIMEOUT:
                return self._steps.after_first_failure(stop.result())  # also names a step that failed earlier
            return stop.result()
        if is_ok:
            return Result(state=State.SUCCEEDED, exit_code=0)
        return self._steps.first_failure()

    def _stop_decides_result(self, stop: Stop, *, is_ok: bool) -> bool:
        has_affected_steps = not self._steps.was_untouched
        if has_affected_steps:
            return True
        # The stop arrived too late to affect any step, so steps that succeeded keep their result.
        if is_ok:
            return False
        # A failure of the steps wins over a late eviction or timeout, but loses to other stops, such as a cancellation.
        is_eviction_or_timeout = self._is_stop_ordered or stop.failure is FailureClass.TIMEOUT
        return not is_eviction_or_timeout

    # --- stage 3: finish ---

    async def _stop_services(self, result: Result) -> Result:
        """Stop the services and the private engine after the steps, and return `result` with their failures."""
        is_lost = result.state is State.LOST
        with self._phases.timed(Phase.CLEANUP):
            result = await self._lost_if_disk_full(result)
            engine_failures = await self._parts.engine.stop(is_lost=is_lost)
            service_failures = await self._parts.services.stop(is_lost=is_lost)
        return results.with_complaints(result, [*engine_failures, *service_failures])

    async def _lost_if_disk_full(self, result: Result) -> Result:
        """Change a failed `result` to `lost` if a full disk on the agent caused it, so that the task retries.

        There are two such cases: an image pull ran out of space, or the agent's unused caches filled the disk and have
        now been evicted. Return `result` unchanged in other cases, or if the task is not safe to retry.
        """
        can_be_caused_by_disk = result.failure in {FailureClass.FAILURE, FailureClass.PULL, FailureClass.LOST}
        if self._free_more is None or not can_be_caused_by_disk:
            return result
        without_step_name = self._steps.unlabelled(result)
        if not hints.is_disk_full(without_step_name):
            return result
        is_reported_by_step = result.failure is FailureClass.FAILURE and bool(result.exit_code)
        has_evicted = await self._free_more(self._began_ns, is_reported_by_step)
        if not self._may_run_again():
            return result
        if has_evicted:
            return results.failed(FailureClass.LOST, f"{result.reason}; the agent has evicted caches to free space")
        if result.failure is FailureClass.PULL:
            return results.failed(FailureClass.LOST, result.reason)
        return result

    def _may_run_again(self) -> bool:
        """Return whether a failed attempt may be reported as lost instead, which makes the task retry.

        The task must allow retries of lost attempts. Return False for a task with effects once a step has started,
        because an error message in its log does not justify a retry. Plans of 0.7.0 never have `limits_repeats`.
        """
        task = self._assign.task
        is_guarded = task.deploys is not None or any(APPROVED_BY in step.env for step in task.steps())
        has_effects = is_guarded or task.limits_repeats
        if not task.retry.limits.get(FailureClass.LOST):
            return False
        may_have_had_effects = has_effects and self._steps.has_begun(task.body)
        return not may_have_had_effects

    def _must_remove_before_report(self, result: Result, *, have_steps_failed: bool) -> bool:
        """Return whether to remove the resources before reporting `result`, which may start a retry immediately."""
        if result.state is State.SUCCEEDED:
            return False  # only idle containers are left
        if result.state is State.LOST:
            # The engine may be unavailable, so the report normally does not wait for the removal. It does wait if the
            # attempt was evicted, or if it had failed and was changed to `lost` afterwards, as for a full disk.
            return self._is_stop_ordered or have_steps_failed
        return True

    def _may_hide_effects(self, result: Result) -> bool:
        return result.state is State.LOST and self._assign.task.limits_repeats

    def _returns_to_queue(self, result: Result) -> bool:
        return result.failure in self._requeued_failures and not self._has_begun_steps()

    async def _remove(self) -> None:
        """Remove all resources of the attempt, retrying while the engine is unavailable."""
        await self.shells.end()
        await self._retry_removal(self._executor.close, _REMOVAL_RETRY_S)
        await self._parts.engine.release(self.finished)
        await self._parts.mounted_tools.close()
        await self._parts.mounted_trees.close()

    async def _kill_after(self, grace_s: float) -> None:
        masked_log.use(self._masks)  # this runs in a separate asyncio task
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._steps.wait_idle()
        # Kill immediately, even if another stop is in progress: a step may be in its grace period, or a helper may
        # hang. The logs of dead containers are still readable, so removal waits until they have been read.
        await self._retry_removal(self._kill, _KILL_RETRY_S)
        await self._steps.wait_idle()
        with suppress(JournalError):  # `run` encounters the same error
            await self._remove()

    async def _kill(self) -> None:
        await self._executor.kill()
        await self._parts.engine.kill_builder()

    async def _retry_removal(self, job: Callable[[], Awaitable[None]], wait_s: float) -> None:
        last_reason = ""
        while True:
            try:
                await job()
                return
            except ExecutionError as failure:
                if failure.reason != last_reason:
                    log.warning(
                        "attempt=%s could not be removed; retrying in %g s: %s",
                        self.attempt_id,
                        wait_s,
                        failure.reason,
                    )
                last_reason = failure.reason
                await asyncio.sleep(wait_s)

    # --- used in all stages ---

    async def _report(self, event: AttemptEvent) -> None:
        """Report an event to the masters, after masking secrets in it and recording it in the write-ahead log.

        To prevent leaks of secrets, all text that the attempt reports, other than logs, must go through this method.
        """
        if self.is_abandoned:
            return
        if isinstance(event, StepStarted | Finished):
            event = replace(event, phases=self._phases.take(self._deadlines.accepted_at()))
        if isinstance(event, Finished) and self._parts.added_masks.has_overflowed:  # the steps' text cannot be masked
            event = replace(event, summary=None, outputs="", reports="", share=None)
        event = masked(event, self._masks)
        self._entry.add_event(event)
        self._publish(event)

    def _fail_at_once(self, failure: ExecutionError) -> None:
        """Stop the attempt with `failure`, without running cleanup steps. An earlier stop keeps its result."""
        if isinstance(failure, MissingVolumeError):
            self._missing_volume = failure.volume
        if isinstance(failure, ProviderOutageError) and self._stops.stop is None and self._settings:
            self._provider_wait_ms = round(1000 * self._settings.provider_wait)
        # Masked because it is written to the journal.
        result = results.failed(failure.failure, self._masks.in_text(failure.reason))
        self._stops.request(Stop(state=result.state, failure=result.failure, reason=result.reason))
        # Record the stop here: the attempt has failed even if no step is affected.
        self._steps.note_stop()

    @contextmanager
    def _stopping_on_failure(self) -> Iterator[None]:
        """Continue after the block if it is stopped or fails. A failure becomes the attempt's stop."""
        try:
            yield
        except StoppedError:
            pass
        except ExecutionError as failure:
            self._fail_at_once(failure)

    @property
    def _is_stop_ordered(self) -> bool:
        return self._stops.stop is not None and self._stops.stop.is_ordered

    def _has_begun_steps(self) -> bool:
        """Return whether any step has started, in this agent process or an earlier one."""
        return self._steps.has_begun(self._assign.task.body)
