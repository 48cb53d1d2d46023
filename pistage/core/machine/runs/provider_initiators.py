"""Maps the accounts at a Git provider that caused a run to Pistage users, and determines what remains unknown.

For example, if the account `alice-gh` pushed and is linked to the user `alice`, then `alice` is an initiator of the
run. An account that belongs to no known user is a "stranger". Any approver could be that stranger, so the list of
initiators is then incomplete.

All masters must decide alike, so two rules apply only from the command version `POSITIVE_ANSWERS_SINCE` on.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine import push_attribution as pushes
from pistage.core.machine.access.linked_accounts import has_other_account, owners_of, users_of
from pistage.core.machine.masters import command_version
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.pushes import Causes, ForgeAccount
from pistage.core.values.stable_unicode import stable_lower
from pistage.value import Frozen


class ProviderInitiators(Frozen):
    """The users who may have caused a run through the Git provider."""

    users: frozenset[str]
    why_incomplete: str  # "" if there can be no others
    # An approver can prove to be none of the strangers. That helps only if nothing else is unknown, so they are listed
    # only in that case.
    strangers: tuple[ForgeAccount, ...]


def initiators_at_provider(
    db: sqlite3.Connection, causes: Causes, git: GitFacts | None, event_logins: set[str], *, at: int, is_of_fork: bool
) -> ProviderInitiators:
    """Return the users behind the accounts in `causes`, and behind the logins that the run's event names.

    For the approval of a fork's commit, the event names only the pull request's author. The other accounts that pushed
    are then ignored, and the result is always complete.
    """
    pushers = list(causes.accounts)
    if is_of_fork:
        pushers = [account for account in pushers if stable_lower(account.login) in event_logins]
    has_bot_pushed = pushes.has_service_account(db, causes.forge_url, pushers)
    pushers_and_authors = [*pushers, *causes.authors]  # the authors of the pull requests that were merged

    must_know_authors = has_bot_pushed and command_version(db) >= versions.POSITIVE_ANSWERS_SINCE
    strangers = _strangers_among(db, causes, pushers_and_authors if must_know_authors else pushers)
    why_incomplete = "" if is_of_fork else _why_incomplete(git, causes, strangers)

    # An author may have triggered a merge by a bot or an unknown account, and is then an initiator too. But wait while
    # the provider may still report who merged, because that report could not remove the authors again.
    is_merger_unknown = bool(why_incomplete) and at >= causes.awaited_until
    accounts = pushers_and_authors if has_bot_pushed or is_merger_unknown else pushers

    is_nothing_else_unknown = not _why_incomplete(git, causes, strangers=())
    return ProviderInitiators(
        users=_possible_users(db, causes, event_logins, accounts),
        why_incomplete=why_incomplete,
        strangers=strangers if is_nothing_else_unknown else (),
    )


def _possible_users(
    db: sqlite3.Connection, causes: Causes, logins: set[str], accounts: Sequence[ForgeAccount]
) -> frozenset[str]:
    """Return every user who might be behind one of the `logins` or `accounts`.

    The match is generous, because it only excludes approvers. Similar and former names count, and so do an account's
    email address and its local part.
    """
    aliases = set(logins)
    for account in accounts:
        aliases |= {account.email, account.email.partition("@")[0]}
    users: set[str] = set()
    for alias in aliases - {""}:
        users |= users_of(db, forge_url=causes.forge_url, account_id=None, login=alias)
    for account in accounts:
        users |= users_of(db, forge_url=causes.forge_url, account_id=account.id, login=account.login)
    return frozenset(users)


def _strangers_among(
    db: sqlite3.Connection, causes: Causes, accounts: Sequence[ForgeAccount]
) -> tuple[ForgeAccount, ...]:
    """Return the accounts that belong to no known user. Records with the same id count as one account."""
    known = {account for account in accounts if _belongs_to_user(db, causes, account)}
    known_ids = {account.id for account in known if account.id}
    return tuple(account for account in accounts if account not in known and account.id not in known_ids)


def _belongs_to_user(db: sqlite3.Connection, causes: Causes, account: ForgeAccount) -> bool:
    """Return whether an account belongs to a known user.

    A matching email address does not count, because people choose it themselves. Nor does the matching name of a user
    who is linked to a different account at that provider.
    """
    # `owners_of` requires a linked account, or a name that is exactly the login. Older masters use `users_of`, which
    # also accepts similar and former names.
    find_users = owners_of if command_version(db) >= versions.POSITIVE_ANSWERS_SINCE else users_of
    return any(
        not has_other_account(db, user, forge_url=causes.forge_url, account_id=account.id, login=account.login)
        for user in find_users(db, forge_url=causes.forge_url, account_id=account.id, login=account.login)
    )


def _why_incomplete(git: GitFacts | None, causes: Causes, strangers: Sequence[ForgeAccount]) -> str:
    """Explain why some initiators may be unknown, or return "" if all are known."""
    if _is_closed_by_unknown_account(git):
        return "it is not known who closed the pull request"
    # `has_gap`: some pushes can no longer be identified. Not `is_traced`: the provider has not reported some pushes.
    if causes.has_gap or not causes.is_traced:
        return f"it is not known who {'pushed' if causes.repository_id else 'had the webhook called'}"
    if strangers:
        logins = sorted({account.login or "(deleted)" for account in strangers})
        text = f"it is not known which user has the account {' or '.join(logins)} at the forge"
        return text[: limits.REASON_CHARS_MAX]
    if causes.lacks_authors:
        return "a service account pushed, and the Git provider has not reported whose pull requests it merged"
    return ""


def _is_closed_by_unknown_account(git: GitFacts | None) -> bool:
    """Return whether the run is for a closed pull request, and its event does not say who merged it."""
    if git is None or git.event is not GitEvent.PULL_REQUEST_CLOSED or git.pull_request is None:
        return False
    return not (git.pull_request.is_merged and git.sender)
