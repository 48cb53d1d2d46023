"""Links users to their accounts at Git providers and the single sign-on provider, and finds the users behind an
account.
"""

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
_HAS_LOGIN: Final = """
SELECT user FROM linked_account WHERE login = :login AND provider IN ('https://' || :place, 'http://' || :place)
UNION SELECT name FROM user WHERE name = :login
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
    """Return the names of all users who might own a Git provider account.

    The result may include too many users, so use it only to exclude users, never to grant access. `account_id` or
    `login` may be empty if unknown.

    A user matches by id if they are linked to `account_id`, directly or through single sign-on at that provider. A user
    matches by name if `login` equals their name, a former name or a linked login. That comparison ignores case, the
    domain of an email address, and the numeric suffix that releases up to 0.3 added.
    """
    place, known_id = provider_of(forge_url).partition("://")[2], str(account_id or "")
    asked = {"place": place, "id": known_id, "subject": f"{place} {known_id}".lower(), "login": login.lower()}
    return frozenset(name for (name,) in db.execute(_MAY_BE, asked))


def owners_of(db: sqlite3.Connection, *, forge_url: str, account_id: str, login: str) -> frozenset[str]:
    """Return the users who are linked to an account at this Git provider, or whose name is exactly its login."""
    asked = {"place": provider_of(forge_url).partition("://")[2], "login": login.lower()}
    by_login = {name for (name,) in db.execute(_HAS_LOGIN, asked)} if login else set()
    return users_of(db, forge_url=forge_url, account_id=account_id, login="") | by_login


def has_other_account(db: sqlite3.Connection, user: str, *, forge_url: str, account_id: str, login: str) -> bool:
    """Return whether a user is linked to accounts at a Git provider, but not to the account `account_id`.

    In that case the account must not be attributed to the user, even if its login matches the user's name.
    """
    place = provider_of(forge_url).partition("://")[2]
    asked = {"user": user, "place": place, "id": account_id, "login": login.lower()}
    return bool(db.execute(_HAS_OTHER, asked).fetchone()[0])


def provider_of(url: str) -> str:
    """Normalize the URL of a Git provider or single sign-on issuer to the form stored in `linked_account`."""
    return url.lower().rstrip("/")


def link(tx: Transaction, command: c.LinkAccount) -> None:
    """Link an external account to a user.

    Several users may share a Git provider account, but not a single sign-on account.
    """
    account = accounts.require_account(tx, command.user)
    if command.is_sso:
        if account.kind is UserKind.SERVICE:
            raise PistageError(Code.CONFLICT, f"{account.name} is a service account, and cannot log in")
        accounts.set_subject(tx, account.name, f"{command.provider} {command.account_id}")
    note(tx, account.name, command.provider, command.account_id, command.login)


def note(tx: Transaction, user: str, provider: str, account_id: str, login: str) -> None:
    """Link an account at a Git provider or single sign-on provider to a user, unless the link exists.

    Raise PistageError `conflict` if the user has too many links. Evicting old links would be unsafe: a user could then
    hide one of their accounts by logging in under many new names.
    """
    tx.db.execute(_LINK, (user, provider_of(provider), account_id, login.lower(), tx.at))
    count = tx.db.execute("SELECT COUNT(*) FROM linked_account WHERE user = ?", (user,)).fetchone()[0]
    if count > limits.USER_LINKS_MAX:
        message = f"{user} has {limits.USER_LINKS_MAX} linked accounts and logins already"
        raise PistageError(Code.CONFLICT, message, hint=f"a cluster administrator can run pistage user unlink {user}")


def unlink(tx: Transaction, command: c.UnlinkAccount) -> None:
    """Remove the links between a user and their accounts at a Git provider or single sign-on provider.

    Unlinking the single sign-on account also ends the user's browser sessions, and removes the roles that came from
    single sign-on groups.
    """
    name, provider = accounts.require_account(tx, command.user).name, provider_of(command.provider)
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
