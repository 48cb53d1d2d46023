"""Queries that the masters use to synchronize Git repositories and create their runs."""

from __future__ import annotations

from typing import Final, Literal

from pistage.core import codec
from pistage.core.machine.push_attribution import PUSHER
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.core.plans.git import GitFacts, PullRequest
from pistage.core.repositories.comparison import ObservedHead
from pistage.core.repositories.pushes import RefSpan
from pistage.master.state.database import Snapshot
from pistage.value import Frozen

_ALL: Final = f"SELECT {COLUMNS} FROM repository"
_PULL_REQUESTS: Final = """
SELECT ref, commit_id, pull_request FROM head WHERE repository_id = ? AND pull_request IS NOT NULL ORDER BY ref
"""
# Finds who moved a ref to its commit, after the `push` rows have been forgotten. `head.causes` keeps that as JSON:
#     {"accounts": [{"login": "ada", …}], "spans": [{"is_traced": true, …}]}
# `is_traced` means that all pushes of the move are known. The result is NULL unless that holds and there is exactly one
# login, which MIN then picks.
_PUSHER_OF_HEAD: Final = """
SELECT IIF(COUNT(DISTINCT json_extract(value, '$.login')) = 1, MIN(json_extract(value, '$.login')), NULL)
FROM head, json_each(causes, '$.accounts')
WHERE repository_id = ? AND ref = ? AND commit_id = ? AND json_extract(causes, '$.spans[0].is_traced')
"""
# Reads the rules of the secrets and environments of the project ?1, which are JSON such as
#     {"repository_ids": ["…"], "branches": ["main"], "tags": ["v*"]}
# From each rule that lists the repository ?2, it selects the patterns under the key ?3: `branches` or `tags`. The IIFs
# treat a rule that is not JSON as empty.
_BOUND_REFS: Final = """
SELECT DISTINCT named.value
FROM (SELECT rule FROM secret WHERE project = ?1 UNION ALL SELECT rule FROM environment WHERE project = ?1),
  json_each(IIF(json_valid(rule), rule, '{}'), '$.repository_ids') AS bound,
  json_each(IIF(json_valid(rule), rule, '{}'), '$.' || ?3) AS named
WHERE bound.value = ?2 ORDER BY named.value
"""
# Filters a list of commits. ?1 is the repository's id, ?2 the ref, and ?3 the commits as a JSON list.
# A `push` row with `is_author` records who opened the pull request that brought a commit to the ref. The query keeps
# the commits without such a row. `key` is the index in the list. The result is empty unless the ref is a branch.
_WITHOUT_AUTHOR: Final = """
SELECT value FROM json_each(?3) WHERE ?2 GLOB 'refs/heads/*' AND NOT EXISTS (
  SELECT 1 FROM push WHERE repository_id = ?1 AND ref = ?2 AND commit_id = value AND is_author) ORDER BY key
"""
# Looks up a commit in the history of a ref. ?1 is the repository's id, ?2 the ref, and ?3 the commit. The columns are:
# 1. Whether a run or an event shows that the ref pointed to the commit.
# 2. Whether any of those runs was untrusted. `is_untrusted` is 1 or NULL, so COUNT counts the untrusted runs.
# Untrusted manual runs are left out, because they may be of a commit that the ref never pointed to.
_PAST: Final = """
SELECT COUNT(*) > 0 OR EXISTS (SELECT 1 FROM repository_event WHERE repository_id = ?1 AND ref = ?2 AND commit_id = ?3),
       COUNT(is_untrusted) > 0
FROM run INDEXED BY run_by_commit WHERE project = (SELECT project FROM repository WHERE id = ?1) AND git_commit = ?3
AND repository_id = ?1 AND git_ref = ?2 AND (git_event != 'manual' OR is_untrusted IS NULL)
"""
# Selects at most one row.
_LAST_RUN: Final = """
SELECT json_extract(plan, '$.git.sender'), json_extract(plan, '$.refusal'), json_extract(plan, '$.git.pull_request')
FROM run INDEXED BY run_by_commit
WHERE project = ? AND git_commit = ? AND git_file = ? AND repository_id = ? AND git_ref = ? AND git_event = ?
ORDER BY id DESC LIMIT 1
"""


class LastFileRun(Frozen):
    """Facts about the latest run of a pipeline file.

    When a pull request is edited, they decide whether a new run replaces that run.
    """

    sender: str  # the Git provider account that caused the run, or "" if it is unknown
    is_refused: bool  # its plan has a `refusal`, so the run failed without starting
    pull_request: PullRequest | None


async def every(snapshot: Snapshot) -> list[StoredRepository]:
    """Return the repositories of all projects."""
    return [StoredRepository.of(tuple(row)) for row in await snapshot.rows(f"{_ALL} ORDER BY id")]


async def of_project(snapshot: Snapshot, project: str) -> list[StoredRepository]:
    """Return the repositories of a project."""
    rows = await snapshot.rows(f"{_ALL} WHERE project = ? ORDER BY name", (project,))
    return [StoredRepository.of(tuple(row)) for row in rows]


async def with_forge_id(snapshot: Snapshot, project: str, forge: str, forge_id: str) -> list[StoredRepository]:
    """Return the repository with an id at the Git provider `forge`, once for each name that it has in the project."""
    sql = f"{_ALL} WHERE project = ? AND forge = ? AND forge_id = ? ORDER BY name"
    return [StoredRepository.of(tuple(row)) for row in await snapshot.rows(sql, (project, forge, forge_id))]


async def ids(snapshot: Snapshot) -> set[str]:
    """Return the ids of the repositories of all projects."""
    return {row["id"] for row in await snapshot.rows("SELECT id FROM repository")}


async def named(snapshot: Snapshot, project: str, name: str) -> StoredRepository | None:
    """Return the named repository of a project, or None."""
    row = await snapshot.row(f"{_ALL} WHERE project = ? AND name = ?", (project, name))
    return None if row is None else StoredRepository.of(tuple(row))


async def with_id(snapshot: Snapshot, repository_id: str) -> StoredRepository | None:
    """Return the repository with this id, or None."""
    row = await snapshot.row(f"{_ALL} WHERE id = ?", (repository_id,))
    return None if row is None else StoredRepository.of(tuple(row))


async def commits_of_heads(snapshot: Snapshot, repository_id: str) -> dict[str, str]:
    """Map each ref of a repository to the latest commit for which runs were created."""
    rows = await snapshot.rows("SELECT ref, commit_id FROM head WHERE repository_id = ? ORDER BY ref", (repository_id,))
    return {row["ref"]: row["commit_id"] for row in rows}


async def bound_refs(snapshot: Snapshot, repository: StoredRepository, kind: Literal["branches", "tags"]) -> list[str]:
    """Return the patterns of a repository's branches or tags to which secrets and environments are bound."""
    return [one for (one,) in await snapshot.rows(_BOUND_REFS, (repository.project, repository.id, kind))]


async def pusher_of(
    snapshot: Snapshot, repository_id: str, ref: str, commit: str, before: str | None = None
) -> str | None:
    """Return the Git provider login of the account that pushed or merged `commit` to `ref`, or None if it is not yet
    known.

    If `before` is given, the push must have moved the ref from the commit `before`.
    """
    login: str | None = await snapshot.value(PUSHER, (repository_id, ref, commit, before))
    return login


async def pusher_of_head(snapshot: Snapshot, repository_id: str, ref: str, commit: str) -> str | None:
    """Return the login that moved a branch or tag to its latest commit, however long ago, or None if it is unknown."""
    recent = await pusher_of(snapshot, repository_id, ref, commit)
    return recent or await snapshot.value(_PUSHER_OF_HEAD, (repository_id, ref, commit))


async def without_author(snapshot: Snapshot, repository_id: str, span: RefSpan) -> list[str]:
    """Return the commits that `span` added to a branch, except those known to come from a merged pull request.

    `span` describes how one or more pushes moved the branch. The newest commit comes first.
    """
    commits = codec.canonical_json([span.after, *(span.commits or ())])
    return [one for (one,) in await snapshot.rows(_WITHOUT_AUTHOR, (repository_id, span.ref, commits))]


async def past_of_commit(snapshot: Snapshot, repository_id: str, ref: str, commit: str) -> tuple[bool, bool]:
    """Look up a commit in the recorded history of a Git ref.

    Return two flags. The first is whether the ref ever pointed to the commit. The second is whether the runs started
    for that commit on the ref were untrusted.
    """
    ((was_head, was_untrusted),) = await snapshot.rows(_PAST, (repository_id, ref, commit))
    return bool(was_head), bool(was_untrusted)


async def last_run(snapshot: Snapshot, repository: StoredRepository, git: GitFacts) -> LastFileRun | None:
    """Return the newest run with the commit, ref, file and event of `git`, or None."""
    rows = await snapshot.rows(_LAST_RUN, (repository.project, git.commit, git.file, repository.id, git.ref, git.event))
    if not rows:
        return None
    sender, refusal, pull_request_json = rows[0]
    about = codec.from_json(PullRequest, pull_request_json) if pull_request_json else None
    return LastFileRun(sender=sender or "", is_refused=bool(refusal), pull_request=about)


async def pull_requests(snapshot: Snapshot, repository_id: str) -> tuple[ObservedHead, ...]:
    """Return a repository's open pull requests as of their last update."""
    rows = await snapshot.rows(_PULL_REQUESTS, (repository_id,))
    return tuple(
        ObservedHead(commit=commit, git_ref=ref, pull_request=codec.from_json(PullRequest, about))
        for ref, commit, about in rows
    )
