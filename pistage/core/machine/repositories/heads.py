"""Stores the refs ("heads") of repositories: branches, tags and pull requests, each with its latest commit.

Each ref update is applied exactly once, in the transaction that creates its runs.

An update ("move") goes from the commit `before` to the commit `after`. "" means that the ref does not exist. The
"causes" of a commit are the accounts that brought it to the ref. A repository's `fence` is the Raft log index of its
last change, so a command with another fence was prepared from outdated settings.

An "edit" is a move that changes only the title, draft state or labels of a pull request. Its `edited_from` is the pull
request as it was before. A command's `cause` is unrelated to the causes of a commit: it is a word for the repository's
list of events, which says what prompted the command.

A repository `has_heads` once its initial refs are stored. It `is_lost` if it is gone from its address. It `is_restored`
from a restore from backup until polling has caught up.

The column `files` lists the pipeline files of the ref's commit. `may_have_caches` is false if no run has stored a cache
on the ref. `layers_removed_at` is when the cached layers of its image builds were last removed.

The column `skips` lists the pipeline files that got no run for the ref's commit, as a JSON object. If a file was
skipped because an earlier run had already passed, its value is that run's id. Otherwise its value is "".
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import commit_statuses, pull_comments, push_attribution, task_results
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import identities
from pistage.core.machine.repositories.head_runs import make_runs_of
from pistage.core.machine.repositories.rows import StoredRepository, repository_with_id
from pistage.core.plans.git import BRANCHES, GitFacts, PullRequest
from pistage.core.repositories.comparison import kind_of
from pistage.core.repositories.pushes import Causes
from pistage.errors import Code, PistageError
from pistage.value import replace

_COMMIT_AND_BASE: Final = (
    "SELECT commit_id, json_extract(pull_request, '$.base') FROM head WHERE repository_id = ? AND ref = ?"
)
_CREATED_AT: Final = "SELECT created_at, may_have_caches FROM head WHERE repository_id = ? AND ref = ?"
# Replaces a ref's row. ?1 to ?8 are the first eight listed columns, in order. The subquery keeps the old row's value of
# `layers_removed_at`. `causes` and `created_at` become NULL, and are set by later statements.
_PUT: Final = """
INSERT OR REPLACE INTO head (
  repository_id, ref, commit_id, at, pull_request, files, skips, may_have_caches, layers_removed_at)
VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, (SELECT layers_removed_at FROM head WHERE repository_id = ?1 AND ref = ?2))
"""
_SET_CAUSES: Final = "UPDATE head SET causes = ? WHERE repository_id = ? AND ref = ?"
_BEFORE_EDIT: Final = "SELECT commit_id, pull_request, skips, causes FROM head WHERE repository_id = ? AND ref = ?"
_EDIT: Final = "UPDATE head SET pull_request = ?, skips = ? WHERE repository_id = ? AND ref = ?"
# The first three parameters leave their column unchanged if they are NULL. The fourth, `has_caught_up`, clears
# `is_restored`.
_NOTE: Final = """
UPDATE repository SET default_branch = COALESCE(?, default_branch), problem = COALESCE(?, problem),
  is_lost = COALESCE(?, is_lost), is_restored = is_restored AND NOT ?
WHERE id = ?
"""
_SET_PIPELINES: Final = "UPDATE repository SET pipelines = ? WHERE id = ?"
# Selects each skipped pipeline file (`skip.key`) that relies on an earlier run (`skip.value`), with its ref.
_RELIED_ON: Final = """
SELECT ref, commit_id, pull_request, skip.key, skip.value FROM head, json_each(head.skips) AS skip
WHERE repository_id = ? AND skip.value != '' ORDER BY ref, skip.key
"""
_LAST_EVENT: Final = "SELECT COALESCE(MAX(number), 0) FROM repository_event WHERE repository_id = ?"
_ADD_EVENT: Final = """
INSERT INTO repository_event (repository_id, number, at, cause, ref, commit_id, runs, reason)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
_FORGET_EVENTS: Final = "DELETE FROM repository_event WHERE repository_id = ? AND number <= ?"


def carry_out(tx: Transaction, command: c.HeadCommand) -> dict[str, object]:
    """Apply a command that updates a repository's refs or its sync status."""
    repository = repository_with_id(tx, command.repository_id)
    match command:
        case c.MoveHeads():
            _move(tx, repository, command)
        case c.BeginHeads():
            _begin(tx, repository, command)
        case c.NoteRepository():
            _note(tx, repository, command)
        case _:
            assert_never(command)
    tx.subjects.append(Subject("repository", repository.project, repository.name))
    return {}


def _note(tx: Transaction, repository: StoredRepository, command: c.NoteRepository) -> None:
    """Update a repository's default branch and sync status."""
    if command.default_branch and command_version(tx.db) >= versions.PUSHES_SINCE:
        # If the default branch was renamed, its old name counts as deleted.
        identities.note_default_branch(tx, repository, command.default_branch)
    noted = (command.default_branch, command.problem, command.is_lost, command.has_caught_up)
    tx.db.execute(_NOTE, (*noted, repository.id))
    if command.pipelines is not None:
        tx.db.execute(_SET_PIPELINES, (codec.canonical_json(command.pipelines), repository.id))
    if command.has_caught_up and repository.is_restored:
        _claim_skips(tx, repository)
    if command.cause:  # an event that updated no ref, such as a webhook delivery or a refused schedule
        no_move = c.HeadMove(ref="", before="", after="", reason=command.reason)
        _record_event(tx, repository, command.cause, no_move)


def _begin(tx: Transaction, repository: StoredRepository, command: c.BeginHeads) -> None:
    """Record the initial refs of a repository, without creating runs."""
    if repository.has_heads or repository.fence != command.fence:
        raise _stale_fence_error()
    for head in command.heads:
        _put(tx, repository, head)
    begun = (command.default_branch, repository.id)
    tx.db.execute("UPDATE repository SET has_heads = 1, default_branch = ?, problem = '' WHERE id = ?", begun)


def _move(tx: Transaction, repository: StoredRepository, command: c.MoveHeads) -> None:
    if not repository.has_heads or repository.fence != command.fence:
        raise _stale_fence_error()
    for move in command.moves:
        if move.edited_from is not None:
            _edit(tx, repository, move, command.cause)
            continue
        # A new ref has no row, and so the commit "".
        commit, base = tx.db.execute(_COMMIT_AND_BASE, (repository.id, move.ref)).fetchone() or ("", None)
        if commit != move.before or _is_repeated_base_change(move, commit, base):
            raise _stale_fence_error()
        causes = _causes_of(tx, repository, move)
        _put(tx, repository, move)
        if causes is not None:
            tx.db.execute(_SET_CAUSES, (codec.to_json(Causes, causes), repository.id, move.ref))
        if commit not in {"", move.after}:  # the ref existed, and has left its commit
            commit_statuses.record_ref_moved(tx, repository.id, move.ref, commit)
        pull_comments.record_move(tx, repository.id, move)  # for Pistage's comment on a pull request
        run_ids = make_runs_of(tx, repository, move, causes)
        if run_ids or move.reason:
            _record_event(tx, repository, command.cause, move, run_ids)


def _is_repeated_base_change(move: c.HeadMove, stored_commit: str, stored_base: str | None) -> bool:
    """Return whether `move` gives a pull request the commit and the base branch that it already has.

    A move that was already applied is normally recognized because the stored commit differs from `move.before`. That
    fails for a move that only changes a pull request's base, since the commit stays the same.

    Commands from before version 5 have no `skips`, and never count as repeated here.
    """
    if move.skips is None or move.pull_request is None:
        return False
    return stored_commit == move.after and stored_base == move.pull_request.base


def _edit(tx: Transaction, repository: StoredRepository, move: c.HeadMove, cause: str) -> None:
    """Apply the edit of a pull request to its ref. New runs get the same causes as the commit's earlier runs."""
    key = (repository.id, move.ref)
    commit, stored_pull, skips, stored_causes = tx.db.execute(_BEFORE_EDIT, key).fetchone() or ("", None, None, None)
    if commit != move.after:  # the ref has moved since the command was prepared
        raise _stale_fence_error()
    if stored_pull and codec.from_json(PullRequest, stored_pull) != move.edited_from:  # an edit was stored since then
        raise _stale_fence_error()
    files_with_runs = {run.plan.git.file for run in move.runs if run.plan.git is not None}
    if skips:  # the files that get a run now are no longer skipped
        remaining = {file: one for file, one in json.loads(skips).items() if file not in files_with_runs}
        skips = codec.canonical_json(remaining)
    pull_request = None if move.pull_request is None else codec.to_json(PullRequest, move.pull_request)
    tx.db.execute(_EDIT, (pull_request, skips, *key))
    if move.runs:
        causes: Causes | None
        if stored_causes:
            causes = push_attribution.of_past_commit(tx.db, *key, commit)  # reads the stored causes
        else:
            causes = _causes_of(tx, repository, move)
        run_ids = make_runs_of(tx, repository, move, causes)
        _record_event(tx, repository, cause, move, run_ids)


def _causes_of(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> Causes | None:
    """Return who caused a move: by closing a pull request, by a push, or through a pull request. None means unknown."""
    if not move.after:  # the ref is gone, which starts runs only if it was a pull request
        git = move.runs[0].plan.git if move.runs else None
        return None if git is None else push_attribution.of_close(tx.db, repository.id, git, tx.at)
    if command_version(tx.db) < versions.PUSHES_SINCE:
        return None
    if move.pull_request is None:
        causes = push_attribution.of_commit(tx.db, repository.id, move.ref, move.after, tx.at, between=move.commits)
        # If the list of the move's commits is incomplete, some of the pushes cannot be identified (`has_gap`).
        return replace(causes, has_gap=True) if move.has_more_commits else causes
    return push_attribution.of_pull_request(tx.db, repository.id, move.pull_request, move.after, tx.at)


def _put(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> None:
    """Store a ref at its new commit, or delete it if it no longer exists."""
    if not move.after:
        tx.db.execute("DELETE FROM head WHERE repository_id = ? AND ref = ?", (repository.id, move.ref))
        task_results.forget_ref(tx, repository.id, move.ref)
        if command_version(tx.db) >= versions.PUSHES_SINCE:
            identities.note_deletion(tx, repository, move.ref)  # a new ref of this name must inherit no rights
        return
    pull_request = None if move.pull_request is None else codec.to_json(PullRequest, move.pull_request)
    files = None if move.files is None else codec.canonical_json(move.files)
    skipped_files = move.skips or ()
    # A file that was skipped because an earlier run had passed has a "fingerprint", the record of that earlier result.
    # Its `relies_on` is the id of that run.
    fingerprints = {one.file: one.fingerprint for one in skipped_files if one.fingerprint is not None}
    run_by_file = {one.file: "" for one in skipped_files}
    run_by_file |= {file: fingerprint.relies_on for file, fingerprint in fingerprints.items()}
    skips = None if move.skips is None else codec.canonical_json(run_by_file)
    former = tx.db.execute(_CREATED_AT, (repository.id, move.ref)).fetchone()
    if former is None:
        created_at = None
        # A new ref has no caches yet. Older masters do not track this, and leave the column at its default, true.
        has_older_masters = command_version(tx.db) < versions.REF_CREATION_SINCE
        may_have_caches = has_older_masters
    else:
        created_at, may_have_caches = former
    tx.db.execute(_PUT, (repository.id, move.ref, move.after, tx.at, pull_request, files, skips, may_have_caches))
    identities.note_creation(tx, repository, move.ref, created_at or tx.at)
    # Copy the earlier results to this ref, as the baseline with which its later commits are compared.
    task_results.note_skips(tx, move.ref, move.after, fingerprints.values())


def _claim_skips(tx: Transaction, repository: StoredRepository) -> None:
    """After a restore from backup, post the commit statuses of skipped pipeline files again.

    These files were skipped because an earlier run had already passed, and that run provides the status. A run that
    started after the backup, and is now lost, may have left the status pending at the Git provider.
    """
    for ref, commit, pull_request, file, run_id in tx.db.execute(_RELIED_ON, (repository.id,)).fetchall():
        git = GitFacts(
            repository=repository.name,
            event=kind_of(ref),
            commit=commit,
            branch=ref.removeprefix(BRANCHES) if pull_request is None else "",
            pull_request=codec.from_json(PullRequest, pull_request) if pull_request else None,
            file=file,
        )
        commit_statuses.claim(tx, repository.project, run_id, git)


def _record_event(
    tx: Transaction, repository: StoredRepository, cause: str, move: c.HeadMove, run_ids: Sequence[str] = ()
) -> None:
    number = tx.db.execute(_LAST_EVENT, (repository.id,)).fetchone()[0] + 1
    event = (cause, move.ref, move.after, codec.canonical_json(run_ids), move.reason[: limits.REASON_CHARS_MAX])
    tx.db.execute(_ADD_EVENT, (repository.id, number, tx.at, *event))
    tx.db.execute(_FORGET_EVENTS, (repository.id, number - limits.REPOSITORY_EVENTS_KEPT))


def _stale_fence_error() -> PistageError:
    return PistageError(Code.STALE_FENCE, "the repository or its heads were changed just now")
