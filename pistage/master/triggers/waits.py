"""Advances the tasks with `wait` on the leader. It sleeps until a wait is due, and polls no task.

A task can wait for runs of other scheduled pipelines. For example, the `report` run for 5 March may wait until the
`extract` runs for that date have succeeded. The task then needs a list of `AwaitedTime`s: the scheduled times of
`extract` on that date, of which an hourly schedule has many.

For each wait that is due, the leader looks up these times, and proposes what it has found as `AwaitedRuns`: either the
values of the runs if all have succeeded, or else each pipeline's first time that has not.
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
        waits = await self._check_due_waits(now)
        await self._replica.propose(AdvanceWaits(read_at=now, waits=tuple(waits)))
        return True

    async def _check_due_waits(self, now: int) -> list[DueWait]:
        """Check as many due waits as fit into one Raft entry."""
        waits = []
        chars = 0
        can_store_accepted_runs = self._replica.command_version >= versions.ACCEPTED_RUNS_SINCE
        async with self._replica.reader.snapshot() as snapshot:
            batch = _BatchContext(snapshot, now, can_store_accepted_runs, self._on_thread)
            for row in await wait_queries.due_waits(snapshot, now, limits.WAITS_AT_ONCE):
                runs = await _check_runs(batch, row)
                waits.append(
                    DueWait(run_id=row["run_id"], position=row["position"], version=row["wait_version"], runs=runs)
                )
                chars += len(runs.values) if runs else 0
                if chars > _BATCH_CHARS_MAX:
                    break
        return waits


class _BatchContext(NamedTuple):
    """What the checks of one batch of waits share."""

    snapshot: Snapshot
    now: int
    # All masters can store which runs a finished wait has accepted, to notice if one of them is later run again. The
    # same version introduced `AwaitedRuns.reruns`.
    can_store_accepted_runs: bool
    on_thread: _OnThread


class _Occurrence(NamedTuple):
    """The scheduled time that a run belongs to. A downstream run has the same one as its upstream run."""

    schedule_id: str
    nominal: int  # the scheduled time
    path: str  # the `after` triggers between the schedule and the run, separated by "/"; "" for the scheduled run


async def _check_runs(batch: _BatchContext, row: Row) -> AwaitedRuns | None:
    """Look up the runs that the task in `row` waits for, or return None if it waits for no run."""
    try:
        wait = codec.from_json(Wait, row["wait"] or "")
        if not wait.runs:
            return None
        if row["is_untrusted"]:
            return AwaitedRuns(failure="an untrusted run cannot wait for other runs, whose outputs it could read")
        return await _find_runs(batch, row, wait)
    except (CronError, PistageError) as error:  # an invalid wait fails only its task; other errors end the batch
        if isinstance(error, PistageError) and error.code is not Code.INVALID:
            raise
        return AwaitedRuns(failure=str(error))


async def _find_runs(batch: _BatchContext, row: Row, wait: Wait) -> AwaitedRuns:
    """Return the values of the awaited runs if all have succeeded. Otherwise describe what is missing."""
    waiter = await _load_occurrence(batch.snapshot, row["run_id"])
    pipelines = {name: await load_awaited_pipeline(batch.snapshot, row, wait, name) for name in wait.runs}
    first_missing: dict[str, AwaitedTime] = {}  # by pipeline
    for name, pipeline in pipelines.items():
        _refuse_endless_wait(name, pipeline.times, waiter)
        for time in pipeline.times:
            if _state_of(time, waiter) != TimeState.SUCCEEDED:
                first_missing[name] = time
                break
    if not first_missing:
        return AwaitedRuns(values=await _values_of(batch, pipelines))
    return AwaitedRuns(
        missing=tuple((name, time.label, _state_of(time, waiter)) for name, time in first_missing.items()),
        schedules=_schedules_to_watch(pipelines),
        reruns=_manual_reruns(first_missing, pipelines, batch.now) if batch.can_store_accepted_runs else (),
    )


async def _load_occurrence(snapshot: Snapshot, run_id: str) -> _Occurrence | None:
    """Load the scheduled time of a run, or return None if it has none."""
    row = await wait_queries.place_of(snapshot, run_id)
    return None if row is None else _Occurrence(row["schedule_id"], row["nominal"], row["path"])


def _schedules_to_watch(pipelines: dict[str, AwaitedPipeline]) -> tuple[str, ...]:
    """Return the ids of the schedules whose runs can end the wait, or () if any run might."""
    if not all(pipeline.schedules for pipeline in pipelines.values()):
        return ()
    return tuple(schedule_id for pipeline in pipelines.values() for schedule_id in pipeline.schedules)


def _manual_reruns(
    first_missing: dict[str, AwaitedTime], pipelines: dict[str, AwaitedPipeline], now: int
) -> tuple[tuple[str, str], ...]:
    """Return the names of the pipeline and the schedule for each missing time that only a person can still run."""
    reruns = []
    for name, time in first_missing.items():
        schedule = pipelines[name].schedules.get(time.schedule_id)
        if schedule and _needs_person(time, schedule, now):
            reruns.append((name, schedule["name"]))
    return tuple(reruns)


def _refuse_endless_wait(name: str, times: list[AwaitedTime], waiter: _Occurrence | None) -> None:
    """Raise PistageError `invalid` for a wait that could never end.

    A run cannot wait for itself, nor for its downstream runs, which start only after it. It cannot wait for a later
    time of its own pipeline either, because that later run would in turn wait for an even later one.
    """
    if waiter is None:
        return
    for time in times:
        # The path of a downstream run extends the path of its upstream run.
        is_self_or_downstream = time.schedule_id == waiter.schedule_id and f"{time.path}/".startswith(f"{waiter.path}/")
        if is_self_or_downstream and time.nominal >= waiter.nominal:
            problem = f"it waits for {name} of {time.label}, but a run cannot wait for its own time or a later one"
            raise PistageError(Code.INVALID, f"{problem}; set wait.date to an earlier date")


def _state_of(time: AwaitedTime, waiter: _Occurrence | None) -> str:
    """Return the `TimeState` of an awaited time, or a backfill's state while that backfill has yet to rerun the time.

    A backfill runs a schedule for a range of past dates, and may repeat times that have already succeeded. The waiting
    run's own time is an exception: a backfill repeats it only after that run has ended, so they would deadlock.
    """
    is_own_time = waiter is not None and waiter.schedule_id == time.schedule_id and waiter.nominal == time.nominal
    if not time.is_ahead_of_backfill or is_own_time:
        return str(time.state)
    return _BACKFILL_STOPPED if time.is_backfill_stopped else _BACKFILLING


def _needs_person(time: AwaitedTime, schedule: Row, now: int) -> bool:
    """Return whether a person must run a missing time with `pistage schedule run --at`.

    That is the case if the schedule has passed the time, and neither a run nor a backfill is working on it.
    `decided_until` is the time up to which the schedule has started or skipped its runs.
    """
    last_past_time = min(now, schedule["decided_until"]) if schedule["is_enabled"] else now
    return time.nominal <= last_past_time and not time.is_running and not time.is_ahead_of_backfill


async def _values_of(batch: _BatchContext, pipelines: dict[str, AwaitedPipeline]) -> str:
    """Return the JSON that later tasks can read: for each awaited pipeline, the run of its last time and its tasks."""
    chars_per_pipeline = limits.AWAITED_OUTPUTS_CHARS_MAX // len(pipelines)
    values: dict[str, Any] = {}
    for name, pipeline in pipelines.items():
        run_id = pipeline.times[-1].run_id
        tasks = await _load_tasks(batch.snapshot, run_id, chars_per_pipeline, batch.on_thread)
        values[name] = {"run": run_id, "tasks": tasks}
        if batch.can_store_accepted_runs:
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
