"""Loads the scheduler's hints from the latest runs of a pipeline.

Hints tell how long each task took and on which agent it ran. A run that reused a task's result did not execute that
task, so the hints of the "original" run, which did, are loaded too.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.scheduler.hints import PastTask, RunHints, hints_of
from pistage.master.state.database import Snapshot

log = logging.getLogger(__name__)

_RUNS: Final = 5
_ORIGINALS_MAX: Final = 10  # further runs, whose results the latest run reused
_LOADS_AT_ONCE: Final = 15  # after reading this many runs, the dispatcher continues with other work
_NEEDS_BYTES_MAX: Final = 512 * limits.KIB  # the needs of a denser graph are ignored, since they would delay dispatch
_HINT_BYTES: Final = 300  # the estimated memory of one task's hint
# A subquery of `_LATEST`, in which `own` is a waiting run. It selects the latest runs of the same pipeline that are in
# one state. `format` inserts that state at `{}`.
_LATEST_IN: Final = f"""SELECT * FROM (SELECT id, is_untrusted FROM run INDEXED BY run_by_name_and_state
  WHERE project = own.project AND name = own.name AND state = '{{}}' ORDER BY id DESC LIMIT {_RUNS})"""
# The parameter is a JSON list of the ids of waiting runs. There is one row for each of their pipelines, in the order of
# that list (`asked.key` is an index in it). A row has two JSON lists of run ids:
# - The pipeline's latest succeeded or failed runs. Only trusted runs count, for which `is_untrusted` is NULL. Otherwise
#   an untrusted run could draw trusted tasks to an agent on which its code ran.
# - The pipeline's runs among the waiting ones.
_LATEST: Final = f"""
SELECT (SELECT json_group_array(id) FROM ({_LATEST_IN.format("succeeded")} UNION ALL {_LATEST_IN.format("failed")})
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


class HintLoader:
    """Finds the history of waiting runs. A finished run never changes, so its hints are cached."""

    def __init__(self) -> None:
        self._known = BoundedCache[tuple[RunHints, list[str]]](48 * limits.MIB)  # results of `_load_run`, by run id
        self._loads = 0  # runs that the current call of `load` has read from the database

    async def load(self, snapshot: Snapshot, run_ids: Sequence[str]) -> dict[str, Sequence[RunHints]]:
        """Map each waiting run to the hints of its pipeline's earlier runs, newest first.

        One call reads only a limited number of runs, so the result may omit some of `run_ids`. Ask for those again.
        """
        found: dict[str, Sequence[RunHints]] = {}
        self._loads = 0
        for earlier, waiting in await snapshot.rows(_LATEST, (json.dumps(run_ids),)):
            latest = sorted(json.loads(earlier), reverse=True)[:_RUNS]
            if latest:
                _, originals = await self._of_run(snapshot, latest[0])
                latest += originals
            history: list[RunHints] = []
            for run_id in dict.fromkeys(latest):
                hints, _ = await self._of_run(snapshot, run_id)
                history.append(hints)
            found |= dict.fromkeys(json.loads(waiting), history)
            if self._loads >= _LOADS_AT_ONCE:
                break
        return found

    async def _of_run(self, snapshot: Snapshot, run_id: str) -> tuple[RunHints, list[str]]:
        """Return the result of `_load_run`, from the cache if possible."""
        known = self._known.get(run_id)
        if known is None:
            self._loads += 1
            try:
                known = await _load_run(snapshot, run_id)
            except (zlib.error, ValueError, TypeError) as error:  # one unreadable run must not stop the dispatcher
                log.error("run=%s gives no scheduling hints: %s", run_id, error)
                known = {}, []
            hints, _ = known
            self._known.keep(run_id, known, _HINT_BYTES * len(hints))
        return known


async def _load_run(snapshot: Snapshot, run_id: str) -> tuple[RunHints, list[str]]:
    """Return the hints from a finished run, and the latest runs whose tasks it reused or carried over."""
    rows = await (await snapshot.of_run_alone(run_id)).rows(_TASKS, (run_id,))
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
    return hints_of(tasks), sorted(originals, reverse=True)[:_ORIGINALS_MAX]
