"""Routes of the past times of schedules: start and cancel a backfill, and list the results by day."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta
from itertools import groupby, islice
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.requests.triggers import BackfillBody
from pistage.api_types.triggers import Backfill as BackfillAnswer
from pistage.api_types.triggers import ScheduleDay
from pistage.core import limits
from pistage.core.commands import CancelBackfill, StartBackfill
from pistage.core.cron import Schedule, days
from pistage.core.cron.backfills import Backfill, TimeState
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.request_keys import digest_of_request
from pistage.master.api.views.triggers import backfill_view
from pistage.master.planning.planner import Planner
from pistage.master.planning.scheduled import last_past_time, load_schedule, load_scheduled_submission, plan_by_hand
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries import schedule_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = '{"from": "2026-03-01", "to": "2026-03-31", "only": "missing" or "failed", "parallel": 1}'
_DAYS, _DAYS_MAX = 91, 1_000


class BackfillHandlers(ClientHandlers, kw_only=False):
    """Handlers of /api/v1/schedules/{name}/backfill and /days."""

    planner: Planner
    watcher: Watcher | None = None

    @Route(
        "POST",
        "/api/v1/schedules/{name}/backfill",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="from to only parallel dry_run",
        body=BackfillBody,
        answers={201: BackfillAnswer, 200: BackfillAnswer},
    )
    @summary("""Run the past times of a schedule, oldest first: {"from", "to"} are dates in its time zone, both
    included; "only" is missing or failed; "parallel" is the number of runs at a time. With "dry_run" nothing starts,
    and the answer has the "times".""")
    async def start(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        sent, owner = await bodies.read(request, BackfillBody, expected=_EXPECTED), self.callers.owner_of(request)
        refresh = None if self.watcher is None else self.watcher.refresh
        submission = await load_scheduled_submission(self.replica, project, name, refresh)
        row, schedule = await load_schedule(self.replica, project, name)
        record = _record_of(sent, row, schedule, owner, digest_of_request(request, owner, repr(sent)) or wire.new_id())
        times = await self._chosen(record, schedule)
        record = replace(record, total=len(times))
        if times:  # refuse now what could not run
            submission = replace(submission, scheduled=days.time_of(schedule, row["id"], times[0], is_backfill=True))
            plan_by_hand(self.replica, submission, (await self.planner.plan(submission, project))[0].plan)
        if sent.dry_run:
            return http.answer(
                backfill_view(record) | {"times": [days.local_time(at, schedule.timezone) for at in times]}
            )
        outcome = await self.replica.propose(StartBackfill(backfill=record, fence=row["fence"]))
        return await self._answer(row["id"], status=201 if outcome.value["is_new"] else 200)

    async def _chosen(self, record: Backfill, schedule: Schedule) -> list[int]:
        found = days.slots_between(schedule, record.cursor, record.until)
        slots = await asyncio.to_thread(list, islice(found, limits.BACKFILL_TIMES_MAX + 1))
        if len(slots) > limits.BACKFILL_TIMES_MAX:
            message = f"a backfill covers at most {limits.BACKFILL_TIMES_MAX} times, and {slots[-1].day} is beyond that"
            raise PistageError(Code.INVALID, message, hint="choose a shorter range")
        async with self.replica.reader.single() as snapshot:
            results = await schedule_queries.results_of(snapshot, record.schedule_id, slots)
        states = [(slot, state) for slot, (state, _) in zip(slots, results, strict=True)]
        if record.only and (unknown := [slot.day for slot, state in states if state is TimeState.UNKNOWN]):
            message = f"the results of times up to {unknown[-1]} are no longer known"
            raise PistageError(Code.CONFLICT, message, hint="begin after that day, or run all times: leave out --only")
        return [slot.nominal for slot, state in states if record.chooses(state)]

    @Route("DELETE", "/api/v1/schedules/{name}/backfill", Permission.RUNNER, By.LEADER, answers={200: BackfillAnswer})
    @summary("Cancel the backfill of a schedule, and its unfinished runs.")
    async def cancel(self, request: web.Request) -> web.Response:
        row, _ = await load_schedule(self.replica, self.callers.project_of(request), request.match_info["name"])
        await self.replica.propose(CancelBackfill(schedule_id=row["id"], owner=self.callers.owner_of(request)))
        return await self._answer(row["id"], status=200)

    async def _answer(self, schedule_id: str, *, status: int) -> web.Response:
        async with self.replica.reader.single() as snapshot:
            record = await schedule_queries.backfill_of(snapshot, schedule_id)
        if record is None:
            raise PistageError(Code.NOT_FOUND, "the schedule was removed just now")
        return http.answer(backfill_view(record), status=status)

    @Route(
        "GET",
        "/api/v1/schedules/{name}/days",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(ScheduleDay, has_index=False)},
    )
    @summary("""List the local dates on which a schedule had times, the latest first, with the number of times by
    result. A page covers &limit= days, back from today or from the date ?cursor=.""")
    async def list_days(self, request: web.Request) -> web.Response:
        row, schedule = await load_schedule(self.replica, self.callers.project_of(request), request.match_info["name"])
        count, until = http.number_in(request, "limit", _DAYS, least=1, most=_DAYS_MAX), last_past_time(row)
        if "cursor" in request.query:
            until = min(
                until, days.bounds_of(schedule, days.FIRST_DAY, days.day_named(request.query["cursor"], "cursor"))[1]
            )
        slots, rest = await asyncio.to_thread(_slots_of_days, schedule, until, count)
        async with self.replica.reader.single() as snapshot:
            results = await schedule_queries.results_of(snapshot, row["id"], slots)
        items: list[ScheduleDay] = []
        for day, pairs in groupby(zip(slots, results, strict=True), key=lambda pair: pair[0].day):
            states, run_ids = zip(*(result for _, result in pairs), strict=True)
            items.append({"date": day.isoformat(), "counts": Counter(states), "run": max(run_ids) or None})
        return http.answer({"items": items[::-1], "next": rest})


def _record_of(sent: BackfillBody, row: Row, schedule: Schedule, owner: str, backfill_id: str) -> Backfill:
    first, last = days.day_named(sent.first_day, "from"), days.day_named(sent.last_day, "to")
    if first > last:
        raise PistageError(
            Code.INVALID, f"the range ends on {last}, before it begins on {first}", hint="swap the dates"
        )
    if last > (today := days.day_of(schedule, wire.now_ms())):
        message = f"{last} is in the future: today is {today} in {schedule.timezone}"
        raise PistageError(Code.INVALID, message, hint="end the range today at the latest")
    before, end = days.bounds_of(schedule, first, last)
    return Backfill(
        id=backfill_id,
        schedule_id=row["id"],
        owner=owner,
        first_day=sent.first_day,
        last_day=sent.last_day,
        only=sent.only,
        parallel=sent.parallel,
        cursor=before,
        until=min(end, last_past_time(row)),
    )


def _slots_of_days(schedule: Schedule, until: int, count: int) -> tuple[list[days.Slot], str | None]:
    """The times of the `count` days up to `until`, or of as many whole days as fit, and the date before those."""
    slots: list[days.Slot] = []
    day = days.day_of(schedule, until)
    for _ in range(count):
        before, end = days.bounds_of(schedule, day, day)
        room = limits.BACKFILL_TIMES_MAX - len(slots)
        found = list(islice(days.slots_between(schedule, before, min(end, until)), room + 1))
        if len(found) > room:
            return slots, day.isoformat() if slots else None
        slots[:0], day = found, day - timedelta(days=1)
    return slots, day.isoformat() if day >= days.FIRST_DAY else None
