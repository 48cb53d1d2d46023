"""Queries for the results of a branch's earlier runs, for the `changed` condition of tasks.

A task is skipped if its files have not changed. That must not turn the branch green if the task failed the last time
that it ran, or has not finished yet. These queries find out whether it passed.

For example, `test` fails at commit A, and commit B changes only the README. The run of B must run `test` again.

The queries rely on these facts:

- If a task's files are unchanged since some commit, its `spec` has that commit as `unchanged_since`.
- Despite its name, `is_skip_planned` has three values: 1 if the run's plan skipped the task, 2 if the task was skipped
  at run time without blocking its dependents, and otherwise 0.
- `leg_of IS NULL` leaves out the jobs of a matrix, and `is_untrusted` is NULL for a trusted run.
- `snapshot.of_runs` gives access to the tasks of runs that may have been compressed.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.model import State
from pistage.core.plans.git import GitFacts
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.head_queries import CHECKED_RUN, state_of_check
from pistage.master.state.queries.repositories.result_queries import results_of_ref

_RUNS_MAX: Final = 20  # `has_passed_since` searches at most this many runs for a task's result
# Selects the latest push run of a pipeline file. ?1 and ?2 are the repository's id and name, ?3 is the ref, and ?4 the
# file. Retries are left out, and so are runs that failed before they got any tasks (`refusal`).
_LAST_PLANNED: Final = """
SELECT id, git_commit FROM run INDEXED BY run_by_file
WHERE project = (SELECT project FROM repository WHERE id = ?1) AND repository = ?2 AND git_ref = ?3 AND git_file = ?4
  AND repository_id = ?1 AND git_event = 'push' AND retry_of IS NULL
  AND COALESCE(json_extract(plan, '$.refusal'), '') = ''
ORDER BY id DESC LIMIT 1
"""
# Selects the other runs of the same file and ref as the run ?1, at its commit or at the commit ?2, newest first. A
# trusted run ignores untrusted ones. `CHECKED_RUN` is a SELECT of the run columns that `state_of_check` needs.
_OTHER_RUNS: Final = f"""{CHECKED_RUN} WHERE id IN (
  SELECT other.id FROM run AS own CROSS JOIN run AS other INDEXED BY run_by_commit
  ON other.project = own.project AND other.git_commit IN (own.git_commit, ?2) AND other.git_file = own.git_file
  WHERE own.id = ?1 AND other.id != ?1 AND (other.repository_id, other.git_ref) = (own.repository_id, own.git_ref)
    AND (other.is_untrusted IS NULL OR own.is_untrusted)
  ORDER BY other.id DESC LIMIT {_RUNS_MAX})
ORDER BY id DESC
"""
# Selects the tasks of a run whose files are unchanged, but that have not been skipped. An unchanged task is skipped
# once it is known to have passed, so these are not known to have passed at `since`, the commit that was compared.
_UNCHANGED_BUT_NOT_SKIPPED: Final = """
SELECT name, json_extract(spec, '$.unchanged_since') AS since FROM task
WHERE run_id = ? AND leg_of IS NULL AND NOT is_skip_planned AND since != ''
"""
# Selects a task's state, and whether the task counts as passed. The three alternatives of the second column are:
# 1. It succeeded.
# 2. It is allowed to fail.
# 3. It was skipped, either at run time or because it only runs after a failure. The WHERE clause excludes the value 1,
#    so a true `is_skip_planned` can only be 2.
# There is no row if the plan skipped the task or marked it as unchanged, because that run says nothing about the task.
_TASK: Final = """
SELECT state, state = 'succeeded' OR may_fail OR state = 'skipped' AND (is_skip_planned OR run_when = 'failure')
FROM task WHERE run_id = ? AND name = ? AND leg_of IS NULL AND is_skip_planned IS NOT 1
  AND COALESCE(json_extract(spec, '$.unchanged_since'), '') = ''
"""


async def last_push(snapshot: Snapshot, repository_id: str, git: GitFacts) -> Row | None:
    """Return the id and the commit of the last run with tasks that a push to `git.ref` started from `git.file`."""
    return await snapshot.row(_LAST_PLANNED, (repository_id, git.repository, git.ref, git.file))


async def unpassed_tasks(snapshot: Snapshot, repository_id: str, git: GitFacts, last_id: str) -> dict[str, str]:
    """Return the tasks whose last run on `git.ref` has failed or is unfinished, each with that run's commit.

    A failed run may have been deleted. The failure is then inferred from `last_id`, the run of the last push: there,
    the task was not skipped although its files were unchanged.
    """
    results = await results_of_ref(snapshot, repository_id, git.ref, git)  # the latest result of each task, by name
    details = await snapshot.of_runs([last_id])
    not_skipped = await details.rows(_UNCHANGED_BUT_NOT_SKIPPED, (last_id,))
    # `was_not_needed` means that the task was skipped at run time, or was skipped and only runs after a failure.
    unpassed = {task: last.commit for task, last in results.items() if not (last.has_passed or last.was_not_needed)}
    inferred = {task: since for task, since in not_skipped if task not in results}
    return inferred | unpassed


async def has_passed_since(snapshot: Snapshot, run_id: str, task: str, commit: str) -> bool | None:
    """Return whether a task passed in its latest other run on the same ref, at `commit` or at the run's own commit.

    Return None while the task is unfinished in an older run. A newer run is not awaited, because a concurrency group
    may hold it back until this run ends.
    """
    for run in await snapshot.rows(_OTHER_RUNS, (run_id, commit)):
        details = await snapshot.of_runs([run["id"]])
        row = await details.row(_TASK, (run["id"], task))
        if row is None:
            continue
        state, has_passed = row
        # The task also counts as passed if its run's commit status ("check") is green. This matters for the deployments
        # that the status ignores: they have not turned the branch red, even if they have not run.
        if has_passed or await state_of_check(snapshot, run) is State.SUCCEEDED:
            return run["debugged"] is None  # a success in a debugged run does not count
        is_newer = run["id"] > run_id
        if State(state).is_terminal or is_newer:
            return False
        return None  # an older run may still pass the task
    return False
