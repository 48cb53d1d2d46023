"""Finds the runs that a task has waited for, and checks whether newer runs have replaced them.

A task with `wait.runs` waits for scheduled runs of other pipelines. For example, a weekly report waits for the seven
daily runs of `extract`. When the wait ends, the task has "accepted" those seven runs. If somebody later runs `extract`
again for Tuesday, the accepted run for Tuesday is "replaced", and the report may be out of date.

The task's column `awaited` is JSON that maps each awaited pipeline to an object. The object has the id of the last
accepted run under `run`, and all accepted runs under `ACCEPTED`, as `stored_times` encodes them. A scheduled time, in
milliseconds UTC, is called `nominal`.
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
    """A run that a task waited for.

    `is_replaced` is true if the run's scheduled time has a newer run, or if a backfill is going to run that time again.
    """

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

    If the schedule starts the awaited pipeline indirectly, through `after` triggers, `path` lists those triggers.
    Otherwise it is "".
    """
    groups: dict[tuple[str, str], list[Any]] = {}
    for one in times:
        groups.setdefault((one.schedule_id, one.path), []).append([one.nominal, one.run_id])
    return [[schedule_id, path, runs] for (schedule_id, path), runs in groups.items()]


async def load_ended_waits(snapshot: Snapshot, run_id: str) -> dict[str, EndedWait]:
    """Return the accepted runs of each task of the run `run_id` that has finished waiting, by the task's name."""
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
        if ACCEPTED in stored:
            for schedule_id, path, times in stored[ACCEPTED]:
                runs += await _compare_with_current(snapshot, pipeline, schedule_id, path, accepted=dict(times))
        else:  # older masters stored only the last run
            is_replaced = await _has_newer_runs(snapshot, task, pipeline, stored["run"])
            runs.append(AcceptedRun(pipeline=pipeline, run_id=stored["run"], is_replaced=is_replaced))
    return EndedWait(runs=tuple(runs))


async def _compare_with_current(
    snapshot: Snapshot, pipeline: str, schedule_id: str, path: str, accepted: dict[int, str]
) -> list[AcceptedRun]:
    """Check whether each accepted run has been replaced. `accepted` maps scheduled times to run ids."""
    current = await wait_queries.current_runs(snapshot, schedule_id, path, min(accepted), max(accepted))
    backfill = await schedule_queries.backfill_of(snapshot, schedule_id)

    def is_replaced(nominal: int) -> bool:
        result = current.get(nominal)
        if result is None:  # the record of this time has expired, and there is no newer run
            return backfill is not None and backfill.will_run(TimeState.UNKNOWN, nominal)
        is_due = backfill is not None and backfill.will_run(TimeState(result["state"]), nominal)
        return is_due or result["run_id"] != accepted[nominal]

    return [
        AcceptedRun(pipeline=pipeline, run_id=run_id, is_replaced=is_replaced(nominal))
        for nominal, run_id in accepted.items()
    ]


async def _has_newer_runs(snapshot: Snapshot, task: Row, pipeline: str, last_run_id: str) -> bool:
    """Return whether any awaited run has been replaced, for a task for which older masters stored only the last run.

    The other accepted runs are unknown, so the awaited times are computed again, and their current runs are examined.
    """
    try:
        times, _ = await load_awaited_pipeline(snapshot, task, codec.from_json(Wait, task["wait"]), pipeline)
    except (CronError, PistageError) as error:
        if isinstance(error, PistageError) and error.code is not Code.INVALID:
            raise
        return False  # the pipeline has lost its schedule, so nothing replaces its runs
    if any(map(_is_about_to_run, times)):
        return True
    current_last_run_id = times[-1].run_id  # "" if that time has no run
    if current_last_run_id and current_last_run_id != last_run_id:
        return True
    # A run that was created after the wait ended cannot be one that the task accepted.
    runs = await wait_queries.runs_by_id(snapshot, [one.run_id for one in times])
    return task["ended_at"] is not None and any(run["created_at"] > task["ended_at"] for run in runs.values())


def _is_about_to_run(time: AwaitedTime) -> bool:
    """Return whether the awaited pipeline will get a run for this time, from a backfill or after an upstream run."""
    waits_for_upstream_run = time.is_running and not time.run_id
    return time.is_ahead_of_backfill or waits_for_upstream_run
