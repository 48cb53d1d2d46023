"""Audit log entries, and the Raft commands that add and delete them.

Auditing a state change needs no separate command: its audit entry is part of the same Raft log entry as the change.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto

from pistage.core.model import Instant
from pistage.value import Frozen, Tagged, field


class AuditOutcome(StrEnum):
    """The outcome of an audited request."""

    DONE = auto()
    REFUSED = auto()  # invalid credential or insufficient role
    FAILED = auto()  # failed with an error after it had already changed something


class AuditEntry(Frozen):
    """An audit log entry, without the id and timestamp that it gets from the Raft log.

    Unknown fields are empty strings.
    """

    user: str = ""
    credential: str = ""
    address: str = ""
    project: str = ""
    action: str
    target: str = ""
    details: Mapping[str, str | int | bool] = field(default_factory=dict)
    outcome: AuditOutcome = AuditOutcome.DONE
    count: int = 1  # number of rejected requests that this entry represents
    first_at: Instant | None = None  # time of the event, if the entry was buffered before it was written
    replaces: int = 0  # Raft log index of an earlier audit entry for the same request, which this entry replaces


class RecordAudit(Tagged, tag="record_audit", since=4):
    """Add audit log entries for events that are not commands, such as rejected requests and access to secrets."""

    at: int = 0
    entries: tuple[AuditEntry, ...]


class ForgetAudit(Tagged, tag="forget_audit", since=4):
    """Delete up to `rows_max` audit log entries that are older than `before`, oldest first."""

    at: int = 0
    before: int
    rows_max: int


AuditCommand = RecordAudit | ForgetAudit
