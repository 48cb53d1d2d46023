"""The Raft command that resumes a task that is paused for debugging after a failed step (a "hold")."""

from __future__ import annotations

from pistage.value import Tagged


class ResumeTask(Tagged, tag="resume_task", since=4):
    """Rerun the paused steps of a task, or only `step`. With `is_failed`, let the steps fail instead.

    Rejected if no step is paused. Repeating a `request_key` has no effect, because the step may have paused again by
    then.
    """

    at: int = 0
    run_id: str
    task: str
    step: str | None = None
    is_failed: bool = False
    owner: str
    request_key: str = ""
