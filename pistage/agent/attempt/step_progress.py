"""The progress of an attempt's steps, which a restarted agent restores from the journal."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.agent.attempt import hints, results
from pistage.agent.attempt.builds import PreparedBuild
from pistage.agent.attempt.cancellation import NO_CASES, Cases, Stop, StopController, StoppedError
from pistage.agent.attempt.problems import StepAnnotations
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.journal.entries import JournalEntry
from pistage.core import codec
from pistage.core.attempt_events import StepFinished, StepStarted
from pistage.core.model import Result
from pistage.core.plans.plan import FailureClass, Step, Task
from pistage.core.usage import StepUsage
from pistage.value import Mutable, field, replace
from pistage.wire import now_ms

# Journal key, written once a request to stop the attempt has affected a step's result. Its value is the request and the
# deadline for cleanup steps, in Unix seconds.
_STOP = "stop"


class StepProgress:
    """Records which steps have started and failed, and whether a request to stop has affected any of them."""

    def __init__(self, entry: JournalEntry, stops: StopController) -> None:
        self._entry = entry
        self._stops = stops
        self.started = {event.step: event for event in entry.events if isinstance(event, StepStarted)}
        #: The ids of the steps that an earlier agent process has started.
        self.resumed = frozenset(self.started)
        #: The steps that an earlier agent process has finished, by id.
        self.finished = {event.step: event for event in entry.events if isinstance(event, StepFinished)}
        self.has_unconfirmed_start = False  # a runtime may have started a step, but has not confirmed it
        self.failures: list[tuple[Step, Result]] = []
        self.was_untouched = entry.read(_STOP) is None  # no request to stop has affected a step's result

    def note_stop(self) -> Stop:
        """Save and return the request that is ending the attempt early, such as a cancellation.

        Call this when the request has affected a step's result. The first call writes the request to the journal, so
        that a restarted agent can restore it.
        """
        stop = self._stops.stop
        assert stop is not None, "a stop must have been requested"
        if self.was_untouched:
            self.was_untouched = False
            encoded_stop = codec.to_jsonable(Stop, stop)
            cleanup_until_s = now_ms() / 1000 + self._stops.cleanup_left_s
            self._entry.write(_STOP, [encoded_stop, cleanup_until_s])
        return stop

    def resume_stop(self) -> None:
        """After an agent restart, restore a cancellation or other request to end the attempt early.

        The previous agent process saved the request in the journal. Do nothing if no request was saved. The
        masters also resend their own requests, with the remaining time for cleanup steps.
        """
        if (note := self._entry.read(_STOP)) is not None:
            encoded_stop, cleanup_until_s = note
            self._stops.request(codec.from_plain(Stop, encoded_stop), cleanup_s=cleanup_until_s - now_ms() / 1000)

    def interrupted(self, step: Step, interruption: StoppedError, cases: Cases = NO_CASES) -> Result:
        """Return the result of a step that a request to stop or its timeout has interrupted.

        `cases` holds the `when` conditions of the step and of its enclosing blocks, such as `always`.
        """
        if interruption.stop is not None:
            return self.note_stop().result(cases)
        assert step.timeout_s is not None, "only a step with a timeout has a deadline"
        return results.failed(FailureClass.TIMEOUT, f"exceeded its timeout of {results.seconds(step.timeout_s)}")


class ActiveStep(Mutable):
    """A step that is running, with what its commands have produced so far."""

    step: Step
    output: StepOutput
    annotations: StepAnnotations
    build: PreparedBuild | None = None
    published: Mapping[str, bytes] = field(default_factory=dict)  # the outputs of `publish`
    usage: StepUsage | None = None
    may_have_summary: bool = True  # false if the last command is known to have left none

    def with_hint(self, result: Result, task: Task, *, has_containers: bool = False) -> Result:
        """Add to a failure the probable cause that the end of the step's log suggests."""
        if result.failure is not FailureClass.FAILURE or not result.exit_code:
            return result
        pipe_hint = hints.of_broken_pipe(self.step, result.exit_code)
        hint = pipe_hint or self._probable_cause(task, has_containers=has_containers)
        if not hint or hint in result.reason:
            return result
        return replace(result, reason=f"{result.reason}; {hint}")

    def _probable_cause(self, task: Task, *, has_containers: bool) -> str:
        """Return a hint about why the step failed, or "" if its log suggests nothing."""
        log_tail = self.output.last_words()
        if disk_hint := hints.of_full_disk(log_tail):
            return disk_hint
        if self.build is not None:
            return self.build.hint(log_tail)
        if file_hint := hints.of_missing_file(task, self.step, log_tail):
            return file_hint
        command_hint = hints.of_missing_command(self.step, log_tail) if has_containers else ""
        reuse_hint = hints.of_reuse(task, self.step, log_tail)
        return "; ".join(filter(None, (command_hint, reuse_hint)))
