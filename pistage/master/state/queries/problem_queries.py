"""The problems of a run, from which every view takes its failed tasks, failed tests, annotations and contradictions.

They come from the test report of each task's latest attempt. Its column `summary` is JSON with these fields:

- `failures` lists the failed tests. It may be truncated, while `tests.failed` has the full number.
- `annotations.items` lists the annotations. It may be truncated too, while `annotations.count` has the full number.
- `contradictions` says how the report does not fit the success of its task.

`@reads_details` lets a query also read a run whose history was compacted.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final, NamedTuple

from pistage.api_types.problems import FailedTask, Problem, RunProblems
from pistage.core import codec, limits
from pistage.core.failed_steps import first_failed_step_of
from pistage.core.machine.runs.matrix import ORIGINAL_TASK, SPEC
from pistage.core.plans.plan import Task
from pistage.core.reason_sentences import sentence_of
from pistage.core.reports.contradictions import Contradiction, contradiction_text
from pistage.core.reports.failure_summary import NAMES_MAX
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.call_queries import HAS_OWN_STATE
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.problem_items import (
    IdentifiedProblem,
    mark_shared_tests,
    problem_in,
    without_repeating_annotations,
)
from pistage.value import Frozen

_TASKS_MAX: Final = 20


class FailureCounts(Frozen):
    """How many tasks made a run fail, and how many distinct tests failed in them. Only the first few are named."""

    tests: int
    test_names: tuple[str, ...]
    tasks: int
    task_names: tuple[str, ...]


@reads_details
async def run_problems(snapshot: Snapshot, run_id: str, task: str | None = None) -> RunProblems:
    """Return the problems in the latest attempt of each task, or of `task`. `omitted` counts those that did not fit.

    Contradictions come first, then errors, warnings and notices. Within a severity, failed tasks come first.
    """
    scope = _Scope(run_id, task)
    rows = await snapshot.rows(_TOP_PROBLEMS, scope)
    items = await _listed_problems(snapshot, scope, rows)

    # A test that fails in several tasks counts once, both in the total and among the listed problems.
    test_count = int(await snapshot.value(_COUNT_FAILED_TESTS, scope))
    shared_test_count = sum("same_as" in one for one in items)
    # Count `rows`, not `items`: the totals include no contradictions, and a dropped duplicate is not an omission.
    listed_count = len(rows) - shared_test_count
    failed = await snapshot.rows(_FAILED_TASKS, scope)
    annotation_count = int(await snapshot.value(_COUNT_ANNOTATIONS, scope))
    return {
        "items": items,
        "omitted": max(0, test_count + annotation_count - listed_count),
        "failed_tests": test_count,
        "tasks": [await _failed_task(snapshot, run_id, row) for row in failed[:_TASKS_MAX]],
        "failed_tasks": len(failed),
    }


@reads_details
async def failure_counts(snapshot: Snapshot, run_id: str) -> FailureCounts:
    """Count the problems of the tasks without `may_fail` that have failed."""
    scope = _Scope(run_id, only_failing=True)
    tasks = await snapshot.rows(_FAILED_TASKS, scope)
    tests = int(await snapshot.value(_COUNT_FAILED_TESTS, scope)) if tasks else 0
    rows = await snapshot.rows(_TOP_PROBLEMS, scope) if tests else []
    names = [json.loads(row["item"]).get("name") for row in rows]  # an annotation has no name
    distinct_names = tuple(dict.fromkeys(str(name) for name in names if name))
    return FailureCounts(
        tests=tests,
        test_names=distinct_names[:NAMES_MAX],
        tasks=len(tasks),
        task_names=tuple(row["name"] for row in tasks[:NAMES_MAX]),
    )


@reads_details
async def contradictions(snapshot: Snapshot, run_id: str, task: str | None = None) -> list[Problem]:
    """Return a warning for each report that contradicts the success of its task."""
    problems: list[Problem] = []
    # A summary's `contradictions` maps the code of each contradiction to its details, which arrive as JSON text.
    for name, code, text in await snapshot.rows(_CONTRADICTIONS, _Scope(run_id, task)):
        found = codec.from_json_or_none(Contradiction, text)
        if found:
            problem = problem_in(name, {"severity": "warning", "message": contradiction_text(code, found)}, commit=None)
            problems.append(problem | {"code": code})
    return problems


class _Scope(NamedTuple):
    """The tasks that a query covers. The fields are the parameters ?1, ?2 and ?3 of `_IS_IN_SCOPE`."""

    run_id: str
    task: str | None = None  # the name of one task, or None for all
    only_failing: bool = False  # only the tasks that made the run fail: failed or lost, and without `may_fail`


async def _listed_problems(snapshot: Snapshot, scope: _Scope, rows: list[Row]) -> list[Problem]:
    """Return the contradictions in `scope`, followed by the problems in `rows`, which come from `_TOP_PROBLEMS`."""
    commit = await snapshot.row(_COMMIT, (scope.run_id,)) if rows else None
    found = [IdentifiedProblem(problem) for problem in await contradictions(snapshot, scope.run_id, scope.task)]
    for row in rows:
        found.append(IdentifiedProblem(problem_in(row["task"], json.loads(row["item"]), commit), row["test"]))
    found = without_repeating_annotations(found)
    mark_shared_tests(found)
    return [problem for problem, _ in found]


@reads_details
async def _failed_task(snapshot: Snapshot, run_id: str, row: Row) -> FailedTask:
    attempt = await snapshot.row(_FAILED_ATTEMPT, (run_id, row["position"]))
    step = None
    if attempt is not None:
        spec = codec.from_json_or_none(Task, attempt["spec"])
        if spec:
            steps = {one["id"]: one for one in await snapshot.rows(_STEPS, (attempt["id"],))}
            step = first_failed_step_of(spec, attempt, steps)
    return {
        "task": row["name"],
        "attempt": attempt["number"] if attempt else None,
        "step": step.id if step else None,
        "step_name": step.name if step else None,
        "reason": sentence_of(row["reason"]),
        "may_fail": bool(row["may_fail"]),
        "has_errors": bool(attempt and attempt["has_errors"]),
    }


# --- Parts of the queries. A unary `+` only keeps SQLite from using an index on that column ---

# The id of the latest attempt of `task`. `ORIGINAL_TASK` is the pair (run id, position) of the task that really ran.
# That is a task of an earlier run if a retry carried its result over, or if the result was reused.
_LATEST_ATTEMPT: Final = f"""
(SELECT id FROM attempt WHERE (attempt.run_id, attempt.position) = {ORIGINAL_TASK} ORDER BY number DESC LIMIT 1)
"""
#: A FROM clause that joins each task with the test report of its latest attempt.
OF_LATEST_ATTEMPTS: Final = f"""
FROM task CROSS JOIN test_report ON (test_report.run_id, test_report.position) = {ORIGINAL_TASK}
AND test_report.attempt_id = {_LATEST_ATTEMPT}
"""
# Whether `task` is in the `_Scope` of a query. AND binds more tightly than OR, so `NOT ?3` waives both conditions.
_IS_IN_SCOPE: Final = """
task.run_id = ?1 AND task.name = COALESCE(?2, task.name)
AND (NOT ?3 OR +task.state IN ('failed', 'lost') AND NOT COALESCE(task.may_fail, 0))
"""
# Identifies the failed test `item` as a JSON pair, such as ["test_login", "tests/test_auth.py"]. If the report names no
# file, the task's matrix or else the task takes its place: only the jobs of one matrix are known to share their tests.
_TEST_ID: Final = """json_array(json_extract(item.value, '$.name'),
  COALESCE(NULLIF(json_extract(item.value, '$.file'), ''), task.leg_of, task.position))"""


# --- Queries for the contents of reports ---

# Selects the most important failed tests and annotations, one per row. `list` iterates over the JSON paths of the two
# lists, and `item` over the entries of each. A failed test has no severity, and so sorts as an error.
_TOP_PROBLEMS: Final = f"""
SELECT task.name AS task, item.value AS item, {_TEST_ID} AS test {OF_LATEST_ATTEMPTS}
CROSS JOIN json_each('["$.failures", "$.annotations.items"]') AS list
CROSS JOIN json_each(summary, list.value) AS item WHERE {_IS_IN_SCOPE}
ORDER BY CASE json_extract(item.value, '$.severity') WHEN 'notice' THEN 2 WHEN 'warning' THEN 1 ELSE 0 END,
  task.state != 'failed', task.position, list.key, item.key
LIMIT {limits.RUN_PROBLEMS_MAX}
"""
_CONTRADICTIONS: Final = f"""
SELECT task.name, item.key, item.value {OF_LATEST_ATTEMPTS} CROSS JOIN json_each(summary, '$.contradictions') AS item
WHERE {_IS_IN_SCOPE} ORDER BY task.position, item.key LIMIT {limits.RUN_PROBLEMS_MAX}
"""
_COUNT_ANNOTATIONS: Final = (
    f"SELECT TOTAL(json_extract(summary, '$.annotations.count')) {OF_LATEST_ATTEMPTS} WHERE {_IS_IN_SCOPE}"
)
# Counts the failed tests, so that a test that fails in several tasks counts once. It adds up two parts:
#
# - The listed failures. Tests of one task may share a name, so each name is counted per task, and the highest count is
#   used. A name that fails twice in one task and once in another counts as two tests.
# - The failures that did not fit into a summary's list. Their names are unknown, so all of them count.
_COUNT_FAILED_TESTS: Final = f"""
SELECT TOTAL(count) FROM (
  SELECT MAX(count) AS count FROM (
    SELECT {_TEST_ID} AS test, COUNT(*) AS count {OF_LATEST_ATTEMPTS}
    CROSS JOIN json_each(summary, '$.failures') AS item
    WHERE {_IS_IN_SCOPE} GROUP BY task.position, test
  ) GROUP BY test
  UNION ALL
  SELECT json_extract(summary, '$.tests.failed') - COALESCE(json_array_length(summary, '$.failures'), 0)
  {OF_LATEST_ATTEMPTS} WHERE {_IS_IN_SCOPE}
)
"""
_COMMIT: Final = """
SELECT json_extract(forge.spec, '$.kind') AS kind, json_extract(run.plan, '$.git.url') AS url, run.git_commit
FROM run JOIN repository ON repository.id = run.repository_id
JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge)
WHERE run.id = ? AND json_valid(run.plan)
"""


# --- Queries for failed tasks ---

# The failed tasks, those with `may_fail` last. Two kinds are left out, because their parts are listed instead:
# a call that only repeats the failure of one of its tasks (`HAS_OWN_STATE`), and a matrix with a failed job.
# `may_fail` is NULL unless the task or its call may fail, and `leg_of` is the matrix of a job.
_FAILED_TASKS: Final = f"""
SELECT name, position, reason, may_fail FROM task
WHERE {_IS_IN_SCOPE} AND +state IN ('failed', 'lost') AND {HAS_OWN_STATE}
AND position NOT IN (SELECT leg_of FROM task WHERE run_id = ?1 AND leg_of IS NOT NULL AND +state IN ('failed', 'lost'))
ORDER BY may_fail IS NOT NULL, position
"""
# Selects a task's latest attempt. `has_errors` is true if its report has a failed test, or an error as its first
# annotation.
_FAILED_ATTEMPT: Final = f"""
SELECT last.id, last.number, last.failure, last.exit_code, {SPEC} AS spec, (
  SELECT json_extract(summary, '$.tests.failed') OR json_extract(summary, '$.annotations.items[0].severity') = 'error'
  FROM test_report WHERE test_report.attempt_id = last.id) AS has_errors
FROM task JOIN attempt AS last ON last.id = {_LATEST_ATTEMPT} WHERE task.run_id = ? AND task.position = ?
"""
_STEPS: Final = "SELECT id, state, failure, exit_code, finished_at FROM step WHERE attempt_id = ?"
