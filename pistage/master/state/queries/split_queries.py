"""Queries for `split`: the runs whose files are to be divided, and what earlier runs have measured and decided."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.splits import PIPELINE, TIMES
from pistage.master.state.database import Snapshot

_RUN: Final = f"SELECT plan, {PIPELINE} FROM run WHERE id = ?"


async def run(snapshot: Snapshot, run_id: str) -> Row | None:
    """Return a run's plan, followed by its repository's id, its project and its pipeline."""
    return await snapshot.row(_RUN, (run_id,))


async def times_ms(snapshot: Snapshot, pipeline: tuple[str, ...], title: str) -> dict[str, int]:
    """Return the latest durations of a task's files, keyed by `timing_key`, a short hash of a file's name.

    `pipeline` is the (repository id, project, pipeline) from `run`, and `title` identifies the task.
    """
    stored = await snapshot.value(TIMES, (*pipeline, title))
    return dict(json.loads(stored or "{}"))


async def partition(snapshot: Snapshot, key: str) -> list[int]:
    """Return the job number of each file in an earlier run with the same files, or an empty list."""
    stored = await snapshot.value("SELECT numbers FROM split_partition WHERE key = ?", (key,))
    return list(json.loads(stored or "[]"))
