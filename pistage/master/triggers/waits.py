"""Advances the tasks with `wait` on the leader. It sleeps until a wait is due, and polls no task."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import islice
from sqlite3 import Row
from typing import Any, NamedTuple

from pistage.core import codec, limits
from pistage.core.commands.waits import AdvanceWaits, AwaitedRuns, DueWait
from pistage.core.cron import days
from pistage.core.cron.awaited_periods import awaited_span
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.expressions import CronError
from pistage.core.cron.schedules import Schedule
from pistage.core.cron.timeline import Recurrence
from pistage.core.definition.planner.awaited_runs import tasks_within_limit
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.waits import Wait
from pistage.core.values.json_writer import dumps
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.planning.runtime_expressions import values_of_tasks
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import after_queries, schedule_queries, wait_queries

_OnThread = Callable[..., Awaitable[Any]]


class WaitTimer:
    """Proposes the waits that are due. Run `serve` while this master is the leader.

    `now_ms` returns the masters' time (ms UTC). Its lower bound would delay waits for up to an hour after a restart.
    """

    def __init__(
        self, replica: Replica, now_ms: Callable[[], int], *, on_thread: _OnThread = asyncio.to_thread
    ) -> None:
        self._replica, self._now_ms, self._on_thread = replica, now_ms, on_thread
        self._work = DueWork(replica, self.advance, is_new=lambda one: one.has_due_waits, waiting="waits are delayed")

    async def serve(self) -> None:
        """Advance each wait when it is due, until cancelled."""
        await self._work.serve()

    async def advance(self) -> bool:
        """Advance one batch of waits, and return whether any was due."""
        async with self._replica.reader.single() as snapshot:
            due_at, now = await wait_queries.next_due_at(snapshot), self._now_ms()
        if due_at is None or due_at > now:
            self._work.due_in_s = None if due_at is None else (due_at - now) / 1000
            return False
        waits = []
        async with self._replica.reader.snapshot() as snapshot:
            for row in await wait_queries.due_waits(snapshot, now, limits.WAITS_AT_ONCE):
                runs = await _check_runs(snapshot, row, self._on_thread)
                waits.append(
                    DueWait(run_id=row["run_id"], position=row["position"], version=row["wait_version"], runs=runs)
                )
        await self._replica.propose(AdvanceWaits(read_at=now, waits=tuple(waits)))
        return True


class _Occurrence(NamedTuple):
    """A scheduled time of an awaited pipeline, with the result of its latest run."""

    nominal: int
    label: str
    state: str = TimeState.MISSING
    run_id: str = ""


class _Upstream(NamedTuple):
    """A schedule that starts an awaited pipeline, and the interval of its times that a task needs."""

    id: str
    path: str
    schedule: Schedule
    after: int
    until: int
    is_by_date: bool

    @property
    def recurrence(self) -> Recurrence:
        return Recurrence(self.schedule.cron, self.schedule.timezone)


async def _check_runs(snapshot: Snapshot, row: Row, on_thread: _OnThread) -> AwaitedRuns | None:
    try:
        if not (wait := codec.from_json(Wait, row["wait"] or "")).runs:
            return None
        if row["is_untrusted"]:
            return AwaitedRuns(failure="an untrusted run cannot wait for other runs, whose outputs it could read")
        return await _find_runs(snapshot, row, wait, codec.from_json(ScheduledTime, row["scheduled"] or ""), on_thread)
    except (CronError, PistageError) as error:  # one task must not block the others
        if isinstance(error, PistageError) and error.code is not Code.INVALID:
            raise
        return AwaitedRuns(failure=str(error))


async def _find_runs(
    snapshot: Snapshot, run: Row, wait: Wait, time: ScheduledTime, on_thread: _OnThread
) -> AwaitedRuns:
    missing, watched, latest = [], [], {}
    for name in wait.runs:
        upstreams = await _upstreams_of(snapshot, run, name, time, is_sibling=name in wait.siblings)
        needed = await _needed(snapshot, upstreams) or [_Occurrence(0, time.date)]
        if gap := next((one for one in needed if one.state != TimeState.SUCCEEDED), None):
            missing.append((name, gap.label, str(gap.state)))
        watched += [one.id for one in upstreams] or [""]
        latest[name] = needed[-1].run_id
    if missing:
        return AwaitedRuns(missing=tuple(missing), schedules=tuple(watched) if all(watched) else ())
    share = limits.AWAITED_OUTPUTS_CHARS_MAX // len(latest)
    values = {
        name: {"run": one, "tasks": await _load_tasks(snapshot, one, share, on_thread)} for name, one in latest.items()
    }
    return AwaitedRuns(values=dumps(values))


async def _load_tasks(snapshot: Snapshot, run_id: str, chars_max: int, on_thread: _OnThread) -> Any:
    """Load the tasks of an awaited run, or the reason why they are unavailable. That fails only their readers."""
    try:
        _, rows = await after_queries.upstream(snapshot, run_id)
        return await on_thread(lambda: tasks_within_limit(values_of_tasks(rows), chars_max))
    except PistageError as error:
        if error.code in TRANSIENT_CODES:
            raise
        return str(error)


async def _upstreams_of(
    snapshot: Snapshot, run: Row, name: str, time: ScheduledTime, *, is_sibling: bool
) -> list[_Upstream]:
    rows = await wait_queries.schedules_of(snapshot, run["project"], name)
    if run["repository"]:
        own = await wait_queries.schedules_of(snapshot, run["project"], full_name := f"{run['repository']}/{name}")
        if rows is not None and (own or is_sibling):
            problem = f"both the project and this repository schedule a pipeline {name!r}"
            raise PistageError(Code.INVALID, f"{problem}; write {full_name!r}, or rename one of them")
        rows = own if rows is None else rows
    if rows is None:
        hint = "see `pistage schedule ls`, or start after this task with --from"
        raise PistageError(Code.INVALID, f"it waits for {name!r}, which no schedule of this project starts; {hint}")
    found = []
    for row, path in [one for one in rows if one[0]["is_enabled"]] or rows:
        schedule: Schedule = codec.from_json(Schedule, row["spec"])
        span = awaited_span(Recurrence(schedule.cron, schedule.timezone), time)
        found.append(_Upstream(row["id"], path, schedule, *span))
    return found


async def _needed(snapshot: Snapshot, upstreams: list[_Upstream]) -> list[_Occurrence]:
    """Return a pipeline's occurrences in the awaited interval, in order. If it has none, return the latest before."""
    if found := [one for upstream in upstreams for one in await _occurrences(snapshot, upstream)]:
        return sorted(found)
    for upstream in upstreams:
        if last := upstream.recurrence.last_time(0, upstream.until):
            found += await _occurrences(snapshot, upstream._replace(after=last - 1, until=last))
    return sorted(found)[-1:]


async def _occurrences(snapshot: Snapshot, upstream: _Upstream) -> list[_Occurrence]:
    first, last = upstream.recurrence.date_of(upstream.after + 1), upstream.recurrence.date_of(upstream.until)
    timeline = await schedule_queries.load_dates(snapshot, upstream.id, upstream.schedule, first, last)
    bounds = {} if upstream.is_by_date else {"after": upstream.after, "until": upstream.until}
    if not (periods := list(islice(timeline.periods(first, last, **bounds), limits.AWAITED_RUNS_MAX + 1))):
        return []
    if len(periods) > limits.AWAITED_RUNS_MAX:
        message = f"it would wait for more than {limits.AWAITED_RUNS_MAX} runs of one schedule; run it more often"
        raise PistageError(Code.INVALID, message)
    results = await wait_queries.own_results(
        snapshot, upstream.id, upstream.path, periods[0].nominal, periods[-1].nominal
    )
    return [
        _Occurrence(
            one.nominal,
            str(one.day) if upstream.is_by_date else days.local_time(one.nominal, upstream.schedule.timezone),
            *results.get(one.nominal, ()),
        )
        for one in periods
    ]
