"""Rows of the audit trail, and the commands that add and remove them.

The row of a change needs no command: it travels in the same entry of the log as the change.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto

from pistage.core.model import Instant
from pistage.value import Frozen, Tagged, field


class AuditOutcome(StrEnum):
    """How a request ended."""

    DONE = auto()
    REFUSED = auto()  # for its credential, or for its role
    FAILED = auto()  # with an error, after it had changed something


class AuditEntry(Frozen):
    """A row of the audit trail, without the id and the time that the log gives it. What is not known is ""."""

    user: str = ""
    credential: str = ""
    address: str = ""
    project: str = ""
    action: str
    target: str = ""
    details: Mapping[str, str | int | bool] = field(default_factory=dict)
    outcome: AuditOutcome = AuditOutcome.DONE
    count: int = 1  # of the refusals that it stands for
    first_at: Instant | None = None  # when it happened, if it had to wait for its command
    replaces: int = 0  # the index of the log entry that wrote an earlier row of the same request


class RecordAudit(Tagged, tag="record_audit", since=4):
    """Add rows about what is no command, such as refusals and secrets that are handed out."""

    at: int = 0
    entries: tuple[AuditEntry, ...]


class ForgetAudit(Tagged, tag="forget_audit", since=4):
    """Remove the oldest rows from before a time, at most `rows_max`."""

    at: int = 0
    before: int
    rows_max: int


AuditCommand = RecordAudit | ForgetAudit
