"""Verifies login credentials: a password, or the code of a login link. A failed guess writes nothing to the state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pistage.core import limits
from pistage.core.machine.cluster.logins import used_link
from pistage.errors import Code, PistageError
from pistage.master.access.passwords import Passwords
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import invitation_queries


@asynccontextmanager
async def delay_auth_failures() -> AsyncIterator[None]:
    """Delay a PistageError `unauthenticated` raised in the block, to slow down guessing. Nothing else is delayed."""
    try:
        yield
    except PistageError as refusal:
        if refusal.code is Code.UNAUTHENTICATED:
            await asyncio.sleep(limits.LOGIN_REFUSAL_S)
        raise


@asynccontextmanager
async def by_password(
    replica: Replica, passwords: Passwords, user: str, password: str, address: str
) -> AsyncIterator[None]:
    """Check a user's password, and run the `async with` block only if it is correct.

    Otherwise, raise PistageError `unauthenticated`, with the same message for a wrong name and a wrong password.

    The same error is raised on leaving the block if the password was changed in the meantime. The caller must therefore
    not hand out anything that the block created until the block has exited.
    """
    stored = await load_password(replica, user)
    if await passwords.check(user, password, stored, address):
        yield
        if await load_password(replica, user) == stored:
            return
    raise PistageError(
        Code.UNAUTHENTICATED,
        "the name or the password is wrong",
        hint=(
            "if you have no password or have forgotten it, ask a cluster administrator for an "
            "invitation: `pistage user invite NAME`"
        ),
    )


def normalize_user_name(typed: str) -> str:
    """Normalize a typed user name by trimming and lowercasing it."""
    return typed.strip().lower()


async def load_password(replica: Replica, user: str) -> str | None:
    """Return a user's password hash, or None if the user does not exist or has no password."""
    async with replica.reader.single() as snapshot:
        return await invitation_queries.password_of(snapshot, user)


async def load_link_owner(replica: Replica, digest: str) -> str:
    """Return the user that the login link with this digest belongs to.

    Raises PistageError `unauthenticated` if the link is unknown, used or expired.
    """
    async with replica.reader.single() as snapshot:
        owner = await invitation_queries.login_link_owner(snapshot, digest, replica.now_ms())
    if owner is None:
        raise used_link()
    return owner
