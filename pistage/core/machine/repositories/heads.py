"""Stores the refs ("heads") of repositories: branches, tags and pull requests, each with its latest commit.

A `HeadMove` updates one ref from the commit `before` to the commit `after`, where "" means that the ref does not exist.
Each move is applied exactly once, in the transaction that creates its runs. A command is therefore rejected as stale
if a ref has moved since the command was prepared, or if the repository's settings have changed (its `fence` differs).

A pipeline file that gets no run for a ref's commit is "skipped". The column `skips` maps each such file to the id of an
earlier run that has already passed, or to "" if it was skipped for another reason.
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
_UPDATE_STATUS: Final = """
UPDATE repository SET default_branch = COALESCE(?, default_branch), problem = COALESCE(?, problem),
  is_lost = COALESCE(?, is_lost), is_restored = is_restored AND NOT ?
WHERE id = ?
"""
_SET_PIPELINES: Final = "UPDATE repository SET pipelines = ? WHERE id = ?"
# Selects each skipped pipeline file (`skip.key`) that relies on an earlier run (`skip.value`), with its ref.
_SKIPS_WITH_EARLIER_RUN: Final = """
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
            _apply_moves(tx, repository, command)
        case c.BeginHeads():
            _store_initial_refs(tx, repository, command)
        case c.NoteRepository():
            _update_status(tx, repository, command)
        case _:
            assert_never(command)
    tx.subjects.append(Subject("repository", repository.project, repository.name))
    return {}


def _store_initial_refs(tx: Transaction, repository: StoredRepository, command: c.BeginHeads) -> None:
    """Record the initial refs of a repository, without creating runs."""
    if repository.has_heads or repository.fence != command.fence:
        raise _stale_fence_error()
    for head in command.heads:
        _store_or_delete_ref(tx, repository, head)
    parameters = (command.default_branch, repository.id)
    tx.db.execute("UPDATE repository SET has_heads = 1, default_branch = ?, problem = '' WHERE id = ?", parameters)


def _apply_moves(tx: Transaction, repository: StoredRepository, command: c.MoveHeads) -> None:
    if not repository.has_heads or repository.fence != command.fence:
        raise _stale_fence_error()
    for move in command.moves:
        if move.edited_from is None:
            _move_ref(tx, repository, move, event_cause=command.cause)
        else:
            _edit_pull_request(tx, repository, move, event_cause=command.cause)


def _move_ref(tx: Transaction, repository: StoredRepository, move: c.HeadMove, *, event_cause: str) -> None:
    """Create, update or delete a ref, and create the runs for that."""
    row = tx.db.execute(_COMMIT_AND_BASE, (repository.id, move.ref)).fetchone()
    stored_commit, stored_base = row or ("", None)  # a new ref has no row
    if stored_commit != move.before or _is_repeated_base_change(move, stored_commit, stored_base):
        raise _stale_fence_error()
    attribution = _attribution_of(tx, repository, move)
    _store_or_delete_ref(tx, repository, move)
    if attribution is not None:
        tx.db.execute(_SET_CAUSES, (codec.to_json(Causes, attribution), repository.id, move.ref))
    if stored_commit not in {"", move.after}:  # the ref existed, and has left its commit
        commit_statuses.record_ref_moved(tx, repository.id, move.ref, stored_commit)
    pull_comments.record_move(tx, repository.id, move)  # for Pistage's comment on a pull request
    run_ids = make_runs_of(tx, repository, move, attribution)
    if run_ids or move.reason:
        _record_event(tx, repository, event_cause, move, run_ids)


def _is_repeated_base_change(move: c.HeadMove, stored_commit: str, stored_base: str | None) -> bool:
    """Return whether `move` gives a pull request the commit and the base branch that it already has.

    A move that was already applied is normally recognized because the stored commit differs from `move.before`. That
    fails for a move that only changes a pull request's base, since the commit stays the same.

    Commands from before version 5 have no `skips`, and never count as repeated here.
    """
    if move.skips is None or move.pull_request is None:
        return False
    return stored_commit == move.after and stored_base == move.pull_request.base


def _edit_pull_request(tx: Transaction, repository: StoredRepository, move: c.HeadMove, *, event_cause: str) -> None:
    """Apply a move that changes only the title, draft state or labels of a pull request.

    `move.edited_from` is the pull request as it was before. New runs are attributed like the commit's earlier runs.
    """
    key = (repository.id, move.ref)
    row = tx.db.execute(_BEFORE_EDIT, key).fetchone()
    commit, stored_pull, skips, stored_attribution = row or ("", None, None, None)
    if commit != move.after:  # the ref has moved since the command was prepared
        raise _stale_fence_error()
    if stored_pull and codec.from_json(PullRequest, stored_pull) != move.edited_from:  # an edit was stored since then
        raise _stale_fence_error()
    files_with_runs = {run.plan.git.file for run in move.runs if run.plan.git is not None}
    if skips:  # the files that get a run now are no longer skipped
        remaining = {file: run_id for file, run_id in json.loads(skips).items() if file not in files_with_runs}
        skips = codec.canonical_json(remaining)
    tx.db.execute(_EDIT, (_pull_request_json(move), skips, *key))
    if not move.runs:
        return
    attribution: Causes | None
    if stored_attribution:
        attribution = push_attribution.of_past_commit(tx.db, *key, commit)  # reads the stored one
    else:
        attribution = _attribution_of(tx, repository, move)
    run_ids = make_runs_of(tx, repository, move, attribution)
    _record_event(tx, repository, event_cause, move, run_ids)


def _attribution_of(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> Causes | None:
    """Return the accounts that brought a move's commit to its ref, or closed its pull request. None means unknown."""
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


def _store_or_delete_ref(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> None:
    if move.after:
        _store_ref(tx, repository, move)
    else:
        _delete_ref(tx, repository, move.ref)


def _store_ref(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> None:
    """Store a ref at its new commit, with that commit's pipeline files and which of them are skipped."""
    pull_request = _pull_request_json(move)
    files = None if move.files is None else codec.canonical_json(move.files)
    skipped = move.skips or ()
    # A skip's `fingerprint` is the record of the earlier run that had passed, if that is the reason for the skip.
    earlier_results = {skip.file: skip.fingerprint for skip in skipped if skip.fingerprint is not None}
    run_id_by_file = {skip.file: "" for skip in skipped}
    run_id_by_file |= {file: result.relies_on for file, result in earlier_results.items()}
    skips = None if move.skips is None else codec.canonical_json(run_id_by_file)

    old_row = tx.db.execute(_CREATED_AT, (repository.id, move.ref)).fetchone()
    if old_row is None:
        created_at = None
        # No run has stored a cache on a new ref. Older masters do not track this, and leave the column true.
        may_have_caches = command_version(tx.db) < versions.REF_CREATION_SINCE
    else:
        created_at, may_have_caches = old_row
    tx.db.execute(_PUT, (repository.id, move.ref, move.after, tx.at, pull_request, files, skips, may_have_caches))
    identities.note_creation(tx, repository, move.ref, created_at or tx.at)
    # Copy the earlier results to this ref, as the baseline with which its later commits are compared.
    task_results.note_skips(tx, move.ref, move.after, earlier_results.values())


def _delete_ref(tx: Transaction, repository: StoredRepository, ref: str) -> None:
    tx.db.execute("DELETE FROM head WHERE repository_id = ? AND ref = ?", (repository.id, ref))
    task_results.forget_ref(tx, repository.id, ref)
    if command_version(tx.db) >= versions.PUSHES_SINCE:
        identities.note_deletion(tx, repository, ref)  # a new ref of this name must inherit no rights


def _pull_request_json(move: c.HeadMove) -> str | None:
    return None if move.pull_request is None else codec.to_json(PullRequest, move.pull_request)


def _update_status(tx: Transaction, repository: StoredRepository, command: c.NoteRepository) -> None:
    """Update a repository's default branch and sync status.

    A repository `is_lost` if it is gone from its address. After a restore from a backup, it `is_restored` until polling
    has caught up.
    """
    if command.default_branch and command_version(tx.db) >= versions.PUSHES_SINCE:
        # If the default branch was renamed, its old name counts as deleted.
        identities.note_default_branch(tx, repository, command.default_branch)
    status = (command.default_branch, command.problem, command.is_lost, command.has_caught_up)
    tx.db.execute(_UPDATE_STATUS, (*status, repository.id))
    if command.pipelines is not None:
        tx.db.execute(_SET_PIPELINES, (codec.canonical_json(command.pipelines), repository.id))
    if command.has_caught_up and repository.is_restored:
        _repost_statuses_of_skips(tx, repository)
    if command.cause:  # an event that updated no ref, such as a webhook delivery or a refused schedule
        no_move = c.HeadMove(ref="", before="", after="", reason=command.reason)
        _record_event(tx, repository, command.cause, no_move)


def _repost_statuses_of_skips(tx: Transaction, repository: StoredRepository) -> None:
    """After a restore from backup, post the commit statuses of skipped pipeline files again.

    These files were skipped because an earlier run had already passed, and that run provides the status. A run that
    started after the backup, and is now lost, may have left the status pending at the Git provider.
    """
    for ref, commit, pull_request, file, run_id in tx.db.execute(_SKIPS_WITH_EARLIER_RUN, (repository.id,)).fetchall():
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
    """Add to the repository's list of recent events. `cause` is a word for what prompted the command."""
    number = tx.db.execute(_LAST_EVENT, (repository.id,)).fetchone()[0] + 1
    runs = codec.canonical_json(run_ids)
    reason = move.reason[: limits.REASON_CHARS_MAX]
    tx.db.execute(_ADD_EVENT, (repository.id, number, tx.at, cause, move.ref, move.after, runs, reason))
    tx.db.execute(_FORGET_EVENTS, (repository.id, number - limits.REPOSITORY_EVENTS_KEPT))


def _stale_fence_error() -> PistageError:
    return PistageError(Code.STALE_FENCE, "the repository or its heads were changed just now")
