"""The runs that ended the waits of a run, and whether each is still the result of its scheduled time.

A task with `wait.runs` needs a run of another pipeline for each of some scheduled times. When the wait ends, the task
has accepted those runs. Its column `awaited` then maps each pipeline to an object with the last run's id under `run`,
and all accepted runs under `ACCEPTED`, in the form of `stored_times`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from sqlite3 import Row
from typing import Any

from pistage.core import codec
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.expressions import CronError
from pistage.core.definition.planner.awaited_runs import ACCEPTED
from pistage.core.plans.waits import Wait
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import schedule_queries, wait_queries
from pistage.master.triggers.awaited_times import AwaitedTime, load_awaited_pipeline
from pistage.value import Frozen


class AcceptedRun(Frozen):
    """A run that a wait accepted. It is replaced if its time has a newer run, or a backfill has still to run it."""

    pipeline: str
    run_id: str
    is_replaced: bool


class EndedWait(Frozen):
    """The runs that one task accepted, by pipeline and time."""

    runs: tuple[AcceptedRun, ...]

    @property
    def replaced(self) -> list[AcceptedRun]:
        return [one for one in self.runs if one.is_replaced]


def stored_times(times: Sequence[AwaitedTime]) -> list[Any]:
    """Encode accepted times as a list of `[schedule id, path, [[scheduled time, run id], …]]`.

    The path names the `after` triggers between the schedule and the pipeline.
    """
    groups: dict[tuple[str, str], list[Any]] = {}
    for one in times:
        groups.setdefault((one.schedule_id, one.path), []).append([one.nominal, one.run_id])
    return [[*place, runs] for place, runs in groups.items()]


async def load_ended_waits(snapshot: Snapshot, run_id: str) -> dict[str, EndedWait]:
    """Return the waits for runs that have ended in a run, by the name of their task."""
    found = {}
    known: dict[tuple[str, str], EndedWait] = {}  # the jobs of a matrix usually accept the same runs
    for task in await wait_queries.ended_waits(snapshot, run_id):
        key = (task["awaited"], task["wait"])
        if key not in known:
            known[key] = await _ended_wait(snapshot, task)
        found[task["name"]] = known[key]
    return found


async def _ended_wait(snapshot: Snapshot, task: Row) -> EndedWait:
    runs = []
    for pipeline, stored in json.loads(task["awaited"]).items():
        if ACCEPTED not in stored:
            is_replaced = await _has_newer_runs(snapshot, task, pipeline, stored["run"])
            runs.append(AcceptedRun(pipeline=pipeline, run_id=stored["run"], is_replaced=is_replaced))
        for schedule_id, path, times in stored.get(ACCEPTED, ()):
            runs += await _compare_with_current(snapshot, pipeline, schedule_id, path, dict(times))
    return EndedWait(runs=tuple(runs))


async def _compare_with_current(
    snapshot: Snapshot, pipeline: str, schedule_id: str, path: str, accepted: dict[int, str]
) -> list[AcceptedRun]:
    """Check whether each accepted run has been replaced. `accepted` maps scheduled times to run ids."""
    current = await wait_queries.current_runs(snapshot, schedule_id, path, min(accepted), max(accepted))
    backfill = await schedule_queries.backfill_of(snapshot, schedule_id)

    def is_replaced(nominal: int) -> bool:
        result = current.get(nominal)
        if result is None:  # the result has expired, and no run has followed it
            return backfill is not None and backfill.will_run(TimeState.UNKNOWN, nominal)
        is_due = backfill is not None and backfill.will_run(TimeState(result["state"]), nominal)
        return is_due or result["run_id"] != accepted[nominal]

    return [
        AcceptedRun(pipeline=pipeline, run_id=run_id, is_replaced=is_replaced(nominal))
        for nominal, run_id in accepted.items()
    ]


async def _has_newer_runs(snapshot: Snapshot, task: Row, pipeline: str, last_run_id: str) -> bool:
    """Return whether any awaited run has been replaced, for a wait from before `ACCEPTED_RUNS_SINCE`.

    Such a wait stored only its last run, so the awaited times are computed again. It counts as replaced if one of them
    is about to get a run, if the last one has another run, or if any of their runs was created after the wait ended.
    """
    try:
        times, _ = await load_awaited_pipeline(snapshot, task, codec.from_json(Wait, task["wait"]), pipeline)
    except (CronError, PistageError) as error:
        if isinstance(error, PistageError) and error.code is not Code.INVALID:
            raise
        return False  # the pipeline has lost its schedule, so nothing replaces its runs
    if any(one.is_ahead_of_backfill or (one.is_running and not one.run_id) for one in times):
        return True
    if times[-1].run_id not in {"", last_run_id}:
        return True
    runs = await wait_queries.runs_by_id(snapshot, [one.run_id for one in times])
    return task["ended_at"] is not None and any(run["created_at"] > task["ended_at"] for run in runs.values())
