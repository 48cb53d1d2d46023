"""API response types for the audit log."""

from __future__ import annotations

from typing import Literal, TypedDict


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
    outcome: Literal["done", "refused", "failed"]
    count: int
    first_at: str
