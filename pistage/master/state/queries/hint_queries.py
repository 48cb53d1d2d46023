"""Loads the scheduler's hints from the latest runs of a pipeline.

Hints tell how long each task took and on which agent it ran. A run that reused a task's result did not execute that
task, so the hints of the "original" run, which did, are loaded too.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.scheduler.hints import PastTask, RunHints, hints_of
from pistage.master.state.database import Snapshot

log = logging.getLogger(__name__)

_LATEST_RUNS_MAX: Final = 5
_ORIGINALS_MAX: Final = 10  # further runs, whose results the latest run reused
_LOADS_AT_ONCE: Final = 15  # after reading this many runs, the dispatcher continues with other work
_NEEDS_BYTES_MAX: Final = 512 * limits.KIB  # the needs of a denser graph are ignored, since they would delay dispatch
_HINT_BYTES: Final = 300  # the estimated memory of one task's hint
# Selects the latest runs of the pipeline of the waiting run `own`, in the state that `format` inserts at `{}`.
_LATEST_IN_STATE: Final = f"""SELECT * FROM (SELECT id, is_untrusted FROM run INDEXED BY run_by_name_and_state
  WHERE project = own.project AND name = own.name AND state = '{{}}' ORDER BY id DESC LIMIT {_LATEST_RUNS_MAX})"""
_LATEST_FINISHED: Final = f"{_LATEST_IN_STATE.format('succeeded')} UNION ALL {_LATEST_IN_STATE.format('failed')}"
# Groups a JSON list of waiting run ids by pipeline, in the order of that list. Each row has two JSON lists of ids: the
# pipeline's latest finished runs, and its waiting runs. Untrusted finished runs are left out, because they could draw
# trusted tasks to an agent on which their code ran.
_RUNS_BY_PIPELINE: Final = f"""
SELECT (SELECT json_group_array(id) FROM ({_LATEST_FINISHED})
  WHERE is_untrusted IS NULL), json_group_array(own.id)
FROM json_each(?) AS asked CROSS JOIN run AS own ON own.id = asked.value
GROUP BY own.project, own.name ORDER BY MIN(asked.key)
"""
# Selects the tasks of the run ?1. `agent_id` and `duration_ms` are NULL unless the task succeeded in that run itself.
# For a matrix job, `leg_of` is the position of its matrix, and `needs` is left empty. `kept_from` is the original run
# of a task that was reused or carried over.
_TASKS: Final = """
SELECT task.position, task.name, IIF(leg_of IS NULL, needs, '[]') AS needs, leg_of,
  kept_from, attempt.agent_id, MAX(attempt.finished_at - attempt.started_at, 0) AS duration_ms
FROM task LEFT JOIN attempt ON attempt.id = task.attempt_id AND attempt.run_id = ?1 AND attempt.state = 'succeeded'
WHERE task.run_id = ?1 ORDER BY task.position
"""


class _PastRun(NamedTuple):
    hints: RunHints
    original_ids: list[str]  # the latest runs whose task results it has reused or carried over


class HintLoader:
    """Finds the history of waiting runs. A finished run never changes, so its hints are cached."""

    def __init__(self) -> None:
        self._cache = BoundedCache[_PastRun](48 * limits.MIB)  # by run id
        self._cache_misses = 0  # in the current call of `load`

    async def load(self, snapshot: Snapshot, run_ids: Sequence[str]) -> dict[str, Sequence[RunHints]]:
        """Map each waiting run to the hints of its pipeline's earlier runs, newest first.

        One call reads only a limited number of runs, so the result may omit some of `run_ids`. Ask for those again.
        """
        histories: dict[str, Sequence[RunHints]] = {}
        self._cache_misses = 0
        for finished_ids, waiting_ids in await snapshot.rows(_RUNS_BY_PIPELINE, (json.dumps(run_ids),)):
            history = await self._load_history(snapshot, json.loads(finished_ids))
            histories |= dict.fromkeys(json.loads(waiting_ids), history)
            if self._cache_misses >= _LOADS_AT_ONCE:
                break
        return histories

    async def _load_history(self, snapshot: Snapshot, finished_ids: list[str]) -> list[RunHints]:
        """Return the hints of a pipeline's latest runs, followed by those of the newest run's originals."""
        run_ids = sorted(finished_ids, reverse=True)[:_LATEST_RUNS_MAX]  # ids sort by creation time
        if run_ids:
            newest = await self._load_cached(snapshot, run_ids[0])
            run_ids += newest.original_ids
        return [(await self._load_cached(snapshot, run_id)).hints for run_id in dict.fromkeys(run_ids)]

    async def _load_cached(self, snapshot: Snapshot, run_id: str) -> _PastRun:
        run = self._cache.get(run_id)
        if run is None:
            self._cache_misses += 1
            try:
                run = await _load_run(snapshot, run_id)
            except (zlib.error, ValueError, TypeError) as error:  # one unreadable run must not stop the dispatcher
                log.error("run=%s gives no scheduling hints: %s", run_id, error)
                run = _PastRun(hints={}, original_ids=[])
            self._cache.keep(run_id, run, _HINT_BYTES * len(run.hints))
        return run


async def _load_run(snapshot: Snapshot, run_id: str) -> _PastRun:
    details = await snapshot.of_run_alone(run_id)
    rows = await details.rows(_TASKS, (run_id,))
    names = {row["position"]: row["name"] for row in rows}
    is_dense = sum(len(row["needs"]) for row in rows) > _NEEDS_BYTES_MAX
    tasks = [
        PastTask(
            name=row["name"],
            needs=() if is_dense else json.loads(row["needs"]),
            matrix=names.get(row["leg_of"]),
            agent_id=row["agent_id"],
            duration_ms=row["duration_ms"] or 0,
        )
        for row in rows
    ]
    originals = {row["kept_from"] for row in rows if row["kept_from"] is not None}
    return _PastRun(hints_of(tasks), sorted(originals, reverse=True)[:_ORIGINALS_MAX])
