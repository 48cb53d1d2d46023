"""Queries for displaying repositories: their refs ("heads") with the latest runs, and their event history.

A check is a run that counts towards the status of its commit. That status ignores a deployment that has not run because
it lacks its approval (a "gate") or because a newer one superseded it. A commit can thus pass without being deployed.

A commit may need no run of a pipeline file, for example if the files that it watches are unchanged. The column
`head.skips` lists these pipeline files for the ref's latest commit, as in `{"docs.yml": "RUN_ID", "nightly.yml": ""}`.
The value is the id of the earlier run whose result still applies, or "" if there is no such run.

Run ids sort by creation time, so `MAX(id)` is the newest run. A "delivery" is an entry of the event history.
"""

from __future__ import annotations

import json
from operator import attrgetter
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.machine.commit_statuses import HAS_DEPLOYMENTS
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.repositories.approval_gates import check_without_gates
from pistage.core.repositories.head_states import HeadRun
from pistage.core.repositories.statuses import context_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.status_queries import checked_tasks

_REPOSITORIES: Final = """
SELECT id, repository.project, repository.name, repository.owner, created_at, default_branch, has_heads, problem,
       is_lost, status_scope, forge_id, repository.spec, json_extract(forge.spec, '$.url') AS forge_url,
       forge.spec AS forge_spec, json_array_length(pipelines) AS pipeline_count
FROM repository LEFT JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ?
"""
_HEADS: Final = "SELECT ref, commit_id, at, pull_request, files, skips FROM head WHERE repository_id = ?"
#: Selects the columns that `state_of_check` needs:
#:
#: - `state` is 'succeeded' for a run that was cancelled only because of ignored deployments (`is_undeployed`).
#: - `failed_before` is a JSON list of the tasks that failed earlier for the same commit. They are never ignored.
#: - `debugged` is not NULL if a user had a debug shell in the run.
#: - `has_deployments` tells `state_of_check` to compute the state from the run's tasks. That needs a trusted run with
#:   deployments (`HAS_DEPLOYMENTS`) that is unfinished or has earlier failures. For any other run, `state` is used.
CHECKED_RUN: Final = f"""
SELECT id, git_file, git_event, IIF(is_undeployed, 'succeeded', state) AS state, debugged, failed_before,
  (finished_at IS NULL OR failed_before != '[]') AND {HAS_DEPLOYMENTS} AS has_deployments FROM run
"""
_IS_CHECK: Final = "git_event NOT IN ('manual', 'pull_request_closed') AND NOT is_backfill"
# The base branch of a run's pull request, or '' if it has none.
_BASE: Final = "IIF(pull_request IS NULL, '', json_extract(plan, '$.git.pull_request.base'))"
# The newest check of each file, ref and event on one commit.
#
#   ?1  the project
#   ?2  the commit
#   ?3  the repository's id
#   ?4  the ref
#   ?5  for a pull request that is not from a fork, its source branch; otherwise the ref again
#   ?6  for a pull request, its base branch; otherwise NULL
#
# - The repository is matched by id, because runs outlive their repository and its name may be reused.
# - `_IS_CHECK` excludes backfill runs, among others, which are only about a past date.
# - The condition on ?6 excludes pull request runs for a different base branch.
# - The run of a push can have a pull request too. The last term of GROUP BY then keeps one run for each base branch.
_OF_COMMIT: Final = f"""{CHECKED_RUN} WHERE id IN (
  SELECT MAX(id) FROM run INDEXED BY run_by_commit
  WHERE project = ?1 AND git_commit = ?2 AND repository_id = ?3 AND git_ref IN (?4, ?5) AND {_IS_CHECK}
    AND (?6 IS NULL OR git_event != 'pull_request' OR {_BASE} = ?6)
  GROUP BY git_file, git_ref, git_event, IIF(git_event = 'push', {_BASE}, ''))
"""
# The commit statuses whose run was deleted. Such a row remains only if its run did not pass.
_REMOVED: Final = """
SELECT context FROM commit_status WHERE repository_id = ? AND commit_id = ? AND ref IN (?, ?)
AND NOT EXISTS (SELECT 1 FROM run WHERE run.id = run_id)
"""
# The newest check of each pipeline file on one ref, built from two fragments. All three use these parameters:
#
#   ?1  the project
#   ?2  the repository's name
#   ?3  the ref
#   ?4  the repository's id
#
# The recursive table `file` lists the ref's pipeline files without reading every run, as DISTINCT would. It starts at
# '', and each step looks up the next greater path in the index. After the last path comes NULL, which ends the
# recursion.
_WITH_FILES_OF_REF: Final = """
WITH RECURSIVE file (path) AS (
  SELECT ''
  UNION ALL
  SELECT (SELECT MIN(git_file) FROM run INDEXED BY run_by_file
          WHERE project = ?1 AND repository = ?2 AND git_ref = ?3 AND git_file > path)
  FROM file WHERE path IS NOT NULL)"""
# The id of the newest check of the pipeline file `path`.
_NEWEST_OF_FILE: Final = f"""SELECT MAX(id) FROM run INDEXED BY run_by_file
          WHERE project = ?1 AND repository = ?2 AND git_ref = ?3 AND git_file = path AND {_IS_CHECK}"""
# Loads that check for each row of `file`. The unary `+` keeps SQLite from using an index on `repository_id`.
_OF_REF: Final = f"""{_WITH_FILES_OF_REF}
{CHECKED_RUN} WHERE +repository_id = ?4 AND id IN (
  SELECT ({_NEWEST_OF_FILE})
  FROM file WHERE path IS NOT NULL)
"""
# With `MAX(id)`, SQLite takes the other columns from the same row: the newest run of each file. `is_untrusted` is NULL
# for a trusted run.
_IN_PULL_REQUESTS: Final = """
SELECT MAX(id), pull_request, state FROM run INDEXED BY run_by_commit
WHERE project = ? AND git_commit = ? AND repository_id = ? AND git_event = 'pull_request' AND is_untrusted IS NULL
GROUP BY git_file ORDER BY 1 DESC
"""
_WITH_IDS: Final = f"{CHECKED_RUN} WHERE id IN (SELECT value FROM json_each(?))"
# ?1 is the repository's id, and ?2 the number of rows. `problem` is the error of the last attempt to post the status.
_UNPOSTED: Final = """
SELECT commit_id, context, run_id, is_final, problem FROM commit_status INDEXED BY commit_status_failing
WHERE repository_id = ?1 AND problem != '' AND commit_id IN (SELECT commit_id FROM head WHERE repository_id = ?1)
ORDER BY run_id DESC LIMIT ?2
"""
_DELIVERIES: Final = """
SELECT number, at, cause, ref, commit_id, runs, reason FROM repository_event
WHERE repository_id = ? AND number < ? ORDER BY number DESC LIMIT ?
"""


async def repositories(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's repositories, ordered by name."""
    sql = f"{_REPOSITORIES} AND repository.name > ? ORDER BY repository.name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def repository(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the row of the named repository for display in the API, or None.

    It has the same columns as the list that `repositories` returns.
    """
    return await snapshot.row(f"{_REPOSITORIES} AND repository.name = ?", (project, name))


async def head(snapshot: Snapshot, repository_id: str, ref: str) -> Row | None:
    """Return the row with the current state of a repository's branch, tag or pull request, or None if `ref` is
    unknown.
    """
    return await snapshot.row(f"{_HEADS} AND ref = ?", (repository_id, ref))


async def heads(snapshot: Snapshot, repository_id: str, prefix: str, after: tuple[int, str], count: int) -> list[Row]:
    """Return a page of a repository's refs whose names start with `prefix`, most recently updated first.

    `prefix` must end in a slash, as in `refs/heads/`.

    `after` is the update time and name of the last ref on the previous page.
    """
    sql = f"{_HEADS} AND ref > ? AND ref < ? AND (at < ? OR (at = ? AND ref > ?)) ORDER BY at DESC, ref LIMIT ?"
    at, ref = after
    # "0" sorts right after "/", so all names that start with `refs/heads/` lie between that and `refs/heads0`.
    prefix_end = prefix[:-1] + "0"
    return await snapshot.rows(sql, (repository_id, prefix, prefix_end, at, at, ref, count))


async def runs_of_head(snapshot: Snapshot, repository: Row, head: Row) -> list[HeadRun]:
    """Return the runs that determine the status shown for a branch, tag or pull request (`head`).

    For each pipeline file, these runs are used:

    - The newest runs on the ref's latest commit.
    - If a `paths` filter skipped the file, the earlier run whose result still applies.
    - If there are neither, the file's newest run on an older commit of the ref, with `is_current` set to false.

    A pull request includes the runs of its source branch, except the scheduled ones. Manual runs are ignored.
    """
    project = repository["project"]
    ref = head["ref"]
    pull: PullRequest | None = codec.from_json(PullRequest, head["pull_request"]) if head["pull_request"] else None
    branch = ref if pull is None or pull.is_fork else BRANCHES + pull.branch
    base = pull.base if pull else None
    commit = head["commit_id"]
    repository_id = repository["id"]
    on_commit = await snapshot.rows(_OF_COMMIT, (project, commit, repository_id, ref, branch, base))
    earlier_run_ids = list(json.loads(head["skips"] or "{}").values())
    for_skipped_files = await snapshot.rows(_WITH_IDS, (json.dumps(earlier_run_ids),))
    newest_by_file = await _newest_by_file(snapshot, repository, {ref, branch})
    removed = await snapshot.rows(_REMOVED, (repository_id, commit, ref, branch))
    contexts_of_removed_runs = {row["context"] for row in removed}
    current = await _runs_for_latest_commit(snapshot, [*on_commit, *for_skipped_files], contexts_of_removed_runs)
    found = _without_redundant_schedules(current)
    for file in newest_by_file.keys() - {run.file for run in found}:
        older = newest_by_file[file]
        found.append(_run_of(older, await state_of_check(snapshot, older), is_current=False))
    shown = _without_deleted_files(found, head)
    if pull:
        shown = [run for run in shown if not run.is_scheduled]
    return sorted(shown, key=lambda run: (run.file, run.id))


async def _runs_for_latest_commit(
    snapshot: Snapshot, rows: list[Row], contexts_of_removed_runs: set[str]
) -> list[HeadRun]:
    """Convert the checks of a ref's latest commit. A context is the name of a commit status.

    Deleting a failed run must not make the commit pass. If the run behind a failed status was deleted, an older
    successful run with the same context is therefore not marked as current.
    """
    runs = []
    for row in rows:
        state = await state_of_check(snapshot, row)
        would_hide_failure = state == State.SUCCEEDED and _context_of(row) in contexts_of_removed_runs
        runs.append(_run_of(row, state, is_current=not would_hide_failure))
    return runs


def _without_deleted_files(runs: list[HeadRun], head: Row) -> list[HeadRun]:
    """Keep the runs of the pipeline files that the ref's latest commit has.

    If these files are not recorded, drop only the runs with the file name "", which report an unreadable commit.
    """
    if head["files"] is None:
        return [run for run in runs if run.file]
    files = set(json.loads(head["files"]))
    return [run for run in runs if run.file in files]


async def _newest_by_file(snapshot: Snapshot, repository: Row, refs: set[str]) -> dict[str, Row]:
    """Return the newest check of each pipeline file on any of `refs`, whatever its commit."""
    newest: dict[str, Row] = {}
    for ref in refs:
        rows = await snapshot.rows(_OF_REF, (repository["project"], repository["name"], ref, repository["id"]))
        newest |= {row["git_file"]: row for row in rows if _is_newer(row, newest.get(row["git_file"]))}
    return newest


async def pull_request_runs(snapshot: Snapshot, repository: Row, commit: str) -> list[Row]:
    """Return the results of the trusted pull request runs on a commit, newest first.

    Only the newest such run of each pipeline file is included. Each row has the run's `pull_request` and `state`.
    """
    return await snapshot.rows(_IN_PULL_REQUESTS, (repository["project"], commit, repository["id"]))


def due_files(head: Row) -> dict[str, bool]:
    """Map each pipeline file to whether the latest commit of a ref required a run of that file.

    `head` is the database row of the ref: a branch, tag or pull request. The result is empty if the row does not record
    this information.
    """
    if head["skips"] is None:
        return {}
    skips = json.loads(head["skips"])
    # A skipped file still counts as due if the result of an earlier run applies to it.
    not_due = {file for file, earlier_run_id in skips.items() if earlier_run_id == ""}
    return {file: file not in not_due for file in json.loads(head["files"])}


def _has_failed_since(run: HeadRun, other_id: str) -> bool:
    return run.id > other_id and run.state in {State.FAILED, State.LOST}


def _context_of(run: Row) -> str:
    """Return the name of a run's commit status, which depends only on its event and file."""
    return context_of(GitFacts(repository="", commit="", event=GitEvent(run["git_event"]), file=run["git_file"]))


async def state_of_check(snapshot: Snapshot, run: Row) -> State:
    """Return the state of a `CHECKED_RUN` row, without the deployments that its commit status ignores."""
    tasks, failed_before = await checked_tasks(snapshot, run, run["id"])  # both are empty unless `has_deployments`
    result_of_other_tasks = check_without_gates(tasks, failed_before)
    if result_of_other_tasks is None:  # the run's own state applies
        return State(run["state"])
    state, _reason = result_of_other_tasks
    return state


def _run_of(row: Row, state: State, *, is_current: bool) -> HeadRun:
    return HeadRun(
        id=row["id"],
        file=row["git_file"],
        state=state,
        is_current=is_current,
        is_scheduled=row["git_event"] == GitEvent.SCHEDULE,
        is_debugged=row["debugged"] is not None,
    )


async def unposted_statuses(snapshot: Snapshot, repository_id: str, count: int) -> list[Row]:
    """Return the newest commit statuses whose last posting attempt failed, for commits that a ref still points to."""
    return await snapshot.rows(_UNPOSTED, (repository_id, count))


async def deliveries(snapshot: Snapshot, repository_id: str, before: int, count: int) -> list[Row]:
    """Return the newest entries of a repository's event history with a number below `before`."""
    return await snapshot.rows(_DELIVERIES, (repository_id, before, count))


def _is_newer(run: Row, other: Row | None) -> bool:
    return other is None or bool(run["id"] > other["id"])


def _without_redundant_schedules(runs: list[HeadRun]) -> list[HeadRun]:
    """Drop the scheduled runs of each file that also has a run from a push, except for later failures."""
    pushed = sorted((run for run in runs if not run.is_scheduled), key=attrgetter("id"))
    last_pushed = {run.file: run.id for run in pushed}
    kept = []
    for run in runs:
        is_beside_push = run.is_scheduled and run.file in last_pushed
        if not is_beside_push or _has_failed_since(run, last_pushed[run.file]):
            kept.append(run)
    return kept
