"""What agents report about their attempts.

The command `RecordEvents` takes these events into the Raft log, so the meaning of a released one never changes. They
stand outside `pistage.core.commands`, so that an agent starts without importing every command.
"""

from __future__ import annotations

import json
from typing import Annotated

from msgspec import Meta

from pistage.core.field_versions import Since
from pistage.core.limits import HOLDS_MAX
from pistage.core.model import Count, HoldOutcome, Instant, Result, State, StreamEnd
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.usage import StepUsage
from pistage.value import Tagged

# Reports of agents are validated before they are proposed: a command in the log that cannot be applied would stop the
# master at every start. The events check these types when they are made or read.
Ended = Result  # of a terminal state
AttemptEnded = Result  # the same, and not skipped
OutputsText = str  # a JSON object, or ""


def _check_ended(result: Result) -> None:
    if not result.state.is_terminal:
        raise ValueError(f"nothing ends {result.state}")
    if result.state is State.SUCCEEDED and result.failure is not None:
        raise ValueError("a success has no class of failure")


class Accepted(Tagged, tag="accepted"):
    """The agent has written the assignment to its journal, and will run it."""

    at: Instant
    attempt_id: str
    fence: int
    runtime: str = ""
    notes: tuple[str, ...] = ()  # notes for people, such as "images were not used"


class AttemptWaits(Tagged, tag="attempt_waits", since=4):
    """The attempt waits for a place that its runtime does not have yet. `reason` says why; "" once it has one."""

    at: Instant
    attempt_id: str
    fence: int
    reason: str
    is_pull: Annotated[bool, Since(5)] = False  # it waits for an image instead, also after its first step


class ImageResolved(Tagged, tag="image_resolved", since=6):
    """The attempt has chosen an image for `name`. `digest` is "" if no registry is known to have it.

    With `is_shared`, it waits for the answer, and uses the digest of the first job of its matrix.
    """

    at: Instant
    attempt_id: str
    fence: int
    name: Annotated[str, Meta(max_length=1_000)]
    digest: Annotated[str, Meta(pattern=r"^(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})?$")]
    is_shared: bool = False


class StepStarted(Tagged, tag="step_started"):
    """A step started. `container` is the id of its container, "" if there is none.

    `note` tells of pulls and of its cache, and that of the first step of the checkout.
    """

    at: Instant
    attempt_id: str
    fence: int
    step: str
    container: str = ""
    note: str = ""


#: The holds of an attempt are counted from 1, over all its steps.
HoldNumber = Annotated[int, Meta(ge=1, le=HOLDS_MAX)]


class StepHeld(Tagged, tag="step_held", since=4):
    """A step has failed with `result`. It does not end, and its container stays, at most `until` then."""

    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    step: str
    step_name: str
    until: Instant
    result: Result


class HoldEnded(Tagged, tag="hold_ended", since=4):
    """The step of a hold runs again, or goes on to its end. `by` is the person who said so, "" if nobody did."""

    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    outcome: HoldOutcome
    by: str = ""


class ShellOpened(Tagged, tag="shell_opened", since=4):
    """`by` gets a first shell in the attempt. That is news only to masters that went back to before `MarkDebugged`."""

    at: Instant
    attempt_id: str
    fence: int
    step: str
    by: str


class StepFinished(Tagged, tag="step_finished"):
    """A step ended or was skipped. `stdout` and `stderr` have the size and hash of its output."""

    at: Instant
    attempt_id: str
    fence: int
    step: str
    result: Ended
    stdout: StreamEnd | None = None
    stderr: StreamEnd | None = None
    usage: StepUsage | None = None  # of all its commands

    def __post_init__(self) -> None:
        _check_ended(self.result)


class Finished(Tagged, tag="finished"):
    """The attempt ended, and the agent has verified that its processes are gone."""

    at: Instant
    attempt_id: str
    fence: int
    result: AttemptEnded
    outputs: OutputsText = ""  # JSON: what its steps left, by name
    reports: OutputsText = ""  # JSON: what the reports of its tests say
    notes: tuple[str, ...] = ()  # for people, such as "the cache was not stored: …"
    observed: Annotated[ObservedInputs | None, Since(5)] = None  # without it, a task with `reuse` leaves no result
    is_returned: Annotated[bool, Since(5)] = False  # no step has begun, so another agent may have the task

    def __post_init__(self) -> None:
        _check_ended(self.result)
        if self.result.state is State.SKIPPED:
            raise ValueError("an attempt that was assigned is not skipped")
        if any(text and not isinstance(json.loads(text), dict) for text in (self.outputs, self.reports)):
            raise ValueError("outputs are an object")


class ArtifactStored(Tagged, tag="artifact_stored", since=2):
    """An artifact is on the masters' disks. `bundle` is the SHA-256 of the index of its files, in hex.

    It is kept for `keep_ms`, or as long as the output of its run.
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
    """The cache of a step is on the masters' disks, for later runs; `files_hash` is that of the files that it names."""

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
