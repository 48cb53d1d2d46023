"""Refuses to move a Git provider unless its new URL shows the same repositories and accounts.

Servers number their repositories and accounts from 1, so two different small servers can easily agree on one ID.
Several IDs are therefore compared. A single ID that differs is enough to refuse the move.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeApi

ACCOUNTS_COMPARED: Final = 20
_ACCOUNTS_NEEDED: Final = 3  # not all, because an account may have been deleted
_REPOSITORIES_COMPARED: Final = 10
_OTHER_SERVER: Final = "for another server, add another provider and move each repository"


async def refuse_other_repositories(api: ForgeApi, url: str, repositories: Sequence[StoredRepository]) -> None:
    """Raise `conflict` unless the server at `url` has the stored repositories under the same IDs.

    At least one must be found there, and none that is found may have another ID. Only the first few are compared here.
    The others are checked when they are polled.
    """
    gone = {RepositoryStanding.REPLACED, RepositoryStanding.TRANSFERRED}
    confirmed = [one for one in repositories if one.forge_id and one.standing not in gone]
    compared = confirmed[:_REPOSITORIES_COMPARED]
    if repositories and not compared:
        message = f"no repository has a confirmed ID, so {url} cannot be recognized as the same server"
        raise PistageError(Code.CONFLICT, message, hint="add another provider and move each repository")
    found = {}  # the ID at the new server, by Pistage's own ID of the repository
    for one in compared:
        with suppress(ForgeRefusalError):
            found[one.id] = (await api.repository(one.settings.path).fetch_location()).id
    with_other_id = [one for one in compared if one.id in found and found[one.id] != one.forge_id]
    has_none_of_them = not found
    differing = compared if has_none_of_them else with_other_id
    if differing:
        message = f"{url} does not have the same repositories, such as {differing[0].settings.path}"
        raise PistageError(Code.CONFLICT, message, hint=f"check the URL and the credentials; {_OTHER_SERVER}")


async def refuse_other_accounts(
    api: ForgeApi, url: str, former_url: str, accounts: Mapping[str, Sequence[str]]
) -> None:
    """Raise `conflict` unless the server at `url` has the accounts that users have linked at `former_url`.

    `accounts` maps each account's ID to its known logins in lowercase, such as `{"7": ["alice"]}`. Every account that
    the server has must have one of its known logins there, and the server must have at least a few of the accounts.
    """
    if not accounts:
        return
    compared = [account_id for account_id, logins in accounts.items() if logins]
    link = f"`pistage user link NAME --forge {shlex.quote(former_url)} --id ID --login LOGIN`"
    if not compared:
        message = f"no linked account has both an ID and a login, so the users at {url} cannot be recognized"
        raise PistageError(Code.CONFLICT, message, hint=f"give both for one user with {link}; {_OTHER_SERVER}")
    try:
        found = await api.fetch_logins(compared)
    except ForgeRefusalError as refusal:
        hint = "give a token that can read users (read:user on Gitea)"
        raise PistageError(Code.CONFLICT, f"the accounts cannot be compared: {refusal.message}", hint=hint) from None
    for account_id, login in found.items():
        if login.lower() not in accounts[account_id]:
            known = accounts[account_id][0]
            message = f"the account with the ID {account_id} is {login[:100]!r} at {url}, not {known!r}"
            raise PistageError(Code.CONFLICT, message, hint=f"if it was renamed, run {link}; {_OTHER_SERVER}")
    if len(found) < min(len(compared), _ACCOUNTS_NEEDED):
        missing = next(one for one in compared if one not in found)
        message = f"{url} does not have the same accounts, such as {accounts[missing][0]!r} with the ID {missing}"
        hint = f"give a token that sees it, or run `pistage user unlink` if it was deleted; {_OTHER_SERVER}"
        raise PistageError(Code.CONFLICT, message, hint=hint)
