"""Checks what a person shows to log in: a password, or the code of a link. A guess writes nothing."""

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
async def refusing_slowly() -> AsyncIterator[None]:
    """Delay a PistageError `unauthenticated` of the block, and nothing else."""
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
    """Run the block if this is the user's password. PistageError `unauthenticated`, the same for whatever is wrong.

    The end of the block raises it, too, if the password was replaced meanwhile. So hand out what the block has made
    only afterwards.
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


def user_named(typed: str) -> str:
    """The name of a user, as a person may have typed it."""
    return typed.strip().lower()


async def load_password(replica: Replica, user: str) -> str | None:
    """The hash of a user's password; None if there is no such user, or no password."""
    async with replica.reader.single() as snapshot:
        return await invitation_queries.password_of(snapshot, user)


async def load_link_owner(replica: Replica, digest: str) -> str:
    """Whom the link with this digest logs in. PistageError `unauthenticated` if it is nobody."""
    async with replica.reader.single() as snapshot:
        owner = await invitation_queries.login_link_owner(snapshot, digest, replica.now_ms())
    if owner is None:
        raise used_link()
    return owner
