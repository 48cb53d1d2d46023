"""Determines and records a run's initiators ("starters"): everyone who caused it in any way.

An initiator does not count as the independent second person for the run's approvals. Naming too many is therefore
safe, and naming too few is not. Initiators come from two sources:

- The run's row names Pistage users: its `owner`, the other users who have seen the owner's credential (`known_by`), and
  the initiators of the runs that it retries or follows (`earlier_owners`).
- The run's `Causes` name accounts at the Git provider: those that pushed, and the authors of the pull requests that the
  pushes merged. `provider_initiators` maps these accounts to users.

A rollback has rules of its own, which are in `rollback_initiators`.
"""

from __future__ import annotations

import json
import sqlite3
from typing import Any, Final, NamedTuple

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.machine import push_attribution as pushes
from pistage.core.machine.access.linked_accounts import has_other_account
from pistage.core.machine.access.rows import credential_holders
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.provider_initiators import initiators_at_provider
from pistage.core.machine.runs.rollback_initiators import initiators_of_rollback
from pistage.core.model import Starter
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.pushes import Causes, ForgeAccount
from pistage.core.values.stable_unicode import stable_lower
from pistage.value import Frozen, replace

# How a run was started, as a `Starter`, or NULL if that is not recorded.
_KIND: Final = "IIF(json_valid(started_by), json_extract(started_by, '$.kind'), NULL)"
# The last column is the run's `GitFacts` as JSON, or NULL if the run belongs to no repository.
_STARTED: Final = f"""
SELECT owner, known_by, earlier_owners, {_KIND},
  IIF(repository_id IS NOT NULL AND json_valid(plan), json_extract(plan, '$.git'), NULL)
FROM run WHERE id = ?
"""
# Selects a `_RunSource`.
_CAUSES: Final = f"SELECT causes, {_KIND}, repository_id, git_ref, git_commit, created_at FROM run WHERE id = ?"
_SCHEDULE: Final = """
SELECT schedule.owner, schedule.known_by, schedule.causes, run.repository_id, git_ref, git_commit
FROM run JOIN schedule ON schedule.project = run.project WHERE run.id = ? AND schedule.name = ?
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
    owner, known_by, earlier_owners, kind, git_json = db.execute(_STARTED, (run_id,)).fetchone()
    names = {*credential_holders(owner, known_by), *json.loads(earlier_owners or "[]")}
    git: GitFacts | None = codec.from_json_or_none(GitFacts, git_json) if git_json else None
    event_logins: set[str] = set()
    if git is not None and (is_of_fork or kind in {Starter.REPOSITORY, Starter.SCHEDULE}):
        event_logins = _logins_of(git, is_of_fork=is_of_fork)
        names = event_logins  # the users in the run's row may only have added the repository
    known_names = frozenset(names - {""})
    causes = causes_of(db, run_id)
    if causes is None:
        return Starters(known_names)
    at_provider = initiators_at_provider(db, causes, git, event_logins, at=at, is_of_fork=is_of_fork)
    return Starters(
        at_provider.users | known_names,
        unknown=at_provider.why_incomplete,
        awaited_until=0 if is_of_fork else causes.awaited_until,
        causes=causes,
        strangers=at_provider.strangers,
    )


def starters_of_rollback(db: sqlite3.Connection, task_id: tuple[str, int]) -> Starters | None:
    """Return the initiators for a task of a rollback, if the task succeeded in the run that the rollback repeats.

    For any other task, return None. It may never have been approved, so `starters_of` applies.
    """
    names = initiators_of_rollback(db, task_id)
    return None if names is None else Starters(names)


def causes_of(db: sqlite3.Connection, run_id: str) -> Causes | None:
    """Return the Git pushes known to have caused a run, with the accounts that made those pushes.

    If no pushes are recorded for a run that a webhook started, the result states that an unknown account caused the
    run. Return None if only Pistage users caused the run, or if the cluster does not record pushes yet.
    """
    if command_version(db) < versions.PUSHES_SINCE:
        return None
    run = _RunSource(*db.execute(_CAUSES, (run_id,)).fetchone())
    if (text := run.causes_json) is not None:
        # The Git provider may report pushes late, so add those that are known by now.
        return pushes.trace_causes(db, codec.from_json(Causes, text))
    if run.repository_id is not None:  # the run is older than the records, so only its last push can be found
        return pushes.of_last_push(db, run.repository_id, run.ref, run.commit, run.created_at)
    return Causes(has_gap=True) if run.kind == Starter.WEBHOOK else None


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
    # A span is one change of a ref from one commit to another.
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
    run = _RunSource(*tx.db.execute(_CAUSES, (run_id,)).fetchone())
    note_causes(tx, run_id, pushes.of_past_commit(tx.db, run.repository_id, run.ref, run.commit))


class _RunSource(NamedTuple):
    """How a run was started, and for which commit. Without a repository, that id, `ref` and `commit` may be NULL."""

    causes_json: str | None
    kind: str | None
    repository_id: Any
    ref: str
    commit: str
    created_at: int


def _logins_of(git: GitFacts, *, is_of_fork: bool) -> set[str]:
    """Return the logins of a pull request's author and, unless `is_of_fork`, of the event's sender."""
    logins = set()
    if git.pull_request and git.is_of_pull_request:
        logins.add(stable_lower(git.pull_request.author))
    if not is_of_fork:
        logins.add(stable_lower(git.sender))
    return logins - {""}
