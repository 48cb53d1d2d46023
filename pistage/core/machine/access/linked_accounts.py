"""The accounts that users have at forges and at the provider of single sign-on, and who may be behind an account."""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.machine.access import accounts, rows
from pistage.core.machine.outcome import Transaction
from pistage.errors import Code, PistageError

_MAY_BE: Final = """
SELECT user FROM linked_account
WHERE (:id != '' AND account_id = :id AND provider IN ('https://' || :place, 'http://' || :place))
  OR (:login != '' AND (login = :login OR instr(login, :login || '@') = 1))
UNION SELECT name FROM user
WHERE :id != '' AND replace(subject, '/ ', ' ') COLLATE NOCASE IN ('https://' || :subject, 'http://' || :subject)
UNION SELECT user FROM (
  SELECT name AS user, name, kind FROM user
  UNION ALL SELECT user.name, former.name, kind FROM former_user AS former JOIN user ON user.name = former.user
)
WHERE :login != '' AND (name = :login OR instr(name, :login || '@') = 1
  OR (kind = 'sso' AND name GLOB '*[0-9]' AND rtrim(name, '0123456789') = :login || '-'))
"""
_HAS_OTHER: Final = """
SELECT MAX(account_id != '') AND NOT MAX(account_id = :id OR (account_id = '' AND login = :login)) FROM linked_account
WHERE user = :user AND provider IN ('https://' || :place, 'http://' || :place) AND :id != ''
"""
_LINK: Final = "INSERT OR IGNORE INTO linked_account (user, provider, account_id, login, at) VALUES (?, ?, ?, ?, ?)"
_UNLINK: Final = """
DELETE FROM linked_account WHERE user = ? AND provider = ? AND ? IN ('', account_id) AND ? IN ('', login)
"""


def users_of(db: sqlite3.Connection, *, forge_url: str, account_id: str | int | None, login: str) -> frozenset[str]:
    """The names of all users who may be this account of a forge. Its id or its login may be unknown, and empty.

    These are the users who are linked to the id, also by single sign-on at that forge, and those who have the login as
    a name, an earlier name or a linked login: in any case of letters, before the @ of an address, or with the number
    that releases up to 0.3 gave it. The answer errs towards more, so use it to exclude people, never to grant a right.
    """
    place, known_id = provider_of(forge_url).partition("://")[2], str(account_id or "")
    asked = {"place": place, "id": known_id, "subject": f"{place} {known_id}".lower(), "login": login.lower()}
    return frozenset(name for (name,) in db.execute(_MAY_BE, asked))


def has_other_account(db: sqlite3.Connection, user: str, *, forge_url: str, account_id: str, login: str) -> bool:
    """Whether a user is linked to other ids of this forge alone. Then an equal name does not make it theirs."""
    place = provider_of(forge_url).partition("://")[2]
    asked = {"user": user, "place": place, "id": account_id, "login": login.lower()}
    return bool(db.execute(_HAS_OTHER, asked).fetchone()[0])


def provider_of(url: str) -> str:
    """The URL of a forge or an issuer, as the table has it."""
    return url.lower().rstrip("/")


def link(tx: Transaction, command: c.LinkAccount) -> None:
    """Link an account. Several users may share one at a forge, but not one of single sign-on."""
    account = accounts.known_account(tx, command.user)
    if command.is_sso:
        if account.kind is UserKind.SERVICE:
            raise PistageError(Code.CONFLICT, f"{account.name} is a service account, and cannot log in")
        accounts.set_subject(tx, account.name, f"{command.provider} {command.account_id}")
    note(tx, account.name, command.provider, command.account_id, command.login)


def note(tx: Transaction, user: str, provider: str, account_id: str, login: str) -> None:
    """Add a link unless it exists. At the limit it refuses: if old links went, new logins could push one out."""
    tx.db.execute(_LINK, (user, provider_of(provider), account_id, login.lower(), tx.at))
    count = tx.db.execute("SELECT COUNT(*) FROM linked_account WHERE user = ?", (user,)).fetchone()[0]
    if count > limits.USER_LINKS_MAX:
        message = f"{user} has {limits.USER_LINKS_MAX} linked accounts and logins already"
        raise PistageError(Code.CONFLICT, message, hint=f"an operator removes some: pistage user unlink {user}")


def unlink(tx: Transaction, command: c.UnlinkAccount) -> None:
    """Remove links. With that of single sign-on go the user's sessions, and all that their groups gave."""
    name, provider = accounts.known_account(tx, command.user).name, provider_of(command.provider)
    count = tx.db.execute(_UNLINK, (name, provider, command.account_id, command.login.lower())).rowcount
    (subject,) = tx.db.execute("SELECT subject FROM user WHERE name = ?", (name,)).fetchone()
    issuer, _, sub = (subject or "").partition(" ")
    if subject and provider_of(issuer) == provider and command.account_id in {"", sub} and not command.login:
        tx.db.execute("UPDATE user SET subject = NULL WHERE name = ?", (name,))
        rows.remove_sessions(tx, "owner = ?", (name,))
        accounts.set_groups(tx, name, groups=(), roles={}, is_operator=False)
    elif not count:
        message = f"{name} has no such account at {provider[:200]}"
        raise PistageError(Code.NOT_FOUND, message, hint="`pistage user ls` shows the linked accounts")
