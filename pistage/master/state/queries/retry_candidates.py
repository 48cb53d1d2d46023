"""Loads the tasks of a finished run in the form from which `core.partial_retry` decides which of them to run again.

Besides a task's state, that needs its deleted inputs. For example, `test` takes the artifact `dist` from `build`. If
`dist` has been deleted since, `test` lacks files of `build`, and can run again only together with `build`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final, NamedTuple

from pistage.core import codec
from pistage.core.machine.deployments import IS_REPLACED
from pistage.core.machine.runs.calls import CALL_NAME
from pistage.core.machine.runs.matrix import MATRIX_NAME
from pistage.core.model import State
from pistage.core.partial_retry import RetryCandidate
from pistage.core.plans.build_storage import IMAGE_ARTIFACT
from pistage.core.plans.calls import calls_around
from pistage.core.plans.plan import Task
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.file_queries import removed_artifacts
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.image_queries import may_name_images

_BUILT_IMAGE: Final = ""  # in an `_Input`, the artifact name that stands for any image that the task has built
_SKIPPED_BY_PLAN: Final = 1  # a value of the column `is_skip_planned`; 2 means that the task was skipped at run time
# - `gang` identifies a group of tasks that must run on one agent.
# - `leg_of` and `called_by` are the names of the matrix and of the call that contain the task.
# - `is_replaced` means that a later deployment to the same environment has replaced that of the task.
# - `files` lists the artifacts that the task takes. It is NULL for a matrix job without a plan (`spec`) of its own.
_TASKS: Final = f"""
SELECT name, state, needs, gang, is_skip_planned, {MATRIX_NAME} AS leg_of, {IS_REPLACED} AS is_replaced,
  {CALL_NAME} AS called_by, json_extract(NULLIF(spec, ''), '$.files') AS files
FROM task WHERE run_id = ? ORDER BY position
"""


class _Input(NamedTuple):
    """An artifact that a task takes as input."""

    source_task: str
    artifact: str


async def load_retry_candidates(snapshot: Snapshot, run_id: str) -> tuple[RetryCandidate, ...]:
    """Load all tasks of a run. `snapshot` must have the run's details; see `reads_details`."""
    rows = await snapshot.rows(_TASKS, (run_id,))
    parents = {row["name"]: row["leg_of"] or row["called_by"] for row in rows}
    producers = await _producers_of_deleted_inputs(snapshot, run_id, parents)
    has_deleted_images = any(deleted.artifact == _BUILT_IMAGE for deleted in producers)
    images = await _image_inputs(snapshot, run_id) if has_deleted_images else {}
    return tuple(_retry_candidate(row, images.get(row["name"], ()), producers) for row in rows)


def _retry_candidate(row: Row, images: Sequence[_Input], producers: dict[_Input, list[str]]) -> RetryCandidate:
    """Convert a task's row. `images` are the built images that the task may use.

    `producers` maps each deleted input of the run to the tasks that produced it.
    """
    inputs = (*_files_in(row["files"]), *images)
    producers_of_deleted = tuple(producer for needed in inputs for producer in producers.get(needed, ()))
    return RetryCandidate(
        name=row["name"],
        state=State(row["state"]),
        needs=tuple(json.loads(row["needs"])),
        gang=row["gang"],
        leg_of=row["leg_of"],
        called_by=row["called_by"],
        is_skip_planned=row["is_skip_planned"] == _SKIPPED_BY_PLAN,
        lacks_files_of=producers_of_deleted,
        is_replaced=bool(row["is_replaced"]),
    )


async def _producers_of_deleted_inputs(
    snapshot: Snapshot, run_id: str, parents: dict[str, str | None]
) -> dict[_Input, list[str]]:
    """Map each input that refers to a deleted artifact to the tasks that produced that artifact.

    For example, if the matrix job `build:linux` produced the deleted artifact `dist`, then both
    ("build:linux", "dist") and ("build", "dist") map to ["build:linux"]. `parents` maps each task to the matrix or
    call that contains it.
    """
    producers: dict[_Input, list[str]] = {}
    for task, artifact in await removed_artifacts(snapshot, run_id):
        artifact_name = _BUILT_IMAGE if artifact.startswith(IMAGE_ARTIFACT) else artifact
        enclosing = calls_around(task, parents)  # despite its name, this follows `parents` through matrices too
        for source in (task, *enclosing):
            producers.setdefault(_Input(source, artifact_name), []).append(task)
    return producers


@reads_details
async def _image_inputs(snapshot: Snapshot, run_id: str) -> dict[str, list[_Input]]:
    """Return the built images that each task may use, by task name.

    A task may use the images of a dependency if it reads that dependency's outputs or artifacts.
    """
    rows = await snapshot.rows("SELECT spec FROM task WHERE run_id = ? AND leg_of IS NULL", (run_id,))
    tasks = (codec.from_json(Task, spec) for (spec,) in rows)
    inputs = {}
    for task in tasks:
        inputs[task.name] = [_Input(need, _BUILT_IMAGE) for need in task.needs if may_name_images(task, need)]
    return inputs


def _files_in(text: str | None) -> list[_Input]:
    """Return the task name and artifact name of each entry in the JSON of a task's `files`.

    If the stored artifact name contains a `/`, only the part after the last `/` is returned.
    """
    return [_Input(entry["task"], entry["artifact"].rpartition("/")[2]) for entry in json.loads(text or "[]")]
