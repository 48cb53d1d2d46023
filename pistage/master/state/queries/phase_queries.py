"""Loads the times from which the phases of a run's tasks and its critical path are derived."""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core.critical_path import RunGraph, TaskEnd
from pistage.core.machine.runs.matrix import MATRIX_NAME
from pistage.core.phases import AttemptTimes, PhaseInterval, phases_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

_NUMBER_INDEX: Final = 0  # where an item of the column `attempts` has the attempt's number
# Selects one row for each task of a run. ?1 is the run's id. ?2 is the name of the only task whose attempts are wanted,
# or NULL for all tasks.
#
# The column `attempts` is a JSON list with one item per attempt, which `_attempts_in` decodes:
#
#     [number, assigned_at, started_at, finished_at, steps, pauses, the phases that the agent reported]
#
# - A step is [id, started_at, finished_at].
# - A pause for debugging is [start, end]. Pauses come from the table `hold`.
# - The `IIF` gives an empty list for a task that is unfinished or not wanted.
# - `json(...)` makes SQLite embed a value as nested JSON instead of as a quoted string.
#
# Steps that never started are left out, which includes services. So are attempts that their agent returned before they
# started, because their time counts as waiting. A matrix job uses the approval of its matrix (`leg_of`).
_TIMES: Final = f"""
SELECT task.name, task.needs, task.finished_at, {MATRIX_NAME} AS matrix, run.created_at, approval.asked_at,
  COALESCE(approval.decided_at, task.finished_at) AS decided_at,
  IIF(task.finished_at IS NULL OR task.name != COALESCE(?2, task.name), '[]', (
    SELECT json_group_array(json_array(
      number, assigned_at, attempt.started_at, attempt.finished_at,
      json((SELECT json_group_array(json_array(step.id, step.started_at, step.finished_at)) FROM step
            WHERE step.attempt_id = attempt.id AND step.started_at IS NOT NULL)),
      json((SELECT json_group_array(json_array(held_at, COALESCE(ended_at, attempt.finished_at))) FROM hold
            WHERE hold.run_id = ?1 AND hold.attempt_id = attempt.id)),
      json('[' || COALESCE(phases, '') || ']')))
    FROM attempt WHERE attempt.run_id = ?1 AND attempt.position = task.position AND is_returned IS NULL)) AS attempts
FROM run CROSS JOIN task ON task.run_id = run.id
LEFT JOIN approval ON approval.run_id = ?1 AND approval.position = COALESCE(task.leg_of, task.position)
WHERE run.id = ?1 ORDER BY task.position
"""


class RunTimes:
    """The recorded times of a run."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = {row["name"]: row for row in rows}
        ends = [
            TaskEnd(name=name, needs=json.loads(row["needs"]), finished_at=row["finished_at"], matrix=row["matrix"])
            for name, row in self._rows.items()
        ]
        self.graph = RunGraph(rows[0]["created_at"] if rows else 0, ends)

    def phases_of(self, task_name: str) -> list[PhaseInterval]:
        """Return the consecutive phases of a task, or [] if it has not finished."""
        if task_name not in self._rows:
            return []
        window = self.graph.window_of(task_name)
        if window is None:
            return []
        row = self._rows[task_name]
        attempts = _attempts_in(row["attempts"])
        approval_wait = None if row["asked_at"] is None else (row["asked_at"], row["decided_at"])
        ready_at, finished_at = window  # a task is ready when its last dependency has finished
        return phases_of(ready_at, finished_at, attempts, approval_wait)


@reads_details
async def load_times(snapshot: Snapshot, run_id: str, task_name: str | None = None) -> RunTimes:
    """Load the times of a run. With `task_name`, the result knows only that task's phases."""
    return RunTimes(await snapshot.rows(_TIMES, (run_id, task_name)))


def _attempts_in(attempts_json: str) -> list[AttemptTimes]:
    """Decode the column `attempts` of `_TIMES`, and sort the attempts by their numbers."""
    items = sorted(json.loads(attempts_json), key=lambda item: item[_NUMBER_INDEX])
    return [
        AttemptTimes(
            assigned_at=assigned_at,
            started_at=started_at,
            finished_at=finished_at,
            steps=steps,
            pauses=pauses,
            reported=reported,
        )
        for _number, assigned_at, started_at, finished_at, steps, pauses, reported in items
    ]
