"""Creates users with a password or an invitation link on an in-process master."""

import secrets
from functools import cache
from typing import Any

from pistage.core import commands as c
from pistage.master.access.passwords import hash_of
from tests.support.master.fakes import Api
from tests.support.master.people import DAY_MS, UserApi, a_user, propose

PASSWORD = "correct horse battery"
_hash_of = cache(hash_of)


async def a_person(api: Api, name: str, **rights: Any) -> UserApi:
    """Create a user like `a_user`, with the password `PASSWORD`."""
    user = await a_user(api, name, **rights)
    await propose(api, c.SetPassword(user=name, password=_hash_of(PASSWORD)))
    return user


async def an_invitation(api: Api, name: str) -> str:
    """Create an invitation link for a user, and return its code."""
    code = secrets.token_urlsafe(32)
    await propose(api, c.MakeLoginLink(digest=api.master.context.logins.digest_of(code), owner=name, age_ms=DAY_MS))
    return code
