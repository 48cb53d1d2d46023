"""Stores browser sessions, login links and passwords. At the limit, the least recently used session is evicted.

Sessions are in the table `login`. A login link creates a session once; an invitation is such a link. Both are
identified by the digest of their secret.

The owner of a session or link need not have an account: a browser can also log in with the cluster token.

Each master caches sessions and accounts in memory. The `rows.announce_…` functions update those caches after a change.
"""

from __future__ import annotations

from typing import Final, assert_never

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.machine.access import rows
from pistage.core.machine.access.accounts import require_account
from pistage.core.machine.outcome import Transaction
from pistage.errors import Code, PistageError

_LOG_IN: Final = """
INSERT OR REPLACE INTO login (digest, owner, made_at, used_at, ends_at, is_invited)
VALUES (:digest, :owner, :at, :at, :ends_at, :is_invited)
"""
#: Finds a session or login link with the digest ?1 that belongs to the user ?2 and is still valid at the time ?3.
_IS_OPEN: Final = """
SELECT 1 FROM login WHERE digest = ?1 AND owner = ?2 AND ends_at > ?3
UNION ALL SELECT 1 FROM login_link WHERE digest = ?1 AND owner = ?2 AND ends_at > ?3
"""
#: Extends a session by its idle timeout, but never beyond its maximum age.
_USE: Final = """
UPDATE login SET used_at = :at, ends_at = MIN(:at + :idle_ms, made_at + :age_ms) WHERE digest = :digest
"""
#: Matches all but the given number of most recently used sessions. `LIMIT -1` means no limit.
_IS_SURPLUS: Final = "digest IN (SELECT digest FROM login ORDER BY used_at DESC, digest DESC LIMIT -1 OFFSET ?)"
#: The same for the sessions of one user. The parameters are the user and the number of sessions to keep.
_IS_SURPLUS_OF_USER: Final = """
digest IN (SELECT digest FROM login WHERE owner = ? ORDER BY used_at DESC, digest DESC LIMIT -1 OFFSET ?)
"""
#: Keeps only the given number of login links, those that expire last.
_REMOVE_SURPLUS_LINKS: Final = """
DELETE FROM login_link
WHERE digest IN (SELECT digest FROM login_link ORDER BY ends_at DESC, digest DESC LIMIT -1 OFFSET ?)
"""


def carry_out(tx: Transaction, command: c.LoginCommand) -> dict[str, object]:
    """Apply a command for sessions, login links or passwords."""
    match command:
        case c.LogIn():
            return _log_in(tx, command, command.owner)
        case c.MakeLoginLink():
            return _make_link(tx, command)
        case c.UseLoginLink():
            return _log_in(tx, command, _take_link(tx, command.link))
        case c.RefreshLogins():
            return _refresh(tx, command)
        case c.LogOut():
            rows.remove_sessions(tx, "digest = ?", (command.digest,))
            return {}
        case c.SetPassword():
            return _set_password(tx, command)
        case _:
            assert_never(command)


def _log_in(tx: Transaction, command: c.LogIn | c.UseLoginLink, owner: str) -> dict[str, object]:
    account = rows.account_of(tx.db, owner)
    if account is not None and account.kind is UserKind.SERVICE:
        raise PistageError(Code.FORBIDDEN, f"{owner} is a service account, and cannot log in", hint="use a token")
    _remove_ended(tx)
    # Keep one session less than each limit allows, to leave room for the new one.
    if account is not None:
        rows.remove_sessions(tx, _IS_SURPLUS_OF_USER, (owner, limits.USER_LOGINS_MAX - 1))
    rows.remove_sessions(tx, _IS_SURPLUS, (limits.LOGINS_MAX - 1,))
    ends_at = tx.at + min(command.idle_ms, command.age_ms)
    # A user who came through a link may set a password without knowing the current one. Doing so clears the flag.
    is_invited = isinstance(command, c.UseLoginLink) and account is not None
    made = {"digest": command.digest, "owner": owner, "at": tx.at, "ends_at": ends_at, "is_invited": is_invited}
    tx.db.execute(_LOG_IN, made)
    rows.announce_session(tx, command.digest)
    return {"owner": owner, "ends_at": ends_at}


def _make_link(tx: Transaction, command: c.MakeLoginLink) -> dict[str, object]:
    if rows.account_of(tx.db, command.owner) is not None:
        _refuse_unless_local(tx, command.owner)
    _remove_ended(tx)
    tx.db.execute(_REMOVE_SURPLUS_LINKS, (limits.LOGIN_LINKS_MAX - 1,))
    ends_at = tx.at + command.age_ms
    if command.inviter:
        require_account(tx, command.owner)  # otherwise the link would work for a future user with this name
        tx.db.execute("DELETE FROM login_link WHERE owner = ?", (command.owner,))
    tx.db.execute(
        "INSERT OR REPLACE INTO login_link (digest, owner, ends_at, inviter) VALUES (?, ?, ?, NULLIF(?, ''))",
        (command.digest, command.owner, ends_at, command.inviter),
    )
    return {"ends_at": ends_at}


def _take_link(tx: Transaction, digest: str) -> str:
    """Consume a login link and return its owner.

    Raise PistageError `unauthenticated` if the link was used or has expired.
    """
    row = tx.db.execute("SELECT owner FROM login_link WHERE digest = ? AND ends_at > ?", (digest, tx.at)).fetchone()
    if row is None:
        raise used_link()
    tx.db.execute("DELETE FROM login_link WHERE digest = ?", (digest,))
    return str(row[0])


def used_link() -> PistageError:
    """Return the error for a login link that was already used or has expired."""
    return PistageError(
        Code.UNAUTHENTICATED,
        "this link has been used, or is too old",
        hint="log in with your password if you have one, or get a link from `pistage user invite` or `pistage open`",
    )


def _set_password(tx: Transaction, command: c.SetPassword) -> dict[str, object]:
    """Set a password, and end the user's login links and all their sessions except the one that made the request."""
    user = command.user
    by = command.by  # the digest of the requesting session or login link, if any
    if by and tx.db.execute(_IS_OPEN, (by, user, tx.at)).fetchone() is None:
        raise PistageError(Code.UNAUTHENTICATED, "this session or invitation has ended", hint="log in again")
    _refuse_unless_local(tx, user)
    tx.db.execute("UPDATE user SET password = ? WHERE name = ?", (command.password, user))
    tx.db.execute("DELETE FROM login_link WHERE owner = ?", (user,))
    rows.remove_sessions(tx, "owner = ? AND digest != ?", (user, by))
    if tx.db.execute("UPDATE login SET is_invited = 0 WHERE digest = ?", (by,)).rowcount:
        rows.announce_session(tx, by)
    rows.announce_account(tx, user)
    return {}


def _refuse_unless_local(tx: Transaction, user: str) -> None:
    kind = require_account(tx, user).kind
    if kind is not UserKind.LOCAL:
        hint = (
            "a service account has only tokens" if kind is UserKind.SERVICE else "this user logs in with single sign-on"
        )
        raise PistageError(Code.CONFLICT, f"{user} can have no password", hint=hint)


def _refresh(tx: Transaction, command: c.RefreshLogins) -> dict[str, object]:
    _remove_ended(tx)
    given = {"at": tx.at, "idle_ms": command.idle_ms, "age_ms": command.age_ms}
    tx.db.executemany(_USE, [given | {"digest": digest} for digest in command.used])
    for digest in command.used:
        rows.announce_session(tx, digest)
    return {}


def _remove_ended(tx: Transaction) -> None:
    rows.remove_sessions(tx, "ends_at <= ?", (tx.at,))
    tx.db.execute("DELETE FROM login_link WHERE ends_at <= ?", (tx.at,))
