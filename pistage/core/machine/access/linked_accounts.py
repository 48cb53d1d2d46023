"""Links users to their accounts at Git providers and the single sign-on provider, and finds the users of an account.

- A "login" is an account's user name at its provider, and a "place" is the provider's URL without the scheme.
- A "link" is a row of `linked_account`. An account has one link for each login that it has had.
- A user's "subject" is the one account with which they sign in to Pistage, stored as "ISSUER_URL ACCOUNT_ID", such as
  "https://git.example.com 42".
- A "self link" (`is_self`) is one that the user has made by logging in at the provider. It proves only that they own
  the account with that id. They may have another account there, and may since have given the login away.
"""

from __future__ import annotations

import json
import sqlite3
from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.machine.access import accounts, rows
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_lower
from pistage.errors import Code, PistageError
from pistage.remedies import RemedyCode

# In the next queries, :place, :id and :login describe an account. An empty :id or :login matches nothing.

#: Selects the users with a link to :id at this provider, or a link at any provider to :login or `:login@domain`.
_BY_LINK: Final = """
SELECT user FROM linked_account
WHERE (:id != '' AND account_id = :id AND provider IN ('https://' || :place, 'http://' || :place))
  OR (:login != '' AND (login = :login OR instr(login, :login || '@') = 1))
"""
#: Selects the users who sign in with this account. :subject is "PLACE ID", and `replace` drops a trailing slash of the
#: issuer's URL.
_BY_SUBJECT: Final = """
SELECT name FROM user
WHERE :id != '' AND replace(subject, '/ ', ' ') COLLATE NOCASE IN ('https://' || :subject, 'http://' || :subject)
"""
_CURRENT_AND_FORMER_NAMES: Final = """
SELECT name AS user, name, kind FROM user
UNION ALL SELECT user.name, former.name, kind FROM former_user AS former JOIN user ON user.name = former.user
"""
#: Selects the users who are or were named :login or `:login@domain`, or with single sign-on a form like `:login-2`.
_BY_NAME: Final = f"""
SELECT user FROM ({_CURRENT_AND_FORMER_NAMES})
WHERE :login != '' AND (name = :login OR instr(name, :login || '@') = 1
  OR (kind = 'sso' AND name GLOB '*[0-9]' AND rtrim(name, '0123456789') = :login || '-'))
"""
_POSSIBLE_OWNERS: Final = f"{_BY_LINK} UNION {_BY_SUBJECT} UNION {_BY_NAME}"
#: Selects the user named :login, and the users who are linked to :login at this provider, except by `is_self` links.
_HAS_LOGIN: Final = """
SELECT user FROM linked_account
WHERE login = :login AND NOT is_self AND provider IN ('https://' || :place, 'http://' || :place)
UNION SELECT name FROM user WHERE name = :login
"""
#: Selects the users whose links prove that a given account is not theirs, because they have a different account at its
#: provider. The parameters are:
#:   ?1  the provider's place (see `place_of`)
#:   ?2  the account's id; if it is '', no user is selected
#:   ?3  the account's login, in lowercase
#:   ?4  the users to check, as a JSON list
#: `MAX(condition)` means that the condition holds for at least one of the user's links there. HAVING requires:
#: 1. The user has a link that has an account id and is not a self link.
#: 2. None of the user's links is to the given account. A link is compared by its id, or by its login if it has no id.
WITH_OTHER_ACCOUNT: Final = """
SELECT user FROM linked_account
WHERE user IN (SELECT value FROM json_each(?4)) AND provider IN ('https://' || ?1, 'http://' || ?1) AND ?2 != ''
GROUP BY user
HAVING MAX(account_id != '' AND NOT is_self) AND NOT MAX(account_id = ?2 OR (account_id = '' AND login = ?3))
"""
#: Selects the first user who has made a self link to an account. ?1 is the provider's URL, and ?2 is the account's id.
SELF_LINKED_BY: Final = """
SELECT user FROM linked_account WHERE provider = ?1 AND account_id = ?2 AND is_self ORDER BY at, user LIMIT 1
"""
_LINKS_OF_ACCOUNT: Final = "SELECT is_self FROM linked_account WHERE user = ? AND provider = ? AND account_id = ?"
_LINK: Final = """
INSERT OR IGNORE INTO linked_account (user, provider, account_id, login, is_self, at) VALUES (?, ?, ?, ?, ?, ?)
"""
#: The last two parameters are an account id and a login. An empty one matches every link.
_UNLINK: Final = """
DELETE FROM linked_account WHERE user = ? AND provider = ? AND ? IN ('', account_id) AND ? IN ('', login)
RETURNING account_id, is_self
"""
#: `is_own_subject` records that the user chose the subject themselves. Such a user gets no roles from single sign-on
#: groups. Otherwise they could leave a group, sign in only with their password, and keep the group's role.
_SET_OWN_SUBJECT: Final = "UPDATE user SET subject = ?, is_own_subject = 1 WHERE name = ? AND subject IS NULL"
_UNLINK_SELF: Final = "DELETE FROM linked_account WHERE user = ? AND provider = ? AND account_id = ? AND is_self"


def users_of(db: sqlite3.Connection, *, forge_url: str, account_id: str | int | None, login: str) -> frozenset[str]:
    """Return the names of all users who might own a Git provider account.

    The result may include too many users, so use it only to exclude users, never to grant access. `account_id` or
    `login` may be empty if unknown.

    A user matches by id if they are linked to `account_id`, directly or through single sign-on at that provider. A user
    matches by name if `login` equals their name, a former name or a linked login. That comparison ignores case, the
    domain of an email address, and the numeric suffix that releases up to 0.3 added.
    """
    place = place_of(forge_url)
    known_id = str(account_id or "")
    parameters = {
        "place": place,
        "id": known_id,
        "subject": stable_lower(f"{place} {known_id}"),
        "login": stable_lower(login),
    }
    return frozenset(name for (name,) in db.execute(_POSSIBLE_OWNERS, parameters))


def owners_of(db: sqlite3.Connection, *, forge_url: str, account_id: str, login: str) -> frozenset[str]:
    """Return the users who are linked to an account at this Git provider, or whose name is exactly its login.

    This is narrower than `users_of`, because similar names, former names and the logins in self links do not count.
    """
    parameters = {"place": place_of(forge_url), "login": stable_lower(login)}
    by_login = {name for (name,) in db.execute(_HAS_LOGIN, parameters)} if login else set()
    by_id = users_of(db, forge_url=forge_url, account_id=account_id, login="")  # without a login, only the id matches
    return by_id | by_login


def has_other_account(db: sqlite3.Connection, user: str, *, forge_url: str, account_id: str, login: str) -> bool:
    """Return whether a user is linked to accounts at a Git provider, but not to the account `account_id`.

    In that case the account must not be attributed to the user, even if its login matches the user's name. Self links
    do not count as other accounts, because the user may have linked a spare one.
    """
    parameters = (place_of(forge_url), account_id, stable_lower(login), json.dumps([user]))
    return db.execute(WITH_OTHER_ACCOUNT, parameters).fetchone() is not None


def origins_of(db: sqlite3.Connection, user: str, provider: str, account_id: str) -> set[bool]:
    """Return the values of `is_self` among the links between a user and an account.

    The set has True if the user made a link, and False if one was made otherwise. It is empty if there is no link.
    """
    return {bool(is_self) for (is_self,) in db.execute(_LINKS_OF_ACCOUNT, (user, provider_of(provider), account_id))}


def place_of(url: str) -> str:
    """Return a provider's normalized URL without its scheme."""
    return provider_of(url).partition("://")[2]


def login_not_chosen(user: str) -> PistageError:
    """Return the refusal of a login with an account that `user` has linked, but not chosen for logging in."""
    message = f"this account is linked to the user {user}, who has not chosen to log in with it"
    return PistageError(Code.FORBIDDEN, message, remedy=RemedyCode.ALLOW_ACCOUNT_LOGIN.of())


def provider_of(url: str) -> str:
    """Normalize the URL of a Git provider or single sign-on issuer to the form stored in `linked_account`."""
    return stable_lower(url).rstrip("/")


def link(tx: Transaction, command: c.LinkAccount) -> None:
    """Link an external account to a user.

    Several users may share a Git provider account, but not a single sign-on account.
    """
    account = accounts.require_account(tx, command.user)
    if command.is_self and command.is_sso:  # the user asks to log in with an account that they have already linked
        _allow_sign_in(tx, command)
        return
    if command.is_sso:
        if account.kind is UserKind.SERVICE:
            raise PistageError(Code.CONFLICT, f"{account.name} is a service account, and cannot log in")
        accounts.set_subject(tx, account.name, f"{command.provider} {command.account_id}")
    note(tx, account.name, command.provider, command.account_id, command.login, is_self=command.is_self)


def note(tx: Transaction, user: str, provider: str, account_id: str, login: str, *, is_self: bool = False) -> None:
    """Store a link between a user and an account, unless it exists. Unlike `link`, this never changes the subject.

    Raise PistageError `conflict` if the user has too many links. Evicting old links would be unsafe: a user could then
    hide one of their accounts by logging in under many new names.
    """
    tx.db.execute(_LINK, (user, provider_of(provider), account_id, stable_lower(login), is_self, tx.at))
    count = tx.db.execute("SELECT COUNT(*) FROM linked_account WHERE user = ?", (user,)).fetchone()[0]
    if count > limits.USER_LINKS_MAX:
        message = f"{user} has {limits.USER_LINKS_MAX} linked accounts and logins already"
        raise PistageError(Code.CONFLICT, message, hint=f"a cluster administrator can run pistage user unlink {user}")


def unlink(tx: Transaction, command: c.UnlinkAccount) -> None:
    """Remove the links between a user and their accounts at a Git provider or single sign-on provider.

    The command selects links by `account_id` and by `login`, where an empty value matches all. With `keeps_link`, no
    link is removed, and the account only stops being the user's subject.

    Unlinking the single sign-on account also ends the user's browser sessions, and removes the roles that came from
    single sign-on groups.
    """
    name = accounts.require_account(tx, command.user).name
    provider = provider_of(command.provider)
    subject_id = _subject_id_at(tx, name, provider)
    if command.keeps_link:
        if command.account_id == subject_id:
            _remove_subject(tx, name)
        return
    removed = tx.db.execute(_UNLINK, (name, provider, command.account_id, stable_lower(command.login))).fetchall()
    # Removing one self link removes the account's other self links, and also ends the ability to log in with it.
    # Otherwise the next sign-on would link the account again without `is_self`, and so with more trust than before.
    self_linked_ids = sorted({account_id for account_id, is_self in removed if is_self})
    tx.db.executemany(_UNLINK_SELF, [(name, provider, account_id) for account_id in self_linked_ids])
    if subject_id is not None and (_selects_whole_account(command, subject_id) or subject_id in self_linked_ids):
        _remove_subject(tx, name)
    elif not removed:
        message = f"{name} has no such account at {provider[:200]}"
        raise PistageError(Code.NOT_FOUND, message, hint="`pistage user ls` shows the linked accounts")


def _allow_sign_in(tx: Transaction, command: c.LinkAccount) -> None:
    """Let a user log in with an account that they have linked themselves.

    Raise PistageError `conflict` if the user already logs in with another account, or another user with this one.
    """
    is_self_linked = any(origins_of(tx.db, command.user, command.provider, command.account_id))
    if not is_self_linked:
        raise PistageError(Code.NOT_FOUND, "you have not linked this account", remedy=RemedyCode.LINK_OWN_ACCOUNT.of())
    subject = f"{command.provider} {command.account_id}"
    if _subject_of(tx, command.user) not in {"", subject}:
        raise PistageError(Code.CONFLICT, "you already log in with another account, and only one can log you in")
    other = tx.db.execute("SELECT name FROM user WHERE subject = ? AND name != ?", (subject, command.user)).fetchone()
    if other:
        (other_user,) = other
        message = f"this account already logs in as the user {other_user}"
        raise PistageError(
            Code.CONFLICT, message, remedy=RemedyCode.UNLINK_ACCOUNT.of(user=other_user, subject=command.account_id)
        )
    tx.db.execute(_SET_OWN_SUBJECT, (subject, command.user))


def _selects_whole_account(command: c.UnlinkAccount, account_id: str) -> bool:
    """Return whether a command removes all links to an account, and not just the link for one login."""
    if command.login:
        return False
    return not command.account_id or command.account_id == account_id


def _remove_subject(tx: Transaction, name: str) -> None:
    """End a user's single sign-on, together with their browser sessions and the roles from their groups."""
    tx.db.execute("UPDATE user SET subject = NULL, is_own_subject = 0 WHERE name = ?", (name,))
    rows.remove_sessions(tx, "owner = ?", (name,))
    accounts.set_groups(tx, name, groups=(), roles={}, is_operator=False)


def _subject_id_at(tx: Transaction, name: str, provider: str) -> str | None:
    """Return the id of the account with which a user signs in, or None if they do not sign in at this provider."""
    issuer, _, account_id = _subject_of(tx, name).partition(" ")
    return account_id if issuer and provider_of(issuer) == provider else None


def _subject_of(tx: Transaction, name: str) -> str:
    """Return a user's subject, or "" if they do not log in by single sign-on."""
    return str(tx.db.execute("SELECT subject FROM user WHERE name = ?", (name,)).fetchone()[0] or "")
