"""Holds: what agents report of a failed step that waits for a person and of shells, and the command that answers it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field

from pistage.core.limits import HOLDS_MAX
from pistage.core.model import HoldOutcome, Instant, Result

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
class ResumeTask:
    """Run the held steps of a task again, or only `step`; with `is_failed`, let them fail. Refused if none is held.

    A repeated `request_key` changes nothing: by then the step may be held again.
    """

    kind: Literal["resume_task"] = "resume_task"
    at: int = 0
    run_id: str
    task: str
    step: str | None = None
    is_failed: bool = False
    owner: str
    request_key: str = ""
