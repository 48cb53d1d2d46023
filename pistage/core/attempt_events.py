"""What agents report about their attempts.

The command `RecordEvents` takes these events into the Raft log, so the meaning of a released one never changes. They
stand outside `pistage.core.commands`, so that an agent starts without importing every command.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator, Discriminator, Field

from pistage.core.limits import HOLDS_MAX
from pistage.core.model import Count, HoldOutcome, Instant, Result, State, StreamEnd
from pistage.core.usage import StepUsage


def _ended(result: Result) -> Result:
    if not result.state.is_terminal:
        raise ValueError(f"nothing ends {result.state}")
    if result.state is State.SUCCEEDED and result.failure is not None:
        raise ValueError("a success has no class of failure")
    return result


def _attempt_ended(result: Result) -> Result:
    if result.state is State.SKIPPED:
        raise ValueError("an attempt that was assigned is not skipped")
    return result


# Reports of agents are validated before they are proposed: a command in the log that cannot be applied would stop the
# master at every start.
Ended = Annotated[Result, AfterValidator(_ended)]


AttemptEnded = Annotated[Ended, AfterValidator(_attempt_ended)]


def _outputs_text(text: str) -> str:
    if text and not isinstance(json.loads(text), dict):
        raise ValueError("outputs are an object")
    return text


OutputsText = Annotated[str, AfterValidator(_outputs_text)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Accepted:
    """The agent has written the assignment to its journal, and will run it."""

    kind: Literal["accepted"] = "accepted"
    at: Instant
    attempt_id: str
    fence: int
    runtime: str = ""
    notes: tuple[str, ...] = ()  # notes for people, such as "images were not used"


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptWaits:
    """The attempt waits for a place that its runtime does not have yet. `reason` says why; "" once it has one."""

    kind: Literal["attempt_waits"] = "attempt_waits"
    at: Instant
    attempt_id: str
    fence: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStarted:
    """A step started. `container` is the id of its container, "" if there is none.

    `note` tells of its cache, and that of the first step of the checkout.
    """

    kind: Literal["step_started"] = "step_started"
    at: Instant
    attempt_id: str
    fence: int
    step: str
    container: str = ""
    note: str = ""


#: The holds of an attempt are counted from 1, over all its steps.
HoldNumber = Annotated[int, Field(ge=1, le=HOLDS_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class StepHeld:
    """A step has failed with `result`. It does not end, and its container stays, at most `until` then."""

    kind: Literal["step_held"] = "step_held"
    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    step: str
    step_name: str
    until: Instant
    result: Result


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldEnded:
    """The step of a hold runs again, or goes on to its end. `by` is the person who said so, "" if nobody did."""

    kind: Literal["hold_ended"] = "hold_ended"
    at: Instant
    attempt_id: str
    fence: int
    number: HoldNumber
    outcome: HoldOutcome
    by: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShellOpened:
    """`by` gets a first shell in the attempt. That is news only to masters that went back to before `MarkDebugged`."""

    kind: Literal["shell_opened"] = "shell_opened"
    at: Instant
    attempt_id: str
    fence: int
    step: str
    by: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFinished:
    """A step ended or was skipped. `stdout` and `stderr` have the size and hash of its output."""

    kind: Literal["step_finished"] = "step_finished"
    at: Instant
    attempt_id: str
    fence: int
    step: str
    result: Ended
    stdout: StreamEnd | None = None
    stderr: StreamEnd | None = None
    usage: StepUsage | None = None  # of all its commands


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """The attempt ended, and the agent has verified that its processes are gone."""

    kind: Literal["finished"] = "finished"
    at: Instant
    attempt_id: str
    fence: int
    result: AttemptEnded
    outputs: OutputsText = ""  # JSON: what its steps left, by name
    reports: OutputsText = ""  # JSON: what the reports of its tests say
    notes: tuple[str, ...] = ()  # for people, such as "the cache was not stored: …"


@dataclass(frozen=True, slots=True, kw_only=True)
class ArtifactStored:
    """An artifact is on the masters' disks. `bundle` is the SHA-256 of the index of its files, in hex.

    It is kept for `keep_ms`, or as long as the output of its run.
    """

    kind: Literal["artifact_stored"] = "artifact_stored"
    at: Instant
    attempt_id: str
    fence: int
    name: str
    bundle: str
    files: Count
    size: Count  # bytes
    keep_ms: Count | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheStored:
    """The cache of a step is on the masters' disks, for later runs; `files_hash` is that of the files that it names."""

    kind: Literal["cache_stored"] = "cache_stored"
    at: Instant
    attempt_id: str
    fence: int
    key: str
    files_hash: str
    bundle: str
    files: Count
    size: Count


AttemptEvent = Annotated[
    Accepted
    | AttemptWaits
    | StepStarted
    | StepHeld
    | HoldEnded
    | ShellOpened
    | StepFinished
    | Finished
    | ArtifactStored
    | CacheStored,
    Discriminator("kind"),
]
