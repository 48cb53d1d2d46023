"""Records identity data from Git providers: a repository's id, who pushed to its refs, and deleted branches.

A ref that is deleted and created again is a different ref, possibly someone else's. It must not inherit the old one's
rights, caches or reusable results. `ref_history` recognizes such a ref, and this module invalidates the old one.

A "suspended" branch loses the secrets that are restricted to it, until an admin "renews" it. The commits that arrived
up to the suspension's time `trusted_until` keep their rights. A branch is suspended when it is deleted, when it loses
its protection, or, with older masters, when it moves to another commit and no recorded push explains that.

A repository's "standing" says what its URL leads to now: the SAME repository, that repository TRANSFERRED to another
owner, or another one (REPLACED). The standing is UNCONFIRMED while the provider reports no id.
"""

from __future__ import annotations

import json
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import commit_statuses, deployments, status_scopes, suspensions, task_results
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import ref_history
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository, repository_with_id
from pistage.core.machine.runs import approval_requests, artifacts_and_caches, initiators
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.addresses import has_same_owner
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.settings import FORMER_URLS_KEPT, Repository
from pistage.errors import Code, PistageError
from pistage.value import replace

_SET_ID_AND_STANDING: Final = "UPDATE repository SET forge_id = ?, standing = ? WHERE id = ?"
_NOTE_ORGANIZATION: Final = "UPDATE repository SET organization_id = ? WHERE id = ?"
_FORGE_URL: Final = "SELECT json_extract(spec, '$.url') FROM forge WHERE project = ? AND name = ?"
_RENAME: Final = "UPDATE repository SET spec = ?, fence = ? WHERE id = ?"
_ADD_PUSH: Final = """
INSERT OR IGNORE INTO push (repository_id, ref, commit_id, former_id, account, is_author, at)
VALUES (?, ?, ?, ?, ?, ?, ?)
"""
#: Deletes the pushes of the repository ?1 beyond about the newest ?2.
_FORGET_OLD_PUSHES: Final = """
DELETE FROM push WHERE repository_id = ?1 AND at < (
  SELECT at FROM push WHERE repository_id = ?1 ORDER BY at DESC LIMIT 1 OFFSET ?2)
"""
#: Selects the runs of a commit whose pusher (`sender`) is unknown. Scheduled runs are left out.
_RUNS_WITHOUT_SENDER: Final = """
SELECT id, plan FROM run WHERE project = ? AND git_commit = ? AND repository_id = ? AND git_ref = ?
AND git_event != 'schedule' AND json_valid(plan) AND json_extract(plan, '$.git.sender') = '' ORDER BY id
"""
_HEAD_AT: Final = "SELECT at FROM head WHERE repository_id = ? AND ref = ?"


def carry_out(tx: Transaction, command: c.IdentityCommand) -> dict[str, object]:
    """Record a repository's id at its Git provider, the pushes and moves of its refs, or the renewal of a branch."""
    repository = repository_with_id(tx, command.repository_id)
    tx.subjects.append(Subject("repository", repository.project, repository.name))
    match command:
        case c.IdentifyRepository():
            return {"standing": _identify(tx, repository, command)}
        case c.NotePushes():
            refs = {push.ref for push in command.pushes if _note_push(tx, repository, push)}
            # Only version 0.5.0 sets `completes_run`. It names a run for which the authors of all merged pull requests
            # are now known. Record that, and include the refs whose pushes led to the run.
            if command.completes_run:
                refs |= initiators.note_merges_read(tx, command.completes_run)
            if refs:
                approval_requests.review_all(tx, repository.project, repository.id, refs)
                suspensions.confirm_moves(tx, repository.id)  # ends the suspensions that the new pushes explain
            tx.db.execute(_FORGET_OLD_PUSHES, (repository.id, limits.REPOSITORY_PUSHES_KEPT))
        case c.NoteMoves():
            for move in command.moves:
                # `note_move` suspends a branch if no recorded push explains its new commit. It is more lenient with the
                # default branch, which only an admin can replace.
                stays_default = move.ref.removeprefix(BRANCHES) == repository.default_branch == command.default_branch
                suspensions.note_move(tx, repository.id, move, stays_default=stays_default)
        case c.NoteProtection():
            suspensions.note_protection(tx, repository.id, command.branch, is_protected=command.is_protected)
        case c.RenewBranch():
            suspensions.renew_branch(tx, repository.id, command.branch)
        case _:
            assert_never(command)
    return {}


def note_deletion(tx: Transaction, repository: StoredRepository, ref: str, at: int | None = None) -> None:
    """Record that a Git ref was deleted, so that a new ref with the same name inherits nothing.

    A branch is suspended. The ref's caches and reusable task results are invalidated.

    Pass the deletion time `at` if the deletion was found in the Git provider's history. Such a deletion invalidates
    nothing if it is already known, or happened before the ref's current commit arrived.
    """
    if at is None or ref_history.is_new_deletion(tx, repository.id, ref, at):
        _invalidate_ref(tx, repository, ref, at)
    ref_history.record_deletion(tx, repository.id, ref, tx.at if at is None else at)


def note_creation(tx: Transaction, repository: StoredRepository, ref: str, at: int) -> None:
    """Record when a Git ref was created. Its layer caches on agents are named after that time."""
    if command_version(tx.db) >= versions.REF_CREATION_SINCE:
        tx.db.execute("UPDATE head SET created_at = ? WHERE repository_id = ? AND ref = ?", (at, repository.id, ref))


def note_default_branch(tx: Transaction, repository: StoredRepository, name: str) -> None:
    """Detect a rename of the default branch to `name`, and record the old branch as deleted in that case.

    A rename is assumed if the new default branch is not a known branch yet. Anyone could then create a branch with the
    old name, and that branch must inherit nothing.
    """
    former = repository.default_branch
    if not former or name in {"", former}:  # one of the names is unknown, or nothing has changed
        return
    is_known_branch = tx.db.execute(_HEAD_AT, (repository.id, BRANCHES + name)).fetchone() is not None
    if not is_known_branch:
        note_deletion(tx, repository, BRANCHES + former)


def _invalidate_ref(tx: Transaction, repository: StoredRepository, ref: str, at: int | None) -> None:
    """Suspend a deleted ref, and discard its results and caches. `at` is the provider's time of deletion, if known."""
    # Only commits that certainly arrived before the deletion belong to the old ref.
    trusted_until = (tx.at - 1) if at is None else (at - ref_history.CLOCKS_DIFFER_MS)
    suspensions.suspend(tx, repository.id, ref, f"{ref_text(ref)} was deleted or renamed", trusted_until)
    task_results.forget_reusable(tx, repository.id, ref)
    artifacts_and_caches.remove_caches_of(tx, repository.project, repository.id, ref)
    note_creation(tx, repository, ref, tx.at)  # a new creation time makes the old layer caches on agents unreachable


def _detect_recreation(tx: Transaction, repository: StoredRepository, push: Push, at: int) -> None:
    """Infer a deletion that the Git provider does not report, from the creation of a branch that existed already."""
    created_at = min(at, tx.at)  # the provider's clock may be ahead of the leader's
    if ref_history.is_new_recreation(tx, repository.id, push, created_at):
        _invalidate_ref(tx, repository, push.ref, at)
        ref_history.record_deletion(tx, repository.id, push.ref, at)


def _identify(tx: Transaction, repository: StoredRepository, command: c.IdentifyRepository) -> RepositoryStanding:
    """Update and return the repository's standing, given the id that the provider now reports for its URL.

    The standing says whether the URL still leads to the repository that was originally added.

    `command.forge_id` is "" if the provider reported none. `command.path` is set if the repository has a new path.
    `fence` is the Raft log index of the repository's last change.
    """
    if repository.fence != command.fence:
        raise PistageError(Code.STALE_FENCE, "the repository was changed just now")
    standing = _standing_by_id(repository, command)
    if standing is RepositoryStanding.SAME and command.path:
        if has_same_owner(command.path, repository.settings.path):
            _rename(tx, repository, command.path)
        else:
            standing = RepositoryStanding.TRANSFERRED
    if repository.standing is RepositoryStanding.UNCONFIRMED:
        _resolve_unconfirmed(tx, repository, standing)
    tx.db.execute(_SET_ID_AND_STANDING, (repository.forge_id or command.forge_id, standing, repository.id))
    if standing is RepositoryStanding.SAME and command.organization_id is not None:
        tx.db.execute(_NOTE_ORGANIZATION, (command.organization_id, repository.id))
    return standing


def _resolve_unconfirmed(tx: Transaction, repository: StoredRepository, new_standing: RepositoryStanding) -> None:
    """Deal with the commits that arrived while the provider did not confirm the repository's id."""
    if new_standing is RepositoryStanding.REPLACED:
        # The empty ref suspends the whole repository.
        suspensions.suspend(tx, repository.id, "", "commits of another repository were taken for its own")
    elif new_standing is RepositoryStanding.SAME:
        # The provider can report pushes again, so restart the time for which tasks wait for those reports.
        suspensions.await_moves_again(tx, repository.id)


def _standing_by_id(repository: StoredRepository, command: c.IdentifyRepository) -> RepositoryStanding:
    """Return the standing that follows from the reported id alone. Only the right id ends a transfer or replacement."""
    has_same_id = repository.forge_id in {"", command.forge_id}  # the first reported id is accepted
    if command.forge_id and has_same_id:
        return RepositoryStanding.SAME
    if repository.standing in {RepositoryStanding.TRANSFERRED, RepositoryStanding.REPLACED}:
        return repository.standing
    return RepositoryStanding.REPLACED if command.forge_id else RepositoryStanding.UNCONFIRMED


def _rename(tx: Transaction, repository: StoredRepository, path: str) -> None:
    """Give a repository its new path at the Git provider. It keeps its name, to which its rights are bound."""
    old = repository.settings
    (forge_url,) = tx.db.execute(_FORGE_URL, (repository.project, old.forge)).fetchone()
    former_urls = (old.url, *old.former_urls)[:FORMER_URLS_KEPT]
    new = replace(old, path=path, url=f"{forge_url}/{path}.git", former_urls=former_urls)
    tx.db.execute(_RENAME, (codec.to_json(Repository, new), tx.index, repository.id))
    status_scopes.assign(tx.db, repository.id)  # keeps the names of its commit statuses unique at the new URL
    commit_statuses.try_again(tx, repository.id)  # posts the statuses that the masters had given up on


def _note_push(tx: Transaction, repository: StoredRepository, push: Push) -> bool:
    """Record which account pushed a commit to a ref, and return whether this information is new.

    If runs of the commit already exist without a known pusher, the account's login is added to those runs. If the push
    deleted the ref, record the deletion and return False.
    """
    is_deletion = not push.after
    if is_deletion:
        note_deletion(tx, repository, push.ref, push.at)
        return False
    is_creation = not push.before
    if is_creation and push.at is not None and command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE:
        _detect_recreation(tx, repository, push, push.at)
    row = (repository.id, push.ref, push.after, push.before, codec.to_json(ForgeAccount, push.account))
    is_new = tx.db.execute(_ADD_PUSH, (*row, push.is_author, tx.at)).rowcount > 0
    # With `is_author`, the account opened the merged pull request, and did not necessarily push its commit.
    if is_new and not push.is_author:
        _set_sender_of_runs(tx, repository, push)
    return is_new


def _set_sender_of_runs(tx: Transaction, repository: StoredRepository, push: Push) -> None:
    """Name the account of `push` as the pusher in the runs of its commit that have none yet."""
    pushed_commit = (repository.project, push.after, repository.id, push.ref)
    for run_id, plan_json in tx.db.execute(_RUNS_WITHOUT_SENDER, pushed_commit).fetchall():
        plan = json.loads(plan_json)
        plan["git"]["sender"] = push.account.login
        tx.db.execute("UPDATE run SET plan = ? WHERE id = ?", (codec.canonical_json(plan), run_id))
        deployments.note_pusher(tx, run_id, push.account.login)
