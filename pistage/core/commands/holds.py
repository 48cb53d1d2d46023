"""The command that answers a hold: a failed step that waits for a person."""

from __future__ import annotations

from pistage.value import Tagged


class ResumeTask(Tagged, tag="resume_task", since=4):
    """Run the held steps of a task again, or only `step`; with `is_failed`, let them fail. Refused if none is held.

    A repeated `request_key` changes nothing: by then the step may be held again.
    """

    at: int = 0
    run_id: str
    task: str
    step: str | None = None
    is_failed: bool = False
    owner: str
    request_key: str = ""
