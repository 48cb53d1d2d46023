"""Records identity data from Git providers: a repository's id, who pushed to its refs, and deleted branches.

A ref that is deleted and created again is a different ref, possibly someone else's. It must not inherit the old one's
rights, caches or reusable results. Reports of deletions can arrive late, twice or not at all, so their times are
compared with the time at which the ref's current commit arrived.

The table `head` holds each ref's current commit, and the time `at` which that commit arrived. The table `push` has
three kinds of rows:

    former_id   commit_id   meaning
    'a1'        'b2'        the ref moved from commit a1 to b2
    ''          'b2'        the ref was created at commit b2
    ''          ''          the ref's last deletion

A row with `is_author` names the author of a merged pull request, instead of the account that pushed.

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
from pistage.core.machine.repositories.rows import RepositoryStanding, StoredRepository, repository_with_id
from pistage.core.machine.runs import approval_requests, artifacts_and_caches, initiators
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.addresses import has_same_owner
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.settings import FORMER_URLS_KEPT, Repository
from pistage.errors import Code, PistageError
from pistage.value import replace

_CLOCKS_DIFFER_MS: Final = 10_000  # maximum clock skew between a Git provider and the leader
_REPORTS_DIFFER_MS: Final = 600_000  # maximum time between a push's webhook and its entry in the provider's history
_IDENTIFY: Final = "UPDATE repository SET forge_id = ?, standing = ? WHERE id = ?"
_NOTE_ORGANIZATION: Final = "UPDATE repository SET organization_id = ? WHERE id = ?"
_FORGE_URL: Final = "SELECT json_extract(spec, '$.url') FROM forge WHERE project = ? AND name = ?"
_RENAME: Final = "UPDATE repository SET spec = ?, fence = ? WHERE id = ?"
_ADD: Final = """
INSERT OR IGNORE INTO push (repository_id, ref, commit_id, former_id, account, is_author, at)
VALUES (?, ?, ?, ?, ?, ?, ?)
"""
#: Deletes the pushes of the repository ?1 beyond about the newest ?2.
_FORGET: Final = """
DELETE FROM push WHERE repository_id = ?1 AND at < (
  SELECT at FROM push WHERE repository_id = ?1 ORDER BY at DESC LIMIT 1 OFFSET ?2)
"""
#: Selects the runs of a commit whose pusher (`sender`) is unknown. Scheduled runs are left out.
_WITHOUT_SENDER: Final = """
SELECT id, plan FROM run WHERE project = ? AND git_commit = ? AND repository_id = ? AND git_ref = ?
AND git_event != 'schedule' AND json_valid(plan) AND json_extract(plan, '$.git.sender') = '' ORDER BY id
"""
_HEAD_AT: Final = "SELECT at FROM head WHERE repository_id = ? AND ref = ?"
#: Selects a row if a reported deletion is news. ?1 is the repository, ?2 the ref and ?3 the time of the deletion.
#: The ref's current commit must have arrived by that time, and no deletion may be recorded for that time or later.
#: Both comparisons allow for clock skew.
_IS_NEW_DELETION: Final = f"""
SELECT 1 FROM head WHERE repository_id = ?1 AND ref = ?2 AND at <= ?3 + {_CLOCKS_DIFFER_MS} AND NOT EXISTS (
  SELECT 1 FROM push WHERE repository_id = ?1 AND ref = ?2 AND commit_id = '' AND at >= ?3 - {_CLOCKS_DIFFER_MS})
"""

# The provider reports that the ref ?2 of the repository ?1 was created at the time ?3, with the commit ?4, by the
# account with the id ?5 ('' if unknown). The following fragments make up `_IS_RECREATED`, which asks two questions:
#
# 1. Did the ref exist before that time? Then it must have been deleted in between.
# 2. Is that news, or has this creation or a later deletion been recorded already?

# The ref's recorded creations, and its last deletion. The other fragments read these rows as the table `creation`.
# `is_by_other` is true if both the recorded and the reported account are known, and differ.
_RECORDED_CREATIONS: Final = """
  SELECT commit_id, at,
    ?5 != '' AND COALESCE(json_extract(NULLIF(account, ''), '$.id'), '') NOT IN ('', ?5) AS is_by_other
  FROM push WHERE repository_id = ?1 AND ref = ?2 AND former_id = ''
"""
# The times `at` which the ref is known to have existed. The first SELECT gives the arrival of its current commit. That
# might be the reported creation itself, so it counts only in one of these cases:
#
# - The current commit differs from the reported one.
# - The current commit may have replaced an earlier one. The JSON in `causes` has that earlier commit as `before`, which
#   is '' for a new ref. `IS NOT` is also true if `before` is missing.
# - A creation or a deletion is already recorded.
#
# The second SELECT adds the times of the branch's suspensions. `MOVES` is the table of suspensions. `IS_UNCONFIRMED`
# keeps those of the repository ?1 that are still in force and were not caused by a deletion.
_TIMES_OF_EXISTENCE: Final = f"""
  SELECT at FROM head
  WHERE repository_id = ?1 AND ref = ?2
    AND (commit_id != ?4 OR json_extract(causes, '$.spans[0].before') IS NOT '' OR EXISTS (SELECT 1 FROM creation))
  UNION ALL
  SELECT trusted_until FROM {suspensions.MOVES}
  WHERE {suspensions.IS_UNCONFIRMED} AND 'refs/heads/' || branch = ?2
"""
# Whether a time of existence, `at`, precedes the reported creation. Clock skew makes close times ambiguous. They
# normally do not count (-1). They do count (1) if another account has also created the ref, which shows two creations.
_IS_BEFORE_CREATION: Final = (
    f"at < ?3 + IIF(EXISTS (SELECT 1 FROM creation WHERE is_by_other), 1, -1) * {_CLOCKS_DIFFER_MS}"
)
# Two ways in which a row of `creation` shows that the report is not news: the row is a deletion at about the reported
# time or later, or it is the reported creation itself.
_IS_LATER_DELETION: Final = f"commit_id = '' AND at >= ?3 - {_CLOCKS_DIFFER_MS}"
_IS_SAME_CREATION: Final = f"commit_id = ?4 AND NOT is_by_other AND at >= ?3 - {_REPORTS_DIFFER_MS}"
# Selects a row if the report newly shows that the ref was deleted and created again. For example, the provider reports
# that `main` was created at 12:00, but `main` is known to have existed at 11:00.
_IS_RECREATED: Final = f"""
WITH creation AS ({_RECORDED_CREATIONS})
SELECT 1 FROM ({_TIMES_OF_EXISTENCE})
WHERE {_IS_BEFORE_CREATION}
  AND NOT EXISTS (
    SELECT 1 FROM creation
    WHERE {_IS_LATER_DELETION}
       OR {_IS_SAME_CREATION}
  )
"""

#: Records that the ref ?2 of the repository ?1 was deleted at the time ?3, unless a later deletion is recorded.
_DELETED: Final = """
INSERT INTO push (repository_id, ref, commit_id, former_id, account, is_author, at) VALUES (?1, ?2, '', '', '', 0, ?3)
ON CONFLICT (repository_id, ref, commit_id, former_id, account, is_author) DO UPDATE SET at = MAX(at, ?3)
"""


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
            tx.db.execute(_FORGET, (repository.id, limits.REPOSITORY_PUSHES_KEPT))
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
    if at is None or tx.db.execute(_IS_NEW_DELETION, (repository.id, ref, at)).fetchone() is not None:
        _invalidate_ref(tx, repository, ref, at)
    tx.db.execute(_DELETED, (repository.id, ref, tx.at if at is None else at))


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
    trusted_until = (tx.at - 1) if at is None else (at - _CLOCKS_DIFFER_MS)
    suspensions.suspend(tx, repository.id, ref, f"{ref_text(ref)} was deleted or renamed", trusted_until)
    task_results.forget_reusable(tx, repository.id, ref)
    artifacts_and_caches.remove_caches_of(tx, repository.project, repository.id, ref)
    note_creation(tx, repository, ref, tx.at)  # a new creation time makes the old layer caches on agents unreachable


def _detect_recreation(tx: Transaction, repository: StoredRepository, push: Push, at: int) -> None:
    """Infer a deletion that the Git provider does not report, from the creation of a branch that existed already."""
    created_at = min(at, tx.at)  # the provider's clock may be ahead of the leader's
    creation = (repository.id, push.ref, created_at, push.after, push.account.id)
    if tx.db.execute(_IS_RECREATED, creation).fetchone() is not None:
        _invalidate_ref(tx, repository, push.ref, at)
        tx.db.execute(_DELETED, (repository.id, push.ref, at))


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
    tx.db.execute(_IDENTIFY, (repository.forge_id or command.forge_id, standing, repository.id))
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
    is_new = tx.db.execute(_ADD, (*row, push.is_author, tx.at)).rowcount > 0
    # The author of a pull request is not necessarily the account that pushed its commit.
    if is_new and not push.is_author:
        pushed_commit = (repository.project, push.after, repository.id, push.ref)
        for run_id, plan_json in tx.db.execute(_WITHOUT_SENDER, pushed_commit).fetchall():
            plan = json.loads(plan_json)
            plan["git"]["sender"] = push.account.login
            tx.db.execute("UPDATE run SET plan = ? WHERE id = ?", (codec.canonical_json(plan), run_id))
            deployments.note_pusher(tx, run_id, push.account.login)
    return is_new
