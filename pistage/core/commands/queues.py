"""Commands that change the settings of queues."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pistage.core.changes import QueueSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class PutQueue:
    """Change the settings of a queue."""

    kind: Literal["put_queue"] = "put_queue"
    at: int = 0
    queue: QueueSettings
    allows_untrusted: bool | None = None  # whether strangers may name it; with None that stays, and is no for a new one


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteQueue:
    """Reset a queue to its defaults."""

    kind: Literal["delete_queue"] = "delete_queue"
    at: int = 0
    name: str


QueueCommand = PutQueue | DeleteQueue
