"""Answers about holds."""

from __future__ import annotations

from typing import TypedDict


class Hold(TypedDict, total=False):
    """A step that has failed and waits in its container, or has waited there."""

    number: int  # in its attempt
    step: str
    step_name: str
    held_at: str
    until: str
    failure: str | None
    exit_code: int | None
    reason: str
    outcome: str | None  # null while it is held; then resumed, failed, expired, drained or stopped
    by: str | None  # who resumed it, or let it fail
    ended_at: str | None  # when its agent went on
