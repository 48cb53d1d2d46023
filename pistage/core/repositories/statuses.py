"""The status of a commit at its forge: what the newest run of one of its files has come to."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class StatusState(StrEnum):
    """Each forge has words of its own for these."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCESS = "success"
    FAILURE = "failure"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitStatus:
    """A newer status replaces one of the same `commit` and `context`. `url` leads to the run, and may be ""."""

    commit: str
    context: str
    state: StatusState
    description: str
    url: str = ""
    ref: str = ""  # of the run
