"""Queries for the latest result of each task, and for the commit at which each task last passed.

A `paths` filter uses these to skip tasks whose files have not changed. In `task_result`, the rows with `key = ''` are
those for `paths`. A row whose `position` is NULL is the result of a whole pipeline file.

Some columns of `task` and `run` need an explanation:

- `task.leg_of` is set for a matrix job, and holds the position of its matrix task.
- A skipped task "was not needed" if a condition skipped it (`is_skip_planned`), or if it runs only after a failure.
- `run.debugged` is set if someone opened a debug shell in the run. `run.is_untrusted` is NULL for a trusted run.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.planner.path_filters import LastResult
from pistage.core.machine.deployments import IS_REPLACED
from pistage.core.machine.last_passes import ANY_REF
from pistage.core.plans.git import BRANCHES, GitFacts
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.problem_queries import OF_LATEST_ATTEMPTS
from pistage.value import Frozen

# The next four fragments are parts of `_LAST`, where `result` is a row of `task_result`, and `run` is its run. The
# parameters are: ?1 the repository's id, ?2 the ref, ?3 the pipeline file, and ?4 whether the new run is untrusted.
# Within `EXISTS`, `task` ranges over the tasks of that run, and hides the `task` that `_LAST` joins.
#
# Whether a run counts as evidence: it had no debug shell, and it is trusted unless the new run is untrusted too.
_COUNTS: Final = "run.debugged IS NULL AND (run.is_untrusted IS NULL OR ?4)"
# Whether `task` belongs to `result`. A task's result covers that task and its matrix jobs. The result of a whole file
# covers every task: its `position` is NULL, so the comparison is NULL, and the outer COALESCE turns that into true.
_BELONGS_TO_RESULT: Final = "COALESCE(COALESCE(task.leg_of, task.position) = result.position, 1)"
# Whether the result has a deployment that is no longer the current one in its environment. It then has not passed.
_IS_UNDONE: Final = f"""
EXISTS (SELECT 1 FROM task WHERE task.run_id = result.run_id AND {IS_REPLACED}
        AND {_BELONGS_TO_RESULT})
"""
# Whether a task of the result has a report that contradicts its success. This is shown as a warning, which would
# disappear if the next run skipped the task. A task is skipped only if its definition is among the result's
# `definitions`, so `_LAST` prevents the skip by returning an empty list there. The result still counts as passed.
# `OF_LATEST_ATTEMPTS` is a FROM clause. It joins each task with its latest test report, which has the `summary`.
_IS_CONTRADICTED: Final = f"""
EXISTS (SELECT 1 {OF_LATEST_ATTEMPTS} WHERE task.run_id = result.run_id
        AND json_type(summary, '$.contradictions') NOTNULL
        AND {_BELONGS_TO_RESULT})
"""
# The latest result of each task. The result of a whole file joins no task, so COALESCE takes the state of its run.
_LAST: Final = f"""
SELECT result.task, result.run_id, run.name || '#' || run.number AS title, result.commit_id,
  IIF({_IS_CONTRADICTED}, '[]', result.definitions) AS definitions,
  {_COUNTS} AND COALESCE(task.state, run.state) = 'succeeded' AND NOT {_IS_UNDONE} AS has_passed,
  {_COUNTS} AND task.state = 'skipped' AND (task.is_skip_planned OR task.run_when = 'failure')
    AS was_not_needed
FROM task_result AS result JOIN run ON run.id = result.run_id
LEFT JOIN task ON task.run_id = result.run_id AND task.position = result.position
WHERE result.repository_id = ?1 AND result.ref = ?2 AND result.file = ?3 AND result.key = ''
"""
_RUNS: Final = "SELECT DISTINCT run_id FROM task_result WHERE (repository_id, ref, file) = (?, ?, ?) AND key = ''"
# The names of the tasks of a run that were needed and did not succeed. A matrix job is reported under the name of its
# matrix (`planned`), because the matrix's own state is 'succeeded' even if jobs with `may_fail` have failed.
_UNSUCCESSFUL: Final = """
SELECT planned.name FROM task
JOIN task AS planned ON planned.run_id = task.run_id AND planned.position = COALESCE(task.leg_of, task.position)
WHERE task.run_id = ? AND task.state != 'succeeded'
AND NOT (task.state = 'skipped' AND (task.is_skip_planned OR task.run_when = 'failure'))
"""
# The parameters are the repository's id, the ref, a project and a pipeline name. The last two apply only to working
# trees. These all have '' as their repository id and ref, so only the project and the pipeline tell them apart.
_LAST_PASSES: Final = """
SELECT pipeline, task, key, run_id, commit_id, patterns FROM last_pass
WHERE repository_id = ? AND ref = ? AND (ref != '' OR (project, pipeline) = (?, ?))
ORDER BY run_id DESC, project, pipeline, task, key
"""


class LastPass(Frozen):
    """The run, Git ref and commit in which a task last succeeded.

    Its commit shows whether a path pattern that matches no file used to match some. A task without a pass of its own
    may have been renamed, so the passes of other tasks are useful too. `ref` is empty for a local working tree.
    """

    task: str | None  # None if the record belongs to a pipeline or key other than the requested one
    run_id: str
    ref: str
    commit: str
    # The patterns that selected the task's files; unknown if an earlier release recorded the pass.
    patterns: tuple[str, ...]


async def last_passes(
    snapshot: Snapshot, repository_id: str, git: GitFacts, key: str, *, tree: tuple[str, str] = ("", "")
) -> list[LastPass]:
    """Load the commits at which a repository's tasks last succeeded, to detect patterns that no longer match files.

    `git` is the Git context of the new run, and `key` is the filter that asks: "paths" or "reuse.paths". Successes on
    the new run's ref come first, then successes on the default branch, then successes on any ref. Each group is ordered
    newest first.

    For a run of a local working tree, pass an empty `repository_id`, and pass (project, pipeline name) as `tree`. Only
    the tasks of that pipeline are then loaded.
    """
    is_working_tree = not repository_id
    refs = ("",) if is_working_tree else (git.ref, BRANCHES + git.default_branch, ANY_REF)
    tree_project, tree_pipeline = tree
    pipeline = tree_pipeline if is_working_tree else git.file
    return [
        LastPass(
            task=row["task"] if (row["pipeline"], row["key"]) == (pipeline, key) else None,
            run_id=row["run_id"],
            ref=ref,
            commit=row["commit_id"],
            patterns=tuple(json.loads(row["patterns"])),
        )
        for ref in dict.fromkeys(refs)
        for row in await snapshot.rows(_LAST_PASSES, (repository_id, ref, tree_project, tree_pipeline))
    ]


async def last_results(
    snapshot: Snapshot, repository_id: str, git: GitFacts, stands_for: Sequence[str] = ()
) -> dict[str, LastResult]:
    """Return the latest known result of each task in a pipeline file, by task name.

    `git` is the Git context of a new run, and names the pipeline file and the ref. Results come from that ref. A task
    without a result there gets its result from the default branch.

    The run for a push can also serve the branch's pull requests, whose refs are then in `stands_for`. A task is omitted
    if a later run on one of those refs needed the task and the task did not pass.
    """
    found = await results_of_ref(snapshot, repository_id, BRANCHES + git.default_branch, git)
    found |= await results_of_ref(snapshot, repository_id, git.ref, git)
    for ref in stands_for:
        for task, other in (await results_of_ref(snapshot, repository_id, ref, git)).items():
            is_newer = task in found and other.run_id > found[task].run_id
            if is_newer and not (other.has_passed or other.was_not_needed):
                del found[task]
    return found


async def results_of_ref(snapshot: Snapshot, repository_id: str, ref: str, git: GitFacts) -> dict[str, LastResult]:
    """Return the latest result of each task of the file `git.file` on one ref, by task name."""
    runs = await snapshot.rows(_RUNS, (repository_id, ref, git.file))
    snapshot = await snapshot.of_runs(run_id for (run_id,) in runs)  # has their tasks, even if they were compacted
    rows = await snapshot.rows(_LAST, (repository_id, ref, git.file, git.is_untrusted))
    unsuccessful = {}
    for run_id in {row["run_id"] for row in rows}:
        unsuccessful[run_id] = frozenset(name for (name,) in await snapshot.rows(_UNSUCCESSFUL, (run_id,)))
    return {
        row["task"]: LastResult(
            run_id=row["run_id"],
            title=row["title"],
            commit=row["commit_id"],
            definitions=frozenset(json.loads(row["definitions"])),
            # The second condition catches a matrix that succeeded although one of its jobs failed with `may_fail`.
            has_passed=bool(row["has_passed"]) and row["task"] not in unsuccessful[row["run_id"]],
            was_not_needed=bool(row["was_not_needed"]),
            unsuccessful=unsuccessful[row["run_id"]],
        )
        for row in rows
    }
