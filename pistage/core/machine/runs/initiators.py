"""Determines a run's initiators ("starters"): everyone who caused it in any way.

An initiator does not count as the independent second person for the run's approvals. Naming too many is therefore
safe, and naming too few is not.

Initiators come from two sources:

- The run's row names Pistage users: its `owner`, the other users who have seen the owner's credential (`known_by`), and
  the initiators of the runs that it retries or follows (`earlier_owners`).
- The run's `Causes` name accounts at the Git provider: the accounts that pushed, and the authors of the pull requests
  that were merged by those pushes.

Accounts are mapped to users. An account that maps to no user is a "stranger".

`Causes` has one "span" for each change of a ref from one commit to another. The Git provider may report the pushes of
a span late, so `pushes.trace_causes` adds those that are known by now. `is_traced` means that the pushes of all spans
are known. `has_gap` means that there were further pushes, which can no longer be identified. `lacks_authors` means that
the authors of merged pull requests are still missing, and `awaited_until` is how long to wait for the provider.

All masters must decide alike, so a newer rule applies only from the command version that introduced it. Each constant
in `versions` is named after one feature of its version, which need not be the rule that it guards here.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from pistage.core import codec, limits
from pistage.core.approvals import ApprovalTerms, Approver
from pistage.core.commands import versions
from pistage.core.machine import push_attribution as pushes
from pistage.core.machine.access.linked_accounts import has_other_account, owners_of, users_of
from pistage.core.machine.access.rows import credential_holders
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.model import Starter
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.pushes import Causes, ForgeAccount
from pistage.value import Frozen, replace

# How a run was started, as a `Starter`, or NULL if that is not recorded.
_KIND: Final = "IIF(json_valid(started_by), json_extract(started_by, '$.kind'), NULL)"
# The last column is the run's `GitFacts` as JSON, or NULL if the run belongs to no repository.
_STARTED: Final = f"""
SELECT owner, known_by, earlier_owners, {_KIND},
  IIF(repository_id IS NOT NULL AND json_valid(plan), json_extract(plan, '$.git'), NULL)
FROM run WHERE id = ?
"""
_CAUSES: Final = f"SELECT causes, {_KIND}, repository_id, git_ref, git_commit, created_at FROM run WHERE id = ?"
_SCHEDULE: Final = """
SELECT schedule.owner, schedule.known_by, schedule.causes, run.repository_id, git_ref, git_commit
FROM run JOIN schedule ON schedule.project = run.project WHERE run.id = ? AND schedule.name = ?
"""
# Selects who asked for a rollback. ?1 is the rollback's run, and ?2 a task's position.
#
# For example, run A (the "original") deployed a release, run B rolls back to it, and run C retries B. The `retry_of` of
# C is B, and that of B is A. `chain` starts at ?1 = C and follows `retry_of` up to B, the first rollback run.
#
# `is_first` marks B. `deployment.age` is not a duration but a deployment's id: B's deployment has its own id there, and
# its retries keep that value.
#
# 1. The first SELECT yields the run ?1, if it has a deployment that is a rollback.
# 2. The SELECT after UNION adds the rollback run that a row retries, unless that row is B already.
# 3. The main SELECT returns the owners of each run in the chain. Its third column is A's id in the row of B, and NULL
#    in the others.
# 4. EXISTS reads `chain` anew, to get from B to A's task at ?2. There are no rows unless that task succeeded.
_ROLLBACK: Final = """
WITH RECURSIVE chain (retry_of, owner, known_by, is_first) AS (
  SELECT retry_of, owner, known_by, age = deployment.id FROM run
  JOIN deployment ON run_id = run.id AND is_rollback WHERE run.id = ?1
  UNION SELECT run.retry_of, run.owner, run.known_by, age = deployment.id FROM chain
  JOIN run ON run.id = chain.retry_of AND NOT is_first JOIN deployment ON run_id = run.id AND is_rollback
)
SELECT owner, known_by, IIF(is_first, retry_of, NULL) FROM chain WHERE EXISTS (
  SELECT 1 FROM chain JOIN task ON run_id = retry_of WHERE is_first AND position = ?2 AND state = 'succeeded')
"""
# Selects the approval that a deployment got in the original run. ?1 is the rollback's run, ?2 is the task's position in
# both runs, and ?3 is the original run. There is no row unless the task is a rollback in ?1. An approval with inputs
# does not count, because the next approver could enter different inputs.
_EARLIER_APPROVAL: Final = """
SELECT approver, terms FROM approval WHERE run_id = ?3 AND position = ?2 AND state = 'approved' AND inputs = '{}'
AND EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND position = ?2 AND is_rollback)
"""
# Stores a schedule's creators in one of its runs: the schedule's owner, and the other users who have seen that owner's
# credential. The parameters are the creators as JSON, the run's id, and two that test whether the run lacks a creator:
# - `owner != ?`: the run's owner is not the schedule's owner.
# - The last `?`: true if other users have seen the credential.
_ADD_CREATORS: Final = "UPDATE run SET earlier_owners = ? WHERE id = ? AND (owner != ? OR ?)"


class Starters(Frozen, kw_only=False):
    """Everyone who caused a run (its initiators), for example by submitting it or by pushing its commit.

    `names` holds user names and Git provider logins. If the list may be incomplete, `unknown` explains why; otherwise
    it is "".
    """

    names: frozenset[str]
    unknown: str = ""
    awaited_until: int = 0  # until this time, the Git provider may still report more initiators; 0 if none are awaited
    causes: Causes = Causes()
    strangers: tuple[ForgeAccount, ...] = ()  # the accounts that match no user, if nothing else is unknown

    def are_other_than(self, db: sqlite3.Connection, user: str) -> bool:
        """Return whether the linked accounts of a user prove that the unknown initiators are other people."""
        return bool(self.strangers) and all(
            has_other_account(db, user, forge_url=self.causes.forge_url, account_id=one.id, login=one.login)
            for one in self.strangers
        )


def starters_of(db: sqlite3.Connection, run_id: str, *, at: int, is_of_fork: bool = False) -> Starters:
    """Return the users who caused a run, so that approval rules can stop them from approving their own run.

    If the approval is for running a fork's commit, set `is_of_fork`: only the pull request's author then counts. Adding
    a repository makes a user the owner of the repository's runs, but does not count as causing them.
    """
    owner, known_by, earlier_owners, kind, facts = db.execute(_STARTED, (run_id,)).fetchone()
    names = {*credential_holders(owner, known_by), *json.loads(earlier_owners or "[]")}
    logins = set()
    git: GitFacts | None = codec.from_json_or_none(GitFacts, facts) if facts else None
    if git is not None and (is_of_fork or kind in {Starter.REPOSITORY, Starter.SCHEDULE}):
        logins = _logins_of(git, is_of_fork=is_of_fork)
        names = logins  # they replace all names from the run's row, whose users may only have added the repository
    if (causes := causes_of(db, run_id)) is None:
        return Starters(frozenset(names - {""}))
    at_provider = _starters_at_provider(db, causes, git, logins, at=at, is_of_fork=is_of_fork)
    return replace(at_provider, names=at_provider.names | (names - {""}))


def _starters_at_provider(
    db: sqlite3.Connection, causes: Causes, git: GitFacts | None, logins: set[str], *, at: int, is_of_fork: bool
) -> Starters:
    """Map the Git provider's accounts that caused a run to users, and determine what remains unknown.

    `logins` are those that the run's event names. For a fork, that is only the pull request's author. The other
    accounts that pushed are then ignored, so the result is complete and no report from the provider is awaited.
    """
    pushers = list(causes.accounts)
    if is_of_fork:
        pushers = [one for one in pushers if one.login.lower() in logins]
    is_of_bot = pushes.has_service_account(db, causes.forge_url, pushers)
    strangers = _strangers_of(db, causes, pushers, is_of_bot=is_of_bot)
    unknown = "" if is_of_fork else _why_incomplete(git, causes, strangers)

    do_authors_count = _do_authors_count(causes, at, is_of_bot=is_of_bot, is_incomplete=bool(unknown))
    accounts = [*pushers, *causes.authors] if do_authors_count else pushers
    users = _users_by_alias(db, causes, logins, accounts)
    for account in accounts:
        users |= _users_of(db, causes, account)

    # A user can rule out being one of the strangers (`are_other_than`). That helps only if nothing else is unknown.
    is_nothing_else_unknown = not _why_incomplete(git, causes, strangers=())
    return Starters(
        frozenset(users),
        unknown=unknown,
        awaited_until=0 if is_of_fork else causes.awaited_until,
        causes=causes,
        strangers=strangers if is_nothing_else_unknown else (),
    )


def _strangers_of(
    db: sqlite3.Connection, causes: Causes, pushers: Sequence[ForgeAccount], *, is_of_bot: bool
) -> tuple[ForgeAccount, ...]:
    """Return the strangers among `pushers` and, after a bot's merge, among the authors of the merged pull requests."""
    if is_of_bot and command_version(db) >= versions.POSITIVE_ANSWERS_SINCE:
        return _unmatched(db, causes, [*pushers, *causes.authors])
    return _unmatched(db, causes, pushers)


def starters_of_rollback(db: sqlite3.Connection, task_id: tuple[str, int]) -> Starters | None:
    """Return the initiators for a task of a rollback, which repeats an earlier run (the "original").

    - If the task succeeded in the original run, only the users who asked for the rollback are initiators.
    - If, in addition, a second person approved it there, nobody is an initiator, so that anyone may approve it again.
    - For any other task, return None. It may never have been approved, so the original run's initiators still count.
    """
    version = command_version(db)
    if version < versions.ENVIRONMENT_RULES_SINCE:
        return None
    rows = db.execute(_ROLLBACK, task_id).fetchall()
    if not rows:
        return None
    if version >= versions.PAUSES_SINCE and any(_was_approved(db, task_id, original) for _, _, original in rows):
        return Starters(frozenset())
    requesters: set[str] = set()
    for owner, known_by, _original in rows:
        requesters.update(credential_holders(owner, known_by))
    return Starters(frozenset(requesters))


def _was_approved(db: sqlite3.Connection, task_id: tuple[str, int], original: str | None) -> bool:
    """Return whether a second person has approved, in the run `original`, the deployment that a rollback repeats.

    Only one row of `_ROLLBACK` names the original run. The others have None, for which the result is False.
    """
    if (row := db.execute(_EARLIER_APPROVAL, (*task_id, original)).fetchone()) is None:
        return False
    approver, terms = row
    who: Approver = codec.from_json(Approver, approver)
    return who.is_person and not who.is_named_in(codec.from_json(ApprovalTerms, terms).starters)


def causes_of(db: sqlite3.Connection, run_id: str) -> Causes | None:
    """Return the Git pushes known to have caused a run, with the accounts that made those pushes.

    If no pushes are recorded for a run that a webhook started, the result states that an unknown account caused the
    run. Return None if only Pistage users caused the run, or if the cluster does not record pushes yet.
    """
    if command_version(db) < versions.PUSHES_SINCE:
        return None
    text, kind, repository_id, ref, commit, at = db.execute(_CAUSES, (run_id,)).fetchone()
    if text is not None:
        return pushes.trace_causes(db, codec.from_json(Causes, text))
    if repository_id is not None:  # the run was created before the upgrade
        return pushes.of_last_push(db, repository_id, ref, commit, at)  # earlier pushes cannot be traced any more
    return Causes(has_gap=True) if kind == Starter.WEBHOOK else None


def note_causes(tx: Transaction, run_id: str, causes: Causes | None) -> None:
    """Store in a run's own row which pushes caused it, because the run may outlive the repository's records of those
    pushes.
    """
    if causes is not None:
        tx.db.execute("UPDATE run SET causes = ? WHERE id = ?", (codec.to_json(Causes, causes), run_id))


def note_merges_read(tx: Transaction, run_id: str) -> set[str]:
    """Record that the authors of all pull requests behind a run are known, and return the refs that this affects."""
    if tx.db.execute(_CAUSES, (run_id,)).fetchone() is None:  # there is no such run
        return set()
    causes = causes_of(tx.db, run_id)
    if causes is None:
        return set()
    spans = tuple(replace(span, are_authors_known=True) if span.lacks_authors else span for span in causes.spans)
    note_causes(tx, run_id, replace(causes, spans=spans))
    return {span.ref for span in spans}


def note_schedule(tx: Transaction, run_id: str, name: str) -> None:
    """Record the creator of the schedule `name` among the users who caused one of the schedule's runs.

    The creator then cannot be the run's independent approver, even if the run was started manually. If the schedule is
    declared in a repository, the accounts that pushed the declaration are recorded instead.
    """
    row = tx.db.execute(_SCHEDULE, (run_id, name)).fetchone()
    if row is None or command_version(tx.db) < versions.PUSHES_SINCE:
        return
    owner, known_by, schedule_causes, repository_id, ref, commit = row
    if repository_id is None:
        creators = codec.canonical_json(credential_holders(owner, known_by))
        tx.db.execute(_ADD_CREATORS, (creators, run_id, owner, known_by is not None))
        return
    # Two sets of pushes count: those that brought the run's commit to its ref, and those that declared the schedule.
    of_commit = pushes.of_commit(tx.db, repository_id, ref, commit, tx.at)
    if schedule_causes is None:  # it is unknown who pushed the declaration
        of_declaration = replace(of_commit, has_gap=True)
    else:
        of_declaration = pushes.trace_causes(tx.db, codec.from_json(Causes, schedule_causes))
    note_causes(tx, run_id, pushes.merge_causes(of_commit, of_declaration))


def note_manual_start(tx: Transaction, run_id: str) -> None:
    """Record that the accounts which pushed a manual run's commit are among those who caused the run.

    Like the user who started the run, these accounts then cannot be the run's independent approver. `of_past_commit`
    finds them even if the ref has moved on to another commit.
    """
    _, _, repository_id, ref, commit, _ = tx.db.execute(_CAUSES, (run_id,)).fetchone()
    note_causes(tx, run_id, pushes.of_past_commit(tx.db, repository_id, ref, commit))


def _logins_of(git: GitFacts, *, is_of_fork: bool) -> set[str]:
    """Return the logins of a pull request's author and, unless `is_of_fork`, of the event's sender."""
    logins = set()
    if git.pull_request and git.is_of_pull_request:
        logins.add(git.pull_request.author.lower())
    if not is_of_fork:
        logins.add(git.sender.lower())
    return logins - {""}


def _unmatched(db: sqlite3.Connection, causes: Causes, accounts: Sequence[ForgeAccount]) -> tuple[ForgeAccount, ...]:
    """Return the accounts that belong to no known user. Records with the same id count as one account."""
    known = {one for one in accounts if _is_known(db, causes, one)}
    known_ids = {one.id for one in known if one.id}
    return tuple(one for one in accounts if one not in known and one.id not in known_ids)


def _users_by_alias(
    db: sqlite3.Connection, causes: Causes, logins: set[str], accounts: Sequence[ForgeAccount]
) -> set[str]:
    """Return the users who match one of the `logins`, or an account's email address or its local part.

    Users choose their own email addresses, so a match by email is only used to exclude more approvers. An account that
    matches a user only by email still counts as unknown.
    """
    aliases = set(logins)
    for account in accounts:
        aliases |= {account.email, account.email.partition("@")[0]}
    users: set[str] = set()
    for alias in aliases - {""}:
        users |= users_of(db, forge_url=causes.forge_url, account_id=None, login=alias)
    return users


def _users_of(db: sqlite3.Connection, causes: Causes, account: ForgeAccount) -> frozenset[str]:
    """Return all users who might own an account. Similar and former names match too, so there may be too many."""
    return users_of(db, forge_url=causes.forge_url, account_id=account.id, login=account.login)


def _is_known(db: sqlite3.Connection, causes: Causes, account: ForgeAccount) -> bool:
    """Return whether an account at the Git provider belongs to a known user.

    A user whose name matches does not count if they are linked to a different account at that provider.
    """
    # `owners_of` requires a linked account, or a name that is exactly the login. Older masters use `users_of`, which
    # also accepts similar and former names, and all masters must decide alike.
    find = owners_of if command_version(db) >= versions.POSITIVE_ANSWERS_SINCE else users_of
    return any(
        not has_other_account(db, user, forge_url=causes.forge_url, account_id=account.id, login=account.login)
        for user in find(db, forge_url=causes.forge_url, account_id=account.id, login=account.login)
    )


def _do_authors_count(causes: Causes, at: int, *, is_of_bot: bool, is_incomplete: bool) -> bool:
    """Return whether the authors of merged pull requests are initiators, in addition to whoever merged them.

    They are if a bot or an unknown account merged, because an author may have triggered that merge.
    """
    if is_of_bot:
        return True
    # While the provider may still report who merged, do not add the authors. That report could not remove them again.
    may_still_be_reported = at < causes.awaited_until
    return is_incomplete and not may_still_be_reported


def _why_incomplete(git: GitFacts | None, causes: Causes, strangers: Sequence[ForgeAccount]) -> str:
    """Explain why some initiators may be unknown, or return "" if all are known."""
    stranger_logins = sorted({one.login or "(deleted)" for one in strangers})
    return _unknown_closer(git) or _unknown_text(causes, stranger_logins)


def _unknown_closer(git: GitFacts | None) -> str:
    """Return an explanation if the run is for a closed pull request whose closer is unknown, or else ""."""
    if git is None or git.event is not GitEvent.PULL_REQUEST_CLOSED or git.pull_request is None:
        return ""
    is_merged_by_known_account = git.pull_request.is_merged and git.sender
    return "" if is_merged_by_known_account else "it is not known who closed the pull request"


def _unknown_text(causes: Causes, strangers: list[str]) -> str:
    """Return why the initiators may be incomplete, or "" if all are known. `strangers` are the unmatched logins."""
    if causes.has_gap or not causes.is_traced:
        return f"it is not known who {'pushed' if causes.repository_id else 'had the webhook called'}"
    if causes.lacks_authors and not strangers:
        return "a service account pushed, and the Git provider has not reported whose pull requests it merged"
    text = f"it is not known which user has the account {' or '.join(strangers)} at the forge" if strangers else ""
    return text[: limits.REASON_CHARS_MAX]
