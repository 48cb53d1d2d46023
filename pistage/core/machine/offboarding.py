"""Offboards users: stops or transfers the triggers, credentials and other objects of a user who loses a role.

A "dependent" is an object that works only while its owner has a role, such as a repository, schedule, token or run.
Most dependents stop by themselves, because the role is checked whenever they are used. `_end` does what remains.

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
from pistage.core.access import RESERVED_NAMES, Account, Role
from pistage.core.commands import versions
from pistage.core.machine import notices, takeovers
from pistage.core.machine.access import accounts, group_expiry, organizations, owners, rows
from pistage.core.machine.access.owners import Dependent, DependentKind
from pistage.core.machine.audited_settings import detail_of
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import cancellation
from pistage.errors import Code, PistageError
from pistage.value import astuple

#: The key in a command's result that lists the fields of each `Dependent` that was stopped or transferred.
LOST: Final = "lost"
_TOKENS_FOR_OTHERS: Final = """
SELECT id, user, COALESCE(project, ''), owner FROM token WHERE owner != user AND ends_at > ? ORDER BY id
"""
# The last column is true if a user submitted the run's pipeline file, so that it does not come from a repository.
_RETRIED: Final = "SELECT project, owner, known_by, repository_id IS NULL FROM run WHERE id = ?"
_REPOSITORY_OWNERS: Final = "SELECT project, owner, known_by FROM repository ORDER BY project, name"
# The present name of the user who was called ?1. That is ?1 itself unless it is a former name.
_CURRENT_NAME: Final = "SELECT COALESCE((SELECT user FROM former_user WHERE name = ?1), ?1)"


def apply_with_offboarding(
    tx: Transaction, command: c.Command, carry_out: Callable[[Transaction, c.Command], dict[str, object]]
) -> dict[str, object]:
    """Apply a command with the function `carry_out`, then clean up after each user who lost a role through it.

    The user's triggers, credentials and other objects that need the lost role are stopped, or transferred to the
    successor that the command names.
    """
    _refuse_for_leaver(tx, command)
    if isinstance(command, c.RaiseVersion):
        _prepare_version(tx, command.command_version)
    leavers = _accounts_changed_by(tx, command)
    if not leavers or command_version(tx.db) < versions.OFFBOARDING_SINCE:
        return carry_out(tx, command)
    # Read each user's dependents before the command changes anything, to compare them with the roles afterwards.
    dependents = {one.name: tx.db.execute(owners.DEPENDENTS, (one.name, tx.at)).fetchall() for one in leavers}
    kept = {one.name: organizations.kept_ids(tx.db, one.name) for one in leavers}
    value = carry_out(tx, command)
    heir = command.heir if isinstance(command, c.RemoveUser | c.RemoveMember) else ""  # "" if there is no successor
    all_lost: list[Dependent] = []
    for account in leavers:
        all_lost += _offboard(tx, command, account, dependents[account.name], kept_before=kept[account.name], heir=heir)
    extra: dict[str, object] = {}
    if all_lost or heir:
        extra[LOST] = [list(astuple(one)) for one in all_lost]
    return value | extra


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


def _offboard(
    tx: Transaction,
    command: c.Command,
    before: Account,
    found: Sequence[Sequence[Any]],
    *,
    kept_before: set[str],
    heir: str,
) -> list[Dependent]:
    """Stop or transfer the dependents that one user has lost through `command`, and return them.

    `before` is the user's account, and `found` has the rows of their dependents. Both were read before the command.
    """
    after = rows.account_of(tx.db, before.name)  # None if the command removed the user
    if after is not None and command_version(tx.db) >= versions.ORGANIZATIONS_SINCE:
        for project in _demoted_in(command, after, found):
            organizations.note_demotion(tx.db, before.name, project)
    kept_after = organizations.kept_ids(tx.db, before.name)
    # A dependent is lost if this command leaves it without the role that it needs, and it is not kept.
    lost = owners.stopped_dependents(found, before, after, kept_before=kept_before, kept_after=kept_after)
    if heir:
        _refuse_unfit_heir(tx, heir, before.name, lost)
    if isinstance(command, c.LapseGroups) and after is not None:
        _note_lapse(tx, before, after, lost)
    reason = f"{before.name} was removed" if after is None else f"{before.name} has lost their role"
    _stop_or_hand_over(tx, lost, heir, reason)
    return lost


def _stop_or_hand_over(tx: Transaction, lost: list[Dependent], heir: str, reason: str) -> None:
    for one in lost:
        if heir and one.is_transferable:
            _hand_over(tx, one, heir, reason)
        else:
            _end(tx, one, reason)


def _prepare_version(tx: Transaction, version: int) -> None:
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


def _demoted_in(command: c.Command, after: Account, found: Iterable[Sequence[Any]]) -> list[str]:
    """Return the projects in which an admin's command leaves the owner of a repository without the editor role.

    `found` holds the rows of the user's dependents.

    The role before the command does not matter. Even if it had already lapsed, a kept repository still works, and the
    demotion must stop it.

    Nor does it matter whether a repository is kept now. The Git provider may later confirm that it belongs to an
    organization, and that must not make it work again.
    """
    repositories = [one for one in map(Dependent.of, found) if one.kind is DependentKind.REPOSITORY]
    projects = {one.project for one in repositories if not one.is_allowed_to(after)}
    if isinstance(command, c.PutMember | c.RemoveMember):
        return sorted(projects & {command.project})
    return sorted(projects) if isinstance(command, c.SetOperator) else []


def _note_lapse(tx: Transaction, before: Account, after: Account, lost: list[Dependent]) -> None:
    """Add an audit log entry for each role that a user has lost because their groups expired."""
    if before.is_operator != after.is_operator:
        tx.decide("members.lapse", "", before.name, role=owners.OPERATOR, dependents=names_of(map(astuple, lost)))
    for project, role in before.roles.items():
        if after.roles.get(project) != role:
            stopped = names_of(astuple(one) for one in lost if one.project == project)
            tx.decide("members.lapse", project, before.name, role=role.value, dependents=stopped)


def _refuse_for_leaver(tx: Transaction, command: c.Command) -> None:
    """Raise PistageError `forbidden` if a command's sender has lost the required role since sending it.

    A retry has a second check. If the user who submitted the original pipeline file may no longer start runs, the
    sender of the retry must be an editor.
    """
    match command:
        case c.SubmitRun() | c.SubmitRuns():
            sender = command.owner
            is_refused = _lacks(tx, command.owner, command.project, Role.RUNNER)
        case c.CreateToken() if command.owner != command.user:
            sender = command.owner
            is_refused = _lacks(tx, command.owner, command.project or "", Role.ADMIN)
        case c.TakeOver():
            sender = command.owner
            is_refused = _lacks(tx, command.owner, command.project, Role.ADMIN)
        case c.MakeLoginLink() if command.inviter:
            sender = command.inviter
            is_refused = _lacks(tx, command.inviter, project="", role=Role.ADMIN)
        case c.RetryRun() if run := tx.db.execute(_RETRIED, (command.retry_of,)).fetchone():
            project, owner, known_by, is_submitted = run
            if is_submitted:
                _refuse_retry_of_leaver(tx, command.owner, project, rows.credential_holders(owner, known_by))
            sender = command.owner
            is_refused = _lacks(tx, command.owner, project, Role.RUNNER)
        case _:
            return
    if is_refused:
        raise PistageError(Code.FORBIDDEN, f"{sender} has lost their role just now", hint="see pistage whoami")


def _refuse_retry_of_leaver(tx: Transaction, sender: str, project: str, submitters: list[str]) -> None:
    """Require the editor role of `sender` if one of the original run's `submitters` may no longer start runs."""
    names = [tx.db.execute(_CURRENT_NAME, (name,)).fetchone()[0] for name in submitters]
    leaver = next((name for name in names if _lacks(tx, name, project, Role.RUNNER)), None)
    if leaver is not None and _lacks(tx, sender, project, Role.EDITOR):
        message = f"this run is of {leaver}, who has lost their role, so only an editor may retry it"
        raise PistageError(Code.FORBIDDEN, message, hint="ask an editor to review the pipeline file and retry it")


def _lacks(tx: Transaction, owner: str, project: str, role: Role) -> bool:
    """Return whether a user lacks a role.

    The result is always False for a reserved name, such as `cluster`, and while any master is too old for offboarding.
    """
    if owner in RESERVED_NAMES or owners.has_role(tx, owner, project, role):
        return False
    return command_version(tx.db) >= versions.OFFBOARDING_SINCE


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
    for one in lost:
        if one.is_transferable and not one.is_allowed_to(account):
            hint = f"pistage member add {heir} --role {one.needs} --project {one.project}"
            raise PistageError(
                Code.CONFLICT,
                f"{heir} must be an {one.needs} to take over the {one.kind} {one.name}; nothing was changed",
                hint=f"pistage user set {heir} --operator" if one.needs == owners.OPERATOR else hint,
            )


def _end(tx: Transaction, one: Dependent, reason: str) -> None:
    """Cancel a run, revoke a token, or drop a channel's pending notifications. Other dependents stop by themselves."""
    if one.kind is DependentKind.RUN:  # skip cleanup steps, which are also the user's code
        cancellation.cancel(tx, c.CancelRun(run_id=one.id, owner="cluster", reason=reason, is_final=True))
    elif one.kind is DependentKind.TOKEN:
        rows.remove_tokens(tx, "id = ?", (one.id,))
    elif one.kind is DependentKind.RECEIVER:
        notices.give_up_waiting(tx, one.project, one.name, f"its receiver has stopped: {reason}")


def _hand_over(tx: Transaction, one: Dependent, heir: str, reason: str) -> None:
    """Do the state machine's part of transferring a dependent to `heir`. There are three cases:

    - A repository, schedule or `after` rule gets its new owner here. The leaver knows no credential of it.
    - A run just continues, because the trigger that created it is transferred.
    - Any other dependent has a credential that the leaver knows. It is stopped until the leader creates a new one.
    """
    if one.kind in takeovers.KINDS:
        takeovers.hand_over(tx, one.kind, one.project, one.name, heir)
    elif one.kind is not DependentKind.RUN:
        _end(tx, one, reason)
