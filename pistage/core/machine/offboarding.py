"""Offboards users: stops or transfers the triggers, credentials and other objects of a user who loses a role.

A "dependent" is an object that works only while its owner has a role, such as a repository, schedule, token or run.
Most dependents stop by themselves, because the role is checked whenever they are used. `_stop` does what remains.

The "leaver" is the user who loses the role, and the "heir" is the successor who takes over the leaver's dependents. A
role "lapses" when the user's groups expire, as opposed to an admin lowering it, which is a "demotion". Where a project
is expected, "" stands for the whole cluster.

A repository that belongs to an organization at its Git provider is "kept", and so are its runs. For example, if Ada
added `acme/shop` and her role lapses, it continues to work, because `acme` and not Ada decides who can push to it. A
demotion does stop it: after `note_demotion`, Ada's repositories in that project no longer count as kept.

The column `known_by` lists the users, other than the owner, who have seen an object's credential. The object depends on
the roles of all these "credential holders". `tx.decide` adds an audit log entry for a change that no user requested.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from pistage.core import commands as c
from pistage.core.access import Account, Role
from pistage.core.commands import versions
from pistage.core.machine import notices, sender_roles, takeovers
from pistage.core.machine.access import accounts, group_expiry, organizations, owners, rows
from pistage.core.machine.access.owners import Dependent, DependentKind
from pistage.core.machine.audited_settings import detail_of
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import cancellation
from pistage.errors import Code, PistageError
from pistage.value import Frozen, astuple

#: The key in a command's result that lists the fields of each `Dependent` that was stopped or transferred.
LOST: Final = "lost"
_TOKENS_FOR_OTHERS: Final = """
SELECT id, user, COALESCE(project, ''), owner FROM token WHERE owner != user AND ends_at > ? ORDER BY id
"""
_REPOSITORY_OWNERS: Final = "SELECT project, owner, known_by FROM repository ORDER BY project, name"


class _Leaver(Frozen):
    """A user whose roles a command may lower, as they were before that command."""

    account: Account
    dependent_rows: Sequence[Sequence[Any]]  # from the query `owners.DEPENDENTS`
    kept_ids: set[str]  # of the repositories and runs that are kept


def apply_with_offboarding(
    tx: Transaction, command: c.Command, carry_out: Callable[[Transaction, c.Command], dict[str, object]]
) -> dict[str, object]:
    """Apply a command with the function `carry_out`, then clean up after each user who lost a role through it.

    The user's triggers, credentials and other objects that need the lost role are stopped, or transferred to the
    successor that the command names.
    """
    sender_roles.refuse_unless_still_permitted(tx, command)
    if isinstance(command, c.RaiseVersion):
        _migrate_to(tx, command.command_version)
    changed_accounts = _accounts_changed_by(tx, command)
    if not changed_accounts or command_version(tx.db) < versions.OFFBOARDING_SINCE:
        return carry_out(tx, command)
    leavers = [_read_leaver(tx, account) for account in changed_accounts]
    result = carry_out(tx, command)
    heir = command.heir if isinstance(command, c.RemoveUser | c.RemoveMember) else ""  # "" if there is no successor
    lost: list[Dependent] = []
    for leaver in leavers:
        lost += _offboard(tx, command, leaver, heir)
    if not lost and not heir:
        return dict(result)
    return result | {LOST: [list(astuple(dependent)) for dependent in lost]}


def names_of(lost: Iterable[Sequence[Any]]) -> str | int | bool:
    """Format the objects that are affected when a user loses a role, such as schedules and webhooks, for the audit log.

    Each item of `lost` holds the fields of a `Dependent`. The result is a string; its wider type is that of any detail
    of an audit log entry.
    """
    titles = []
    for fields in lost:
        kind_project_and_name = fields[:3]
        titles.append(" ".join(filter(None, kind_project_and_name)))  # a cluster-wide object has no project
    return detail_of(titles)


def _read_leaver(tx: Transaction, account: Account) -> _Leaver:
    return _Leaver(
        account=account,
        dependent_rows=tx.db.execute(owners.DEPENDENTS, (account.name, tx.at)).fetchall(),
        kept_ids=organizations.kept_ids(tx.db, account.name),
    )


def _offboard(tx: Transaction, command: c.Command, leaver: _Leaver, heir: str) -> list[Dependent]:
    """Stop or transfer the dependents that one user has lost through `command`, and return them."""
    name = leaver.account.name
    account_after = rows.account_of(tx.db, name)  # None if the command removed the user
    if account_after is not None and command_version(tx.db) >= versions.ORGANIZATIONS_SINCE:
        for project in _demoted_in(command, account_after, leaver.dependent_rows):
            organizations.note_demotion(tx.db, name, project)
    # A dependent is lost if this command leaves it without the role that it needs, and it is not kept.
    lost = owners.stopped_dependents(
        leaver.dependent_rows,
        leaver.account,
        account_after,
        kept_before=leaver.kept_ids,
        kept_after=organizations.kept_ids(tx.db, name),
    )
    if heir:
        _refuse_unfit_heir(tx, heir, name, lost)
    if isinstance(command, c.LapseGroups) and account_after is not None:
        _note_lapse(tx, leaver.account, account_after, lost)
    reason = f"{name} was removed" if account_after is None else f"{name} has lost their role"
    for dependent in lost:
        if heir and dependent.is_transferable:
            _hand_over(tx, dependent, heir, reason)
        else:
            _stop(tx, dependent, reason)
    return lost


def _demoted_in(command: c.Command, after: Account, dependent_rows: Iterable[Sequence[Any]]) -> list[str]:
    """Return the projects in which an admin's command leaves the owner of a repository without the editor role.

    The role before the command does not matter. Even if it had already lapsed, a kept repository still works, and the
    demotion must stop it.

    Nor does it matter whether a repository is kept now. The Git provider may later confirm that it belongs to an
    organization, and that must not make it work again.
    """
    repositories = [
        dependent for dependent in map(Dependent.of, dependent_rows) if dependent.kind is DependentKind.REPOSITORY
    ]
    projects = {dependent.project for dependent in repositories if not dependent.is_allowed_to(after)}
    if isinstance(command, c.PutMember | c.RemoveMember):
        return sorted(projects & {command.project})
    return sorted(projects) if isinstance(command, c.SetOperator) else []


def _note_lapse(tx: Transaction, before: Account, after: Account, lost: list[Dependent]) -> None:
    """Add an audit log entry for each role that a user has lost because their groups expired."""
    if before.is_operator != after.is_operator:
        tx.decide("members.lapse", "", before.name, role=owners.OPERATOR, dependents=names_of(map(astuple, lost)))
    for project, role in before.roles.items():
        if after.roles.get(project) != role:
            stopped = names_of(astuple(dependent) for dependent in lost if dependent.project == project)
            tx.decide("members.lapse", project, before.name, role=role.value, dependents=stopped)


def _accounts_changed_by(tx: Transaction, command: c.Command) -> list[Account]:
    """Return the accounts whose roles the command may lower."""
    match command:
        case c.RemoveUser(name=name) | c.SetOperator(name=name) | c.PutMember(user=name) | c.RemoveMember(user=name):
            names = [name]
        case c.LinkAccount() | c.UnlinkAccount():
            names = [command.user]
        case c.LapseGroups():
            names = group_expiry.due(tx)
        case c.SyncSsoUser():
            names = [name for (name,) in tx.db.execute("SELECT name FROM user WHERE subject = ?", (command.subject,))]
        case _:
            return []
    accounts = (rows.account_of(tx.db, name) for name in names)
    return [account for account in accounts if account is not None]


def _refuse_unfit_heir(tx: Transaction, heir: str, leaver: str, lost: list[Dependent]) -> None:
    """Raise PistageError unless `heir` is another user, with the roles that all transferable dependents need."""
    if heir == leaver:
        raise PistageError(Code.INVALID, f"{leaver} cannot take over from themselves", hint="name another user")
    account = accounts.require_account(tx, heir)
    for dependent in lost:
        if not dependent.is_transferable or dependent.is_allowed_to(account):
            continue
        role = dependent.needs
        message = f"{heir} must be an {role} to take over the {dependent.kind} {dependent.name}; nothing was changed"
        if role == owners.OPERATOR:
            hint = f"pistage user set {heir} --operator"
        else:
            hint = f"pistage member add {heir} --role {role} --project {dependent.project}"
        raise PistageError(Code.CONFLICT, message, hint=hint)


def _stop(tx: Transaction, dependent: Dependent, reason: str) -> None:
    """Cancel a run, revoke a token, or drop a channel's pending notifications. Other dependents stop by themselves."""
    if dependent.kind is DependentKind.RUN:  # skip cleanup steps, which are also the user's code
        cancellation.cancel(tx, c.CancelRun(run_id=dependent.id, owner="cluster", reason=reason, is_final=True))
    elif dependent.kind is DependentKind.TOKEN:
        rows.remove_tokens(tx, "id = ?", (dependent.id,))
    elif dependent.kind is DependentKind.RECEIVER:
        notices.give_up_waiting(tx, dependent.project, dependent.name, f"its receiver has stopped: {reason}")


def _hand_over(tx: Transaction, dependent: Dependent, heir: str, reason: str) -> None:
    """Do the state machine's part of transferring a dependent to `heir`. There are three cases:

    - A repository, schedule or `after` rule gets its new owner here. The leaver knows no credential of it.
    - A run just continues, because the trigger that created it is transferred.
    - Any other dependent has a credential that the leaver knows, so it is stopped. The API then gives a
      webhook or token a new secret.
    """
    if dependent.kind in takeovers.KINDS:
        takeovers.hand_over(tx, dependent.kind, dependent.project, dependent.name, heir)
    elif dependent.kind is not DependentKind.RUN:
        _stop(tx, dependent, reason)


# --- migrations of the state of older masters ---


def _migrate_to(tx: Transaction, version: int) -> None:
    """Migrate the state when the cluster is upgraded to a command version that has new offboarding rules."""
    old_version = command_version(tx.db)
    if old_version < versions.OFFBOARDING_SINCE <= version:
        _revoke_left_behind(tx)
    if old_version < versions.ORGANIZATIONS_SINCE <= version:
        _keep_repositories_stopped(tx)


def _keep_repositories_stopped(tx: Transaction) -> None:
    """Treat each owner of a stopped repository as demoted, because older masters recorded no demotions."""
    for project, owner, known_by in tx.db.execute(_REPOSITORY_OWNERS).fetchall():
        for name in rows.credential_holders(owner, known_by):
            if not owners.has_role(tx, name, project, Role.EDITOR):
                organizations.note_demotion(tx.db, name, project)


def _revoke_left_behind(tx: Transaction) -> None:
    """Revoke the tokens that an admin created for other users, if that admin has since lost their role.

    Older masters left such tokens valid, so this runs once when the cluster is upgraded.
    """
    for token_id, user, project, maker in tx.db.execute(_TOKENS_FOR_OTHERS, (tx.at,)).fetchall():
        if not owners.has_role(tx, maker, project, Role.ADMIN):
            rows.remove_tokens(tx, "id = ?", (token_id,))
            tx.decide("tokens.remove", project, token_id, user=user, reason=f"its maker {maker} has lost their role")
