"""Queries for users of single sign-on."""

from __future__ import annotations

from pistage.core.machine.access import group_expiry
from pistage.core.machine.access.rows import IS_NAME_OF_USER
from pistage.master.state.database import Snapshot


async def name_of(snapshot: Snapshot, subject: str) -> str | None:
    """The name of the user with this subject, if there is one."""
    name: str | None = await snapshot.value("SELECT name FROM user WHERE subject = ?", (subject,))
    return name


async def is_taken(snapshot: Snapshot, name: str) -> bool:
    """Whether a user has this name, or had it."""
    return await snapshot.row(IS_NAME_OF_USER, (name,)) is not None


async def has_lapsed_groups(snapshot: Snapshot, at: int) -> bool:
    """Whether `LapseGroups` would end a role at this time."""
    return await snapshot.row(group_expiry.DUE, (None, at)) is not None
