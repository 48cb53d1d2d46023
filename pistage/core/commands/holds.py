"""The command that answers a hold: a failed step that waits for a person."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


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
