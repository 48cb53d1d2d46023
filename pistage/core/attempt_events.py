"""The events that agents report about task attempts, such as the start and result of each step.

The Raft command `RecordEvents` writes these events to the Raft log, so the meaning of a released event must never
change. They are defined outside `pistage.core.commands` so that an agent can start without importing every command.

In every event, `fence` is the attempt's fencing token: the Raft log index of its assignment.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.core.field_versions import Since
from pistage.core.limits import HOLDS_MAX, PHASES_PER_EVENT_MAX, PROVIDER_WAIT_MAX_S
from pistage.core.model import Count, HoldOutcome, Instant, Result, State, StreamEnd
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.plans.splits import ShareReport
from pistage.core.reasons import PROBLEM_CHARS_MAX
from pistage.core.usage import StepUsage
from pistage.core.values.json_depth import bounded_loads
from pistage.value import Frozen, Tagged

# Agents' reports are validated before they are proposed, because a command in the Raft log that cannot be applied would
# stop the master at every start. The events check the following types when they are created or decoded.
Ended = Result  # a result with a terminal state
AttemptEnded = Result  # a result with a terminal state other than skipped
OutputsText = str  # a JSON object, or ""
#: The phases of an attempt that the agent has timed since its last report. Each is (name of a `Phase`, start, duration)
#: in milliseconds. For example, ("checkout", 200, 1500) began 200 ms after `Accepted.at` and took 1.5 s.
ReportedPhases = Annotated[
    tuple[tuple[Annotated[str, Meta(pattern=r"^[a-z_]{1,20}$")], Count, Count], ...],
    Meta(max_length=PHASES_PER_EVENT_MAX),
]


def _check_ended(result: Result) -> None:
    if not result.state.is_terminal:
        raise ValueError(f"{result.state} is not a terminal state")
    if result.state is State.SUCCEEDED and result.failure is not None:
        raise ValueError("a successful result cannot have a failure class")


class Accepted(Tagged, tag="accepted"):
    """Event: the agent has written the assignment to its journal and will run the attempt."""

    at: Instant
    attempt_id: str
    fence: int
    runtime: str = ""
    notes: tuple[str, ...] = ()  # notes for users, such as "images were not used"


class AttemptWaits(Tagged, tag="attempt_waits", since=4):
    """Event: the attempt is waiting for capacity in its runtime.

    `reason` explains why, and is "" when the wait is over.
    """

    at: Instant
    attempt_id: str
    fence: int
    reason: str
    # True if the attempt is waiting for an image pull, not for capacity. This can also happen after the first step.
    is_pull: Annotated[bool, Since(5)] = False


class ImageResolved(Tagged, tag="image_resolved", since=6):
    """Event: the attempt resolved the image `name` to `digest`.

    `digest` is "" if no registry is known to have the image. `is_shared` is set when all jobs of a matrix must use the
    same image. The attempt then waits for the master to respond with the digest that the first job resolved, and uses
    that one.
    """

    at: Instant
    attempt_id: str
    fence: int
    name: Annotated[str, Meta(max_length=1_000)]
    digest: Annotated[str, Meta(pattern=r"^(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})?$")]
    is_shared: bool = False


class StepStarted(Tagged, tag="step_started"):
    """Event: a step started. `container` is the ID of its container, or "" if it has none.

    `note` reports on image pulls and the step's cache. For the first step, it also reports on the checkout.
    """

    at: Instant
    attempt_id: str
    fence: int
    step: str
    container: str = ""
    note: str = ""
    phases: Annotated[ReportedPhases, Since(6)] = ()


#: The number of a debugging pause ("hold") within an attempt. Pauses are counted from 1, across all steps.
HoldNumber = Annotated[int, Meta(ge=1, le=HOLDS_MAX)]


class StepHeld(Tagged, tag="step_held", since=4):
    """Event: a step failed with `result` and is paused for debugging.

    The step does not finish yet, and its container is retained until the time `until` at the latest.
    """

    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    step: str
    step_name: str
    until: Instant
    result: Result


class HoldEnded(Tagged, tag="hold_ended", since=4):
    """Event: a paused step runs again or proceeds to finish.

    `by` is the user who ended the pause, or "" if no user did.
    """

    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    outcome: HoldOutcome
    by: str = ""


class ShellOpened(Tagged, tag="shell_opened", since=4):
    """An agent's report that the user `by` opened a debug shell in an attempt for the first time.

    The masters normally already know this from the command `MarkDebugged`, which precedes the shell. The agent reports
    the shell again in case the masters' state has since been restored to an earlier point.
    """

    at: Instant
    attempt_id: str
    fence: int
    step: str
    by: str


class StepFinished(Tagged, tag="step_finished"):
    """Event: a step finished or was skipped. `stdout` and `stderr` give the size and hash of its logs."""

    at: Instant
    attempt_id: str
    fence: int
    step: str
    result: Ended
    stdout: StreamEnd | None = None
    stderr: StreamEnd | None = None
    usage: StepUsage | None = None  # total for all the step's commands

    def __post_init__(self) -> None:
        _check_ended(self.result)


class WrittenSummary(Frozen):
    """The Markdown that an attempt's steps wrote to $PISTAGE_SUMMARY, with secrets masked."""

    markdown: str
    is_truncated: bool = False

    def within(self, bytes_max: int) -> WrittenSummary:
        """Return the summary, truncated between two characters if it is too long."""
        if len(encoded := self.markdown.encode()) <= bytes_max:
            return self
        return WrittenSummary(markdown=encoded[:bytes_max].decode(errors="ignore"), is_truncated=True)


class Finished(Tagged, tag="finished"):
    """Event: the attempt finished, and the agent has verified that its processes are gone."""

    at: Instant
    attempt_id: str
    fence: int
    result: AttemptEnded
    outputs: OutputsText = ""  # JSON: the outputs that the steps wrote, by name
    reports: OutputsText = ""  # JSON: the summary of the test reports
    notes: tuple[str, ...] = ()  # notes for users, such as "the cache was not stored: …"
    # The inputs that the attempt actually used. If None, a task with `reuse` stores no reusable result.
    observed: Annotated[ObservedInputs | None, Since(5)] = None
    # The agent gives the task back before any step has started, so it can move to another agent.
    is_returned: Annotated[bool, Since(5)] = False
    missing_volume: Annotated[str, Since(7)] = ""  # one of `Assign.used_volumes`, if it does not exist
    # Set if a temporary error of the Git provider failed the attempt: how long the task may wait for the provider.
    provider_wait_ms: Annotated[int, Meta(ge=0, le=1000 * PROVIDER_WAIT_MAX_S), Since(7)] = 0
    # Set if the masters refused to give the attempt its secrets, and said how to fix that. It holds the refusal and its
    # remedy, encoded by `reasons.problem_text`.
    problem: Annotated[str, Meta(max_length=PROBLEM_CHARS_MAX), Since(8)] = ""
    # The attempt is lost, and a step may have begun without being reported.
    has_unknown_steps: Annotated[bool, Since(9)] = False
    phases: Annotated[ReportedPhases, Since(6)] = ()
    share: Annotated[ShareReport | None, Since(6)] = None  # set for a job with `split` whose reports were read
    summary: Annotated[WrittenSummary | None, Since(6)] = None

    def __post_init__(self) -> None:
        _check_ended(self.result)
        if self.result.state is State.SKIPPED:
            raise ValueError("an assigned attempt cannot be skipped")
        if any(text and not isinstance(bounded_loads(text), dict) for text in (self.outputs, self.reports)):
            raise ValueError("outputs and reports must be JSON objects")


class ArtifactStored(Tagged, tag="artifact_stored", since=2):
    """Event: an attempt's artifact has been stored on the masters' disks.

    `bundle` identifies the stored files: it is the hex SHA-256 of their index. The artifact is retained for `keep_ms`,
    or by default as long as the logs of its run.
    """

    at: Instant
    attempt_id: str
    fence: int
    name: str
    bundle: str
    files: Count
    size: Count  # bytes
    keep_ms: Count | None = None


class CacheStored(Tagged, tag="cache_stored", since=2):
    """Event: a step's cache has been stored on the masters' disks for later runs.

    `files_hash` is the hash of the files that the cache's definition names.
    """

    at: Instant
    attempt_id: str
    fence: int
    key: str
    files_hash: str
    bundle: str
    files: Count
    size: Count


AttemptEvent = (
    Accepted
    | AttemptWaits
    | ImageResolved
    | StepStarted
    | StepHeld
    | HoldEnded
    | ShellOpened
    | StepFinished
    | Finished
    | ArtifactStored
    | CacheStored
)
