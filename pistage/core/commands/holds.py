"""The Raft command that resumes a task that is paused for debugging after a failed step (a "hold")."""

from __future__ import annotations

from pistage.value import Tagged


class ResumeTask(Tagged, tag="resume_task", since=4):
    """Rerun the steps of a task that are paused for debugging, or let them fail if `is_failed` is set.

    `step` limits the command to one step. The command is rejected if no step is paused. A request that repeats an
    earlier `request_key` is ignored, so that it cannot resume a step that has paused again.
    """

    at: int = 0
    run_id: str
    task: str
    step: str | None = None
    is_failed: bool = False
    owner: str
    request_key: str = ""
