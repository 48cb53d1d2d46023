"""Queries for displaying a run's artifacts and test reports."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.api_types.artifacts import TestReport
from pistage.api_types.runs import TestCounts
from pistage.core.commands import ArtifactKey
from pistage.core.machine.runs.artifacts_and_caches import IS_CHECKOUT, IS_IMAGE
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.reports import passed_on_repeat
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details
from pistage.value import Frozen


class StoredArtifact(Frozen):
    """An entry in the list of a run's artifacts.

    A run may take a task's result from an earlier run instead of running the task. `run_id` is then the earlier run,
    which produced the artifact.
    """

    run_id: str
    position: int
    task: str
    task_position: int = 0  # position of the task in the run being listed
    name: str
    bundle: str
    files: int
    size: int
    at: int
    kept_until: int | None


# A task may have its result from an earlier run, because a retry kept it or because it was reused. Its artifacts and
# reports then belong to that run. `ORIGINAL_TASK` is the run id and position under which they are stored.
# `kept_from` is the earlier run in both cases, and `kept_position` is set only for a reused result.
_SELECT: Final = f"""
SELECT artifact.run_id, artifact.position, task.name AS task, task.position AS task_position, artifact.name,
  artifact.bundle, artifact.files, artifact.size, artifact.at, artifact.kept_until
FROM task JOIN artifact
  ON (artifact.run_id, artifact.position) = {ORIGINAL_TASK}
"""
# Leaves out the internal artifacts that hold a checkout or a built image.
_PAGE: Final = f"""
{_SELECT} WHERE task.run_id = ? AND (task.position, artifact.name) > (?, ?) AND NOT {IS_CHECKOUT} AND NOT {IS_IMAGE}
ORDER BY task.position, artifact.name LIMIT ?
"""
_ONE: Final = f"{_SELECT} WHERE task.run_id = ? AND task.name = ? AND artifact.name = ?"
# ?1 and ?2 are the run and the position under which an artifact is stored, ?3 is a run to leave out, and ?4 the limit.
_OTHER_RUNS: Final = """
SELECT name || '#' || number FROM run WHERE id != ?3 AND id IN (
  SELECT ?1 UNION SELECT run_id FROM kept_task WHERE kept_from = ?1 AND COALESCE(kept_position, position) = ?2)
ORDER BY id LIMIT ?4
"""
_WITH_BUNDLE: Final = "SELECT run_id, position, name FROM artifact WHERE bundle = ? ORDER BY run_id, position, name"
_HAS_BUNDLE: Final = """
SELECT 1 FROM artifact JOIN run ON run.id = artifact.run_id
WHERE artifact.bundle = ? AND run.project = COALESCE(?, run.project) LIMIT 1
"""
_REPORTS: Final = f"""
SELECT task.name AS task, attempt.number AS attempt, test_report.summary
FROM task JOIN test_report
  ON (test_report.run_id, test_report.position) = {ORIGINAL_TASK}
JOIN attempt ON attempt.id = test_report.attempt_id
WHERE task.run_id = ? ORDER BY task.position, attempt.number
"""
#: The parts of an attempt's report that describe tests and coverage. Its other parts have routes of their own.
_TEST_KEYS: Final = frozenset({"tests", "slowest", "failures", "flaky", "coverage", "notes", "split"})
_COUNTS: Final = f"""
SELECT task.name AS task, json_extract(test_report.summary, '$.tests') AS counts
FROM task JOIN test_report
  ON (test_report.run_id, test_report.position) = {ORIGINAL_TASK}
JOIN attempt ON attempt.id = test_report.attempt_id
WHERE task.run_id = ? ORDER BY task.position, attempt.number
"""


async def with_bundle(snapshot: Snapshot, bundle: str) -> list[ArtifactKey]:
    """Return the artifacts whose set of files has the digest `bundle`."""
    rows = await snapshot.rows(_WITH_BUNDLE, (bundle,))
    return [ArtifactKey(run_id=row["run_id"], position=row["position"], name=row["name"]) for row in rows]


async def other_runs_with(snapshot: Snapshot, stored: StoredArtifact, run_id: str, limit: int) -> list[str]:
    """Return the titles of the runs besides `run_id` that have stored an artifact, or have kept or reused its task."""
    return [title for (title,) in await snapshot.rows(_OTHER_RUNS, (stored.run_id, stored.position, run_id, limit))]


async def has_bundle(snapshot: Snapshot, bundle: str, project: str | None) -> bool:
    """Return whether the project has an artifact whose set of files has the digest `bundle`.

    If `project` is None, check all projects.
    """
    return await snapshot.row(_HAS_BUNDLE, (bundle, project)) is not None


@reads_details
async def artifacts(snapshot: Snapshot, run_id: str, after: tuple[int, str], limit: int) -> list[StoredArtifact]:
    """Return a page of a run's artifacts in task order, starting after the given task position and artifact name."""
    return [_artifact(row) for row in await snapshot.rows(_PAGE, (run_id, *after, limit))]


@reads_details
async def artifact(snapshot: Snapshot, run_id: str, task: str, name: str) -> StoredArtifact | None:
    """Return the named artifact of a task, or None."""
    row = await snapshot.row(_ONE, (run_id, task, name))
    return None if row is None else _artifact(row)


def _artifact(row: Row) -> StoredArtifact:
    return StoredArtifact(**dict(row))


@reads_details
async def test_reports(snapshot: Snapshot, run_id: str) -> list[TestReport]:
    """Return the test report of each attempt in a run, with `task`, `attempt` and `summary`.

    A summary's `flaky` list also includes passing tests that failed in an earlier attempt of the task.
    """
    found: list[TestReport] = []
    for row in await snapshot.rows(_REPORTS, (run_id,)):
        earlier = [one["summary"] for one in found if one["task"] == row["task"]]
        summary = {key: value for key, value in json.loads(row["summary"]).items() if key in _TEST_KEYS}
        if not summary:
            continue
        if repeated := passed_on_repeat(earlier, summary):
            summary["flaky"] = list(dict.fromkeys([*summary.get("flaky", ()), *repeated]))
        found.append({"task": row["task"], "attempt": row["attempt"], "summary": summary})
    return found


@reads_details
async def counts_of_tests(snapshot: Snapshot, run_id: str) -> dict[str, TestCounts]:
    """Return each task's counts of passed, failed and skipped tests, from its last attempt that reported any."""
    rows = await snapshot.rows(_COUNTS, (run_id,))  # in the order of attempts, so a later one replaces an earlier one
    return {row["task"]: json.loads(row["counts"]) for row in rows if row["counts"] is not None}
