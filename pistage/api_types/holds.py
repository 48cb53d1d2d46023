"""API response types for steps that are paused on failure ("holds")."""

from typing import TypedDict


class Hold(TypedDict, total=False):
    """A current or past pause of a failed step. A paused step's container stays available for debugging."""

    number: int  # sequence number within the attempt
    step: str
    step_name: str
    held_at: str
    until: str
    failure: str | None
    exit_code: int | None
    reason: str
    outcome: str | None  # null while paused; then resumed, failed, expired, drained or stopped
    by: str | None  # the user who resumed the step or let it fail
    ended_at: str | None  # when the agent ended the pause
