"""Advances the tasks with `wait` on the leader. It sleeps until a wait is due, and polls no task.

A task can wait for runs of other scheduled pipelines. For example, the `report` run for 5 March may wait until the
`extract` runs for that date have succeeded. Some terms:

- `nominal` is the scheduled time of a run.
- An awaited time is a scheduled time whose run the task needs. An hourly `extract` has many on one date.
- A pipeline's gap is its first awaited time whose run has not succeeded.
- A downstream run is started by an `after` trigger when another run ends. It has the same schedule and time as that
  run. Its `path` lists the triggers between the schedule and itself, separated by "/". The scheduled run has "".
- A backfill runs a schedule for a range of past dates, and may repeat dates that have already run. A time
  `is_ahead_of_backfill` if a backfill has yet to reach it.
- When a wait ends, it has "accepted" the awaited runs. They are recorded, to notice if one is later run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from sqlite3 import Row
from typing import Any, Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.commands.waits import AdvanceWaits, AwaitedRuns, DueWait
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.expressions import CronError
from pistage.core.definition.planner.awaited_runs import ACCEPTED, tasks_within_limit
from pistage.core.plans.waits import Wait
from pistage.core.values.json_writer import dumps
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.planning.runtime_expressions import values_of_tasks
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import after_queries, wait_queries
from pistage.master.triggers.accepted_runs import stored_times
from pistage.master.triggers.awaited_times import AwaitedPipeline, AwaitedTime, load_awaited_pipeline

_BACKFILLING: Final = "backfilling"
_BACKFILL_STOPPED: Final = "backfill_stopped"
_BATCH_CHARS_MAX: Final = 2 * limits.MIB  # a batch ends once its values exceed this, so that it fits a Raft entry
_OnThread = Callable[..., Awaitable[Any]]


class WaitTimer:
    """Proposes the waits that are due. Run `serve` while this master is the leader.

    `now_ms` must return the masters' current time in milliseconds UTC. A clock that gives only a cautious lower bound
    would delay waits for up to an hour after a restart.
    """

    def __init__(
        self, replica: Replica, now_ms: Callable[[], int], *, on_thread: _OnThread = asyncio.to_thread
    ) -> None:
        self._replica = replica
        self._now_ms = now_ms
        self._on_thread = on_thread
        # Calls `advance` when a command has made a wait due, or after the delay that `advance` has put in `due_in_s`.
        # It logs the text `waiting` if a proposal is rejected.
        self._work = DueWork(replica, self.advance, is_new=lambda one: one.has_due_waits, waiting="waits are delayed")

    async def serve(self) -> None:
        """Advance each wait when it is due, until cancelled."""
        await self._work.serve()

    async def advance(self) -> bool:
        """Advance one batch of waits, and return whether any was due."""
        async with self._replica.reader.single() as snapshot:
            due_at = await wait_queries.next_due_at(snapshot)
            now = self._now_ms()
        if due_at is None or due_at > now:
            self._work.due_in_s = None if due_at is None else (due_at - now) / 1000
            return False
        waits = []
        chars = 0
        has_accepted_runs = self._replica.command_version >= versions.ACCEPTED_RUNS_SINCE
        async with self._replica.reader.snapshot() as snapshot:
            check = _Check(snapshot, now, has_accepted_runs, self._on_thread)
            for row in await wait_queries.due_waits(snapshot, now, limits.WAITS_AT_ONCE):
                runs = await _check_runs(check, row)
                waits.append(
                    DueWait(run_id=row["run_id"], position=row["position"], version=row["wait_version"], runs=runs)
                )
                chars += len(runs.values) if runs else 0
                if chars > _BATCH_CHARS_MAX:
                    break
        await self._replica.propose(AdvanceWaits(read_at=now, waits=tuple(waits)))
        return True


class _Check(NamedTuple):
    """What the checks of one batch of waits share."""

    snapshot: Snapshot
    now: int
    has_accepted_runs: bool  # a feature flag: all masters can store the accepted runs, and `AwaitedRuns.reruns`
    on_thread: _OnThread


async def _check_runs(check: _Check, row: Row) -> AwaitedRuns | None:
    """Look up the runs that the task in `row` waits for, or return None if it waits for no run."""
    try:
        wait = codec.from_json(Wait, row["wait"] or "")
        if not wait.runs:
            return None
        if row["is_untrusted"]:
            return AwaitedRuns(failure="an untrusted run cannot wait for other runs, whose outputs it could read")
        return await _find_runs(check, row, wait)
    except (CronError, PistageError) as error:  # an invalid wait fails only its task; other errors end the batch
        if isinstance(error, PistageError) and error.code is not Code.INVALID:
            raise
        return AwaitedRuns(failure=str(error))


async def _find_runs(check: _Check, row: Row, wait: Wait) -> AwaitedRuns:
    """Return the values of the awaited runs if all have succeeded. Otherwise describe each pipeline's gap."""
    # The `schedule_id`, `nominal` and `path` of the waiting run itself, or None if it is not for a scheduled time.
    own = await wait_queries.place_of(check.snapshot, row["run_id"])
    pipelines = {name: await load_awaited_pipeline(check.snapshot, row, wait, name) for name in wait.runs}
    missing = []  # (pipeline, date of its gap, state of the gap)
    reruns = []  # (pipeline, name of its schedule), for each gap that gets no run unless a person starts one
    for name, pipeline in pipelines.items():
        _refuse_own_time(name, pipeline.times, own)
        gap = next((one for one in pipeline.times if _state_of(one, own) != TimeState.SUCCEEDED), None)
        if gap is None:
            continue
        missing.append((name, gap.label, _state_of(gap, own)))
        schedule = pipeline.schedules.get(gap.schedule_id)
        if check.has_accepted_runs and schedule and _needs_person(gap, schedule, check.now):
            reruns.append((name, schedule["name"]))
    if not missing:
        return AwaitedRuns(values=await _values_of(check, pipelines))
    # The schedules whose runs can end the wait. If a pipeline has no known schedule, () says that any run might.
    watched: tuple[str, ...] = ()
    if all(pipeline.schedules for pipeline in pipelines.values()):
        watched = tuple(schedule_id for pipeline in pipelines.values() for schedule_id in pipeline.schedules)
    return AwaitedRuns(missing=tuple(missing), schedules=watched, reruns=tuple(reruns))


def _refuse_own_time(name: str, times: list[AwaitedTime], own: Row | None) -> None:
    """Raise PistageError `invalid` for a wait that could never end.

    A run cannot wait for itself, nor for its downstream runs, which start only after it. It cannot wait for a later
    time of its own pipeline either, because that later run would in turn wait for an even later one.
    """
    if own is None:
        return
    for one in times:
        # The path of a downstream run extends the path of its upstream run.
        is_self_or_downstream = one.schedule_id == own["schedule_id"] and f"{one.path}/".startswith(f"{own['path']}/")
        if is_self_or_downstream and one.nominal >= own["nominal"]:
            problem = f"it waits for {name} of {one.label}, but a run cannot wait for its own time or a later one"
            raise PistageError(Code.INVALID, f"{problem}; set wait.date to an earlier date")


def _state_of(time: AwaitedTime, own: Row | None) -> str:
    """Return the `TimeState` of an awaited time, or a backfill's state while that backfill has yet to rerun the time.

    The waiting run's own scheduled time is an exception. A backfill repeats a time only after all runs for that time
    have ended, so the waiting run and the backfill would wait for each other.
    """
    is_own = own is not None and (own["schedule_id"], own["nominal"]) == (time.schedule_id, time.nominal)
    if not time.is_ahead_of_backfill or is_own:
        return str(time.state)
    return _BACKFILL_STOPPED if time.is_backfill_stopped else _BACKFILLING


def _needs_person(gap: AwaitedTime, schedule: Row, now: int) -> bool:
    """Return whether a person must run the gap's time with `pistage schedule run --at`.

    That is the case if the schedule has passed the time, and neither a run nor a backfill is working on it.
    `decided_until` is the time up to which the schedule has started or skipped its runs.
    """
    last_past_time = min(now, schedule["decided_until"]) if schedule["is_enabled"] else now
    return gap.nominal <= last_past_time and not gap.is_running and not gap.is_ahead_of_backfill


async def _values_of(check: _Check, pipelines: dict[str, AwaitedPipeline]) -> str:
    """Return the JSON that later tasks can read: for each awaited pipeline, the run of its last time and its tasks."""
    share = limits.AWAITED_OUTPUTS_CHARS_MAX // len(pipelines)
    values: dict[str, Any] = {}
    for name, pipeline in pipelines.items():
        run_id = pipeline.times[-1].run_id
        values[name] = {"run": run_id, "tasks": await _load_tasks(check.snapshot, run_id, share, check.on_thread)}
        if check.has_accepted_runs:
            values[name][ACCEPTED] = stored_times(pipeline.times)
    return dumps(values)


async def _load_tasks(snapshot: Snapshot, run_id: str, chars_max: int, on_thread: _OnThread) -> Any:
    """Load the tasks of an awaited run, or the reason why they are unavailable.

    A reason does not fail the wait. It fails only the tasks that read these values.
    """
    try:
        _, rows = await after_queries.upstream(snapshot, run_id)  # its tasks, as an `after` trigger reads them
        return await on_thread(lambda: tasks_within_limit(values_of_tasks(rows), chars_max))
    except PistageError as error:
        if error.code in TRANSIENT_CODES:
            raise
        return str(error)
