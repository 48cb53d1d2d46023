"""The Raft command with which an admin becomes the owner of a repository or trigger."""

from __future__ import annotations

from typing import Literal

from pistage.value import Tagged


class TakeOver(Tagged, tag="take_over", since=8):
    """Make `owner` the only owner of a repository, schedule or `after` rule, and resume the schedules that had stopped.

    `known_by` lists the other users who created the API token of the request. A webhook is taken over with
    `PutWebhook` instead, because it needs a new secret.
    """

    at: int = 0
    project: str
    owner: str
    owned_kind: Literal["repository", "schedule", "after"]
    name: str
    known_by: tuple[str, ...] = ()
