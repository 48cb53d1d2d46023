"""Records the task results that let later runs skip a task.

For `paths` filters, the latest run of each task is recorded when that run is created. The record counts as a result
once the task has finished, either by running or by reusing a result. For `reuse`, each success is recorded under its
reuse key, a digest of the task's inputs.

A record holds only a reference to a run. The record therefore becomes invalid if a user later opens a debug shell in
that run, and is deleted with the run.

Both kinds are rows of `task_result`:

| Column | "Baseline", for `paths` | "Reusable result", for `reuse` |
| --- | --- | --- |
| `key` | "" | the reuse key |
| `file` | the pipeline file | the pipeline's name |
| `commit_id` | the commit with which later commits are compared | "" |
| `definitions` | digests of the task's definition, from its `Fingerprint` | "[]" |
| `until` | not used | when the result expires |

Each section below has its SQL, followed by its functions. In the SQL, `spec` is the JSON of a task's plan or of a
repository's settings. `planned` is the matrix if `task` is one of its jobs, and otherwise `task` itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.machine import last_passes
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import home_repository_sql
from pistage.core.model import INSTANT_MAX, State
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import BRANCHES, GitEvent
from pistage.core.plans.plan import Plan
from pistage.core.plans.reuse import ObservedInputs
from pistage.value import replace

# --- Baselines: recorded when a run is created ---

_INSERT_BASELINE: Final = """
INSERT OR REPLACE INTO task_result (repository_id, ref, file, task, run_id, position, commit_id, definitions)
"""
_STORE_BASELINE: Final = (
    f"{_INSERT_BASELINE} VALUES (:repository_id, :ref, :file, :task, :run_id, :position, :commit, :definitions)"
)
# For a task that is skipped because it passed in the run :relies_on: copies that run's record to the ref :ref.
_COPY_BASELINE: Final = f"""{_INSERT_BASELINE}
SELECT repository_id, :ref, file, task, run_id, position, :commit, :definitions FROM task_result
WHERE run_id = :relies_on AND task = :task AND key = '' ORDER BY ref LIMIT 1
"""
# Selects a run's repository and the latest commit of the run's ref. There is no row if the ref was deleted.
_SELECT_LATEST_COMMIT: Final = """
SELECT repository_id, head.commit_id FROM run JOIN head USING (repository_id)
WHERE run.id = ? AND head.ref = run.git_ref
"""
# Selects the tasks that have a record from an unrelated run: one that is not :retry_of, and not a retry of it either.
_SELECT_RECORDED_BY_OTHER_RUNS: Final = """
SELECT task FROM task_result JOIN run ON run.id = run_id
WHERE (task_result.repository_id, ref, file) = (:repository_id, :ref, :file) AND key = ''
AND :retry_of NOT IN (run.id, COALESCE(retry_of, ''))
"""
_SELECT_POSITIONS: Final = "SELECT name, position FROM task WHERE run_id = ? AND leg_of IS NULL"


def note_run(tx: Transaction, run_id: str, plan: Plan, *, retry_of: str | None = None) -> None:
    """Record a new run as the baseline with which the `paths` filters of later runs compare their files.

    A later run can skip a task whose files have not changed since the baseline. The baseline is recorded for each task
    that the new run does not skip. Nothing is recorded for a deleted ref.

    The results of some tasks must not let a later run skip those tasks. These `unproven` tasks are recorded without
    `definitions`, so that no later task matches the record. They are:

    - All tasks of a manual run, whose inputs differ from those of a push.
    - In a retry of an older run, the tasks that another run has recorded in the meantime. The retry must not hide a
      failure of that other run. It may also replace what that run deployed, so the next run must deploy again.

    There is one exception, for a task with `changed`. That filter asks whether a push touches certain files, and uses
    the record only to find out whether the task last failed. An unproven run of an older commit says nothing about the
    latest commit, so it leaves the record of such a task as it is.
    """
    if plan.git is None or not plan.fingerprints:
        return
    ref_row = tx.db.execute(_SELECT_LATEST_COMMIT, (run_id,)).fetchone()
    if ref_row is None:
        return
    if plan.git.event is GitEvent.PULL_REQUEST_CLOSED:  # a retry after a reopen; its commit is not the pull request's
        return
    git = plan.git
    repository_id, latest_commit = ref_row
    positions = dict(tx.db.execute(_SELECT_POSITIONS, (run_id,)).fetchall())
    run_parameters = {
        "repository_id": repository_id,
        "ref": git.ref,
        "file": git.file,
        "run_id": run_id,
        "commit": git.commit,
    }
    # `plan.head` is the plan with only the tasks that have `is_template`. These never run themselves.
    templates = {task.name for task in plan.head.tasks}
    # A skipped task `relies_on` the earlier run in which it passed.
    running = [entry for entry in plan.fingerprints if not entry.relies_on and entry.task not in templates]
    unproven: set[str] = set()
    if git.event is GitEvent.MANUAL:
        unproven = {entry.task for entry in running}
    elif retry_of is not None:
        rows = tx.db.execute(_SELECT_RECORDED_BY_OTHER_RUNS, run_parameters | {"retry_of": retry_of})
        unproven = {task for (task,) in rows}
    baselines = [
        run_parameters | _sql_parameters_of(entry) | {"position": positions.get(entry.task)}
        for entry in _fingerprints_to_record(running, unproven, is_latest_commit=git.commit == latest_commit)
    ]
    tx.db.executemany(_STORE_BASELINE, baselines)
    if retry_of is None:
        note_skips(tx, git.ref, git.commit, [entry for entry in plan.fingerprints if entry.relies_on])


def note_skips(tx: Transaction, ref: str, commit: str, skipped: Iterable[Fingerprint]) -> None:
    """Remember the earlier successful results that allowed `paths` filters to skip tasks for `commit`.

    The results in `skipped` are copied to `ref`, as the baseline with which later commits on that ref are compared. The
    copies remain when the default branch gets newer results, which keeps the diffs small.
    """
    tx.db.executemany(_COPY_BASELINE, [{"ref": ref, "commit": commit} | _sql_parameters_of(one) for one in skipped])


def note_pass(tx: Transaction, task: TaskKey) -> None:
    """Record a task's latest success, as the baseline for detecting outdated file patterns (see `last_passes`).

    Reusing an earlier result counts as a success.
    """
    if command_version(tx.db) >= versions.FAILED_ATTEMPTS_SINCE:
        last_passes.record(tx, task)


def _fingerprints_to_record(
    running: Iterable[Fingerprint], unproven: set[str], *, is_latest_commit: bool
) -> list[Fingerprint]:
    """Apply the rules of `note_run` for `unproven` tasks: drop their definitions, or keep their existing record."""
    recorded = []
    for fingerprint in running:
        if fingerprint.task not in unproven:
            recorded.append(fingerprint)
        elif is_latest_commit or not fingerprint.has_changed:  # `has_changed` means that the task has the key `changed`
            recorded.append(replace(fingerprint, definitions=()))
    return recorded


def _sql_parameters_of(fingerprint: Fingerprint) -> dict[str, object]:
    return {
        "task": fingerprint.task,
        "definitions": codec.canonical_json(fingerprint.definitions),
        "relies_on": fingerprint.relies_on,
    }


# --- Reusable results: which ones a run may read ---

# SQL expression: whether the repository of the row `result` has the setting `reuses_merged`.
_REUSES_MERGED: Final = """
(SELECT json_extract(spec, '$.reuses_merged') FROM repository WHERE repository.id = result.repository_id)
"""
# SQL expression: the id of the repository whose results the run `reader` reads, or NULL. That is the run's own
# repository or, for a run of an uploaded working tree, the repository that the tree is a clone of.
_HOME: Final = home_repository_sql("reader")
#: SQL expression: whether the run `reader` may reuse `result`, which the run `source` stored. In order, it checks that:
#:
#: - The result is one for `reuse`, and nobody had a debug shell in the source.
#: - The source is in the same project, and is older than the reader. Otherwise two runs could block each other's
#:   deletion forever.
#: - The result belongs to the reader's repository, `_HOME`. Without a repository, `repository_id` and `ref` are "".
#: - The result is for the reader's own ref or for the default branch.
#: - The result is still under the ref that produced it. Otherwise `accept_merged` has copied it from there, and it
#:   counts only while the repository has `reuses_merged`.
IS_READABLE: Final = f"""
result.key != '' AND source.debugged IS NULL AND source.project = reader.project AND source.id < reader.id
AND result.repository_id = COALESCE({_HOME}, '')
AND result.ref IN (IIF({_HOME} IS NULL, '', reader.git_ref),
                   (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = {_HOME}))
AND (result.ref IN ('', source.git_ref) OR {_REUSES_MERGED})
"""
#: Selects the results that a run may reuse, newest first. The columns are the id of the result's run, the position of
#: the task in it, and the run's title. ?1 is the id of the reading run, ?2 is the reuse key, and ?3 is the current
#: time. `CROSS JOIN` and `INDEXED BY` only fix SQLite's query plan, here and below.
REUSABLE: Final = f"""
SELECT result.run_id, result.position, source.name || '#' || source.number
FROM run AS reader CROSS JOIN task_result AS result INDEXED BY task_result_by_key
CROSS JOIN run AS source ON source.id = result.run_id
WHERE reader.id = ?1 AND result.key = ?2 AND result.until > ?3 AND {IS_READABLE}
ORDER BY result.until DESC, result.ref
"""


# --- Reusable results: stored when a task has finished ---

# The table `task_key` has a row for each task with `reuse`. It holds three digests with similar names:
#
# - `key` is the reuse key, which covers all inputs. A later task may reuse a result with the same key.
# - `files_key` covers the task's name, pipeline and files, but not its other inputs. After a failure, it selects the
#   results to invalidate. It is empty if the files are unknown.
# - `files` is the digest that the agent must report for the files that it used. Otherwise no result is stored.

#: SQL expression: whether a step of `task` failed, even if the task itself passed.
HAS_FAILED_STEP: Final = "EXISTS (SELECT 1 FROM step WHERE attempt_id = task.attempt_id AND step.state = 'failed')"
# SQL expressions on `task` and `run`, for `_KEYED`. A pause for debugging (`hold`) lets a user edit the task's files.
_WAS_NEVER_PAUSED: Final = "NOT EXISTS (SELECT 1 FROM hold WHERE run_id = ?1 AND hold.task = task.name)"
_REF_STILL_EXISTS: Final = """(run.repository_id IS NULL
  OR EXISTS (SELECT 1 FROM head WHERE head.repository_id = run.repository_id AND head.ref = run.git_ref))"""
_VALID_FOR_S: Final = """(SELECT json_extract(spec, '$.reuse.for_s') FROM task AS planned
  WHERE planned.run_id = ?1 AND planned.position = COALESCE(task.leg_of, ?2))"""
# Selects what `note_end` needs, if a task has a reuse key and its run is trusted. ?1 is the id of the run, and ?2 is
# the task's position.
_KEYED: Final = f"""
SELECT task_key.key, task_key.files,
  COALESCE(run.repository_id, ''), IIF(run.repository_id IS NULL, '', run.git_ref),
  run.name, run.debugged IS NULL AND {_WAS_NEVER_PAUSED} AND {_REF_STILL_EXISTS},
  {_VALID_FOR_S}, {HAS_FAILED_STEP}
FROM task_key JOIN task USING (run_id, position) JOIN run ON run.id = ?1
WHERE task_key.run_id = ?1 AND task_key.position = ?2 AND task_key.key != '' AND run.is_untrusted IS NULL
"""
# Deletes the reusable results with a given reuse key, on all refs.
_WITH_KEY: Final = "DELETE FROM task_result WHERE key != '' AND key = ?"
_CLEAR_INPUTS: Final = "UPDATE task_key SET inputs = '{}' WHERE run_id = ? AND position = ?"
# Clears the input digests of a task's newest stored result, just before a newer one is stored. Only the newest result
# is needed to explain misses, and the inputs of a working tree are large.
_CLEAR_PREVIOUS_INPUTS: Final = """
UPDATE task_key SET inputs = '{}' WHERE (run_id, position) = (
  SELECT run_id, position FROM task_result AS result INDEXED BY task_result_by_age CROSS JOIN run ON run.id = run_id
  WHERE (result.repository_id, ref, file, task) = (?, ?, ?, ?) AND key != ''
  AND project = (SELECT project FROM run WHERE id = ?) ORDER BY until DESC LIMIT 1)
"""
_DELETE_EXPIRED: Final = """
DELETE FROM task_result WHERE (repository_id, ref, file, task) = (?, ?, ?, ?) AND key != '' AND until <= ?
"""
_STORE_RESULT: Final = """
INSERT OR REPLACE INTO task_result
  (repository_id, ref, file, task, key, until, run_id, position, commit_id, definitions, files_key, finished_at,
   agent_id)
VALUES (:repository_id, :ref, :pipeline, :task, :key, :until, :run_id, :position, '', '[]',
  (SELECT files_key FROM task_key WHERE run_id = :run_id AND position = :position), :now,
  (SELECT agent_id FROM task JOIN attempt ON attempt.id = attempt_id
   WHERE task.run_id = :run_id AND task.position = :position))
"""
_SET_IMAGES: Final = "UPDATE task_key SET images = ? WHERE run_id = ? AND position = ?"


def note_end(tx: Transaction, task: TaskKey, state: State, observed: ObservedInputs | None) -> None:
    """Store a finished task's result for reuse by later runs, or invalidate earlier results if the task failed.

    This applies to tasks with `reuse`. A success is stored for the run's Git ref. A failure deletes the results for the
    same inputs on all refs. A failed step counts as a failure even with `may_fail`. An untrusted run changes nothing.
    """
    if (row := tx.db.execute(_KEYED, task.id).fetchone()) is None:
        return
    key, expected_files, repository_id, ref, pipeline, may_leave, valid_for_s, has_failed_step = row
    if has_failed_step:
        state = State.FAILED
    if state is State.FAILED:
        tx.db.execute(_WITH_KEY, (key,))  # deletes the results with this key
    # A task may not leave a result after debugging, or for a deleted ref.
    if state is not State.SUCCEEDED or not may_leave or observed is None or observed.files != expected_files:
        tx.db.execute(_CLEAR_INPUTS, task.id)
        return
    task_on_ref = (repository_id, ref, pipeline, task.name)
    tx.db.execute(_CLEAR_PREVIOUS_INPUTS, (*task_on_ref, task.run_id))
    tx.db.execute(_DELETE_EXPIRED, (*task_on_ref, tx.at))
    result = {
        "repository_id": repository_id,
        "ref": ref,
        "pipeline": pipeline,
        "task": task.name,
        "key": key,
        "until": min(tx.at + round(valid_for_s * 1000), INSTANT_MAX),
        "run_id": task.run_id,
        "position": task.position,
        "now": tx.at,
    }
    tx.db.execute(_STORE_RESULT, result)
    tx.db.execute(_SET_IMAGES, (codec.canonical_json(observed.images), *task.id))
    tx.db.execute(_DELETE_EXPIRED, (repository_id, IF_MERGED + ref, pipeline, task.name, tx.at))
    tx.db.execute(_COPY_TO_IF_MERGED, (task.run_id, task.position, key))


# --- Reusable results: handed from a merged pull request to the default branch ---

#: With the repository setting `reuses_merged`, the default branch may reuse the results of a merged pull request. A
#: merge usually deletes the branch and its results, so each result is also copied to a pseudo-ref with this prefix,
#: such as "if-merged:refs/heads/fix". After the merge, `accept_merged` copies it from there to the default branch.
IF_MERGED: Final = "if-merged:"
#: FROM and WHERE clauses for the `IF_MERGED` results that a trusted run of the default branch may accept, provided that
#: their pull request was merged. ?1 is the id of that run, ?2 is the reuse key, and ?3 is the current time.
IF_MERGED_RESULTS: Final = f"""
FROM run AS reader JOIN repository ON repository.id = reader.repository_id
CROSS JOIN task_result AS result INDEXED BY task_result_by_key CROSS JOIN run AS source ON source.id = result.run_id
WHERE reader.id = ?1 AND result.key = ?2 AND result.key != '' AND ?3 < result.until AND {_REUSES_MERGED}
AND reader.git_ref = '{BRANCHES}' || repository.default_branch AND reader.is_untrusted IS NULL
AND (result.repository_id, result.ref) = (repository.id, '{IF_MERGED}' || source.git_ref)
AND source.debugged IS NULL AND result.run_id < reader.id
"""
# The start of a statement that copies the row `result` to the ref that the SQL expression `{ref}` gives.
_COPY_RESULT: Final = """
INSERT OR REPLACE INTO task_result
  (repository_id, ref, file, task, key, until, run_id, position, commit_id, definitions, files_key, finished_at,
   agent_id)
SELECT result.repository_id, {ref}, result.file, result.task, result.key, result.until, result.run_id, result.position,
  '', '[]', result.files_key, result.finished_at, result.agent_id
"""
# Copies a task's new result to the `IF_MERGED` pseudo-ref. ?1 is the id of the task's run, ?2 is the task's position,
# and ?3 is the reuse key. The conditions are:
#
# - The repository has `reuses_merged`, and the run is for a push or pull request outside the default branch.
# - The task has no artifacts and no outputs, so that only the fact that it passed is handed on.
# - The task has not restored a cache of its own branch, because that cache may come from a commit that is never merged.
#   The query cannot see what was restored. It therefore rules out a task with a `cache` if the branch has ever had
#   caches (`may_have_caches`), or if the run belongs to an earlier, deleted branch of the same name.
_COPY_TO_IF_MERGED: Final = f"""{_COPY_RESULT.format(ref=f"'{IF_MERGED}' || result.ref")}
FROM task JOIN run ON run.id = task.run_id JOIN repository ON repository.id = run.repository_id
JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = COALESCE(task.leg_of, task.position)
JOIN head ON (head.repository_id, head.ref) = (run.repository_id, run.git_ref)
CROSS JOIN task_result AS result ON (result.repository_id, result.ref, result.file, result.task, result.key)
 = (run.repository_id, run.git_ref, run.name, task.name, ?3)
WHERE task.run_id = ?1 AND task.position = ?2 AND {_REUSES_MERGED} AND run.git_event IN ('push', 'pull_request')
AND run.git_ref != '{BRANCHES}' || repository.default_branch
AND NOT COALESCE(json_array_length(planned.spec, '$.artifacts'), 0)
AND NOT COALESCE(json_array_length(planned.spec, '$.outputs'), 0)
AND NOT ((head.may_have_caches OR run.created_at < head.created_at) AND EXISTS (
  SELECT 1 FROM json_tree(planned.spec, '$.body') AS node WHERE (node.key, node.type) = ('cache', 'object')))
"""
# Copies one of `IF_MERGED_RESULTS` to the default branch, which is the ref of `reader`. ?1 is the id of that run, ?2 is
# the reuse key, ?3 is the current time, and ?4 is the id of the run that produced the result.
_COPY_TO_DEFAULT_BRANCH: Final = (
    f"{_COPY_RESULT.format(ref='reader.git_ref')} {IF_MERGED_RESULTS} AND result.run_id = ?4"
)


def accept_merged(tx: Transaction, run_id: str, key: str, source_id: str) -> None:
    """Give the default branch a result of the merged run `source_id`, if the run `run_id` may still accept it."""
    tx.db.execute(_COPY_TO_DEFAULT_BRANCH, (run_id, key, tx.at, source_id))


# --- Invalidation ---

# Selects what `note_attempt` needs to invalidate a task's results, unless the run is untrusted. ?1 is the id of the
# run, and ?2 is the task's position. `files_key` identifies the task's files, regardless of its other inputs.
_SELECT_FOR_INVALIDATION: Final = f"""
SELECT task_key.files_key, run.project, run.name, COALESCE(run.repository_id, ''), {HAS_FAILED_STEP}
FROM task_key JOIN task USING (run_id, position) JOIN run ON run.id = ?1
WHERE task_key.run_id = ?1 AND task_key.position = ?2 AND NOT COALESCE(run.is_untrusted, 0)
"""
# Deletes the reusable results with a given `files_key`, on all refs.
_WITH_FILES: Final = "DELETE FROM task_result WHERE files_key != '' AND files_key = ?"
# Deletes all reusable results of one task. ?1 is the project, ?2 is the pipeline's name, ?3 is the id of the
# repository, and ?4 is the task's name.
_DELETE_OF_TASK: Final = """
DELETE FROM task_result INDEXED BY task_result_by_name
WHERE key != '' AND file = ?2 AND repository_id = ?3 AND task = ?4
AND (SELECT project FROM run WHERE id = run_id) = ?1
"""
# Deletes the reusable results of one task of a run, or of all its tasks if the position is NULL.
_DELETE_OF_RUN: Final = "DELETE FROM task_result WHERE run_id = ? AND position = COALESCE(?, position) AND key != ''"
_DELETE_OF_AGENT: Final = "DELETE FROM task_result WHERE key != '' AND agent_id = ?"
# Replaces the expected digest of the task's files with a value that no agent reports. A task that is still running will
# then store no reusable result.
_INCOMPLETE: Final = "UPDATE task_key SET files = 'incomplete' WHERE run_id = ? AND position = ?"


def note_attempt(tx: Transaction, task: TaskKey, state: State, observed: ObservedInputs | None) -> None:
    """Stop reusing a task's earlier results once an attempt shows that the task can fail.

    If the attempt or one of its steps failed, the task stores no result, even if a retry succeeds. The task's earlier
    results for the same files are invalidated on every ref, whatever their other inputs. A successful attempt has the
    same effect if it did not report its inputs (`observed` is None), for example after a step was retried.

    If the files that the task used are unknown, a failed step invalidates all results of the task. An untrusted run
    never invalidates results.
    """
    if command_version(tx.db) < versions.FAILED_ATTEMPTS_SINCE:
        return
    if (row := tx.db.execute(_SELECT_FOR_INVALIDATION, task.id).fetchone()) is None:
        return
    files_key, project, pipeline, repository_id, has_failed_step = row
    is_unobserved = state is State.SUCCEEDED and observed is None
    if state is State.FAILED or has_failed_step or is_unobserved:
        if files_key:
            tx.db.execute(_WITH_FILES, (files_key,))
        elif has_failed_step:
            # A failed attempt alone is not enough here. Any branch can cause one by requesting a secret that it may not
            # have, and could then delete the results of all refs.
            tx.db.execute(_DELETE_OF_TASK, (project, pipeline, repository_id, task.name))
        tx.db.execute(_INCOMPLETE, task.id)


def forget_key(tx: Transaction, key: str, ref: str) -> int:
    """Delete a Git ref's reusable task results for the input digest `key`, and return how many were deleted."""
    return tx.db.execute(f"{_WITH_KEY} AND ref = ?", (key, ref)).rowcount


def forget_incomplete(tx: Transaction, run_id: str, position: int | None = None) -> None:
    """Stop later runs from reusing the task results of a run whose logs or artifacts are incomplete.

    `position` limits this to one task of the run. Only with a `position` is a task that still runs also prevented from
    storing its result later.
    """
    tx.db.execute(_DELETE_OF_RUN, (run_id, position))
    tx.db.execute(_INCOMPLETE, (run_id, position))


def forget_agent(tx: Transaction, agent_id: str) -> None:
    """Invalidate the reusable results that a revoked agent produced, because they can no longer be trusted."""
    tx.db.execute(_DELETE_OF_AGENT, (agent_id,))


def forget_reusable(tx: Transaction, repository_id: str, ref: str) -> None:
    """Delete the reusable task results of a deleted Git ref, so that a new ref with that name cannot use them."""
    tx.db.execute("DELETE FROM task_result WHERE repository_id = ? AND ref = ? AND key != ''", (repository_id, ref))


def forget_ref(tx: Transaction, repository_id: str, ref: str) -> None:
    """Delete what is recorded about earlier task results on a deleted branch, tag or pull request.

    This covers the results that let later runs skip a task, and the record of each task's last success.
    """
    tx.db.execute("DELETE FROM task_result WHERE repository_id = ? AND ref = ?", (repository_id, ref))
    tx.db.execute("DELETE FROM last_pass WHERE repository_id = ? AND ref = ?", (repository_id, ref))
