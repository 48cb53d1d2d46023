"""Queries for single sign-on (SSO) users."""

from __future__ import annotations

from pistage.core.machine.access import group_expiry
from pistage.core.machine.access.linked_accounts import SELF_LINKED_BY, provider_of
from pistage.core.machine.access.rows import IS_NAME_OF_USER
from pistage.master.state.database import Snapshot


async def name_of(snapshot: Snapshot, subject: str) -> str | None:
    """Return the name of the user with this single sign-on subject, or None."""
    name: str | None = await snapshot.value("SELECT name FROM user WHERE subject = ?", (subject,))
    return name


async def self_linked_by(snapshot: Snapshot, issuer: str, sub: str) -> str | None:
    """Return the name of a user who has linked this account themselves, or None."""
    name: str | None = await snapshot.value(SELF_LINKED_BY, (provider_of(issuer), sub))
    return name


async def is_taken(snapshot: Snapshot, name: str) -> bool:
    """Return whether `name` is unavailable for a new user, because it is another user's current or former name."""
    return await snapshot.row(IS_NAME_OF_USER, (name,)) is not None


async def has_lapsed_groups(snapshot: Snapshot, at: int) -> bool:
    """Return whether any role granted through a single sign-on group has expired by the time `at`.

    The Raft command `LapseGroups` removes such roles, and is needed only if the result is True.
    """
    any_project = None
    return await snapshot.row(group_expiry.DUE, (any_project, at)) is not None
