"""API response types for the audit log."""

from typing import Literal, TypedDict


class AuditChange(TypedDict):
    """The old and new value of a changed field, as text for people. A value is null if it is unset or empty."""

    field: str
    before: str | None
    after: str | None


class AuditRow(TypedDict, total=False):
    """An audit log entry: an action that a user performed or was denied.

    Unknown values are empty strings. Repeated denials share one entry, whose `count` covers all of them since
    `first_at`.
    """

    id: int
    at: str
    user: str
    credential: str
    address: str
    project: str
    action: str
    target: str
    details: dict[str, str | int | bool]
    changes: list[AuditChange]  # derived from the `before.` and `after.` keys of `details`
    outcome: Literal["done", "refused", "failed"]
    count: int
    first_at: str
