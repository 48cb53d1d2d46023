"""API routes for backfills, which run a schedule for past dates.

They start and cancel a backfill, and list a schedule's past results by day. A `Period` is one occurrence of a schedule.
Its `nominal` is the scheduled time in milliseconds UTC, and its `run_id` is "" if it has no run.

A `Backfill` has yet to run the scheduled times after its `cursor` and up to its `until`. That end is at most
`last_past_time`: later times are in the future, or the schedule is about to run them itself.

`row` is always the schedule's database row. Its `fence` is a version, with which a command is rejected if the schedule
has changed since it was read.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import date, timedelta
from itertools import islice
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
from pistage.core.cron.backfills import Backfill
from pistage.core.cron.timeline import BEGINNING, Period, Timeline
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.idempotency import digest_of_request
from pistage.master.api.views.triggers import backfill_view
from pistage.master.planning.planner import Planner
from pistage.master.planning.scheduled import (
    last_past_time,
    load_backfill,
    load_schedule,
    load_scheduled_submission,
    past_time,
    plan_for_manual_run,
)
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries import schedule_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = '{"from": "2026-03-01", "to": "2026-03-31", "only": "missing" or "failed", "parallel": 1}'
_DAYS = 91  # the default size of a page
_DAYS_MAX = 1_000


class BackfillHandlers(ClientHandlers, kw_only=False):
    """The routes /api/v1/schedules/{name}/backfill and /api/v1/schedules/{name}/days."""

    planner: Planner
    watcher: Watcher | None = None

    @Route(
        "POST",
        "/api/v1/schedules/{name}/backfill",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="from to only parallel dry_run stop_on_failure resume",
        body=BackfillBody,
        answers={201: BackfillAnswer, 200: BackfillAnswer},
    )
    @summary("""Run the past times of a schedule, oldest first: {"from", "to"} are dates in its time zone, both
    included; "only" is missing or failed; "parallel" is the number of runs at a time. With "dry_run" nothing starts,
    and the response has the "times". "stop_on_failure" stops at the first failure. "resume" continues the latest
    backfill, which must have these dates.""")
    async def start(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await bodies.read(request, BackfillBody, expected=_EXPECTED)
        owner = self.callers.owner_of(request)
        refresh = None if self.watcher is None else self.watcher.refresh
        submission = await load_scheduled_submission(self.replica, project, name, refresh)
        row, schedule = await load_schedule(self.replica, project, name)
        # The retry of a request gets the same id. The digest is "" if the request has no Idempotency-Key.
        backfill_id = digest_of_request(request, owner, repr(sent)) or wire.new_id()
        if sent.resume:
            record = replace(await self._resumed(sent, row), id=backfill_id, owner=owner)
        else:
            record = _record_of(sent, row, schedule, owner, backfill_id)
        # Select the periods to run, and complete the record with their exact time range and their number.
        record, periods = await load_backfill(self.replica, record, schedule)
        if periods:
            # Plan the first run and discard the plan, so that an invalid pipeline raises an error now.
            # `plan_for_manual_run` fills in the run's date, and raises an error if that plan cannot run.
            first_run = replace(submission, scheduled=past_time(self.replica, row["id"], periods[0]))
            planned, _ = await self.planner.plan(first_run, project)
            plan_for_manual_run(self.replica, first_run, planned.plan)
        if sent.dry_run:
            times = [days.local_time(one.nominal, one.recurrence.timezone) for one in periods]
            return http.answer(backfill_view(record) | {"times": times})
        # `known_by` lists the other users who have seen the caller's API token. They count as owners too.
        record = replace(record, known_by=self.callers.known_by_of(request, self.replica.command_version))
        outcome = await self.replica.propose(StartBackfill(backfill=record, fence=row["fence"]))
        return await self._answer(row["id"], status=201 if outcome.value["is_new"] else 200)

    async def _resumed(self, sent: BackfillBody, row: Row) -> Backfill:
        async with self.replica.reader.single() as snapshot:
            last = await schedule_queries.backfill_of(snapshot, row["id"])
        if last is None:
            raise PistageError(
                Code.NOT_FOUND, "the schedule has had no backfill", hint="start one with --from and --to"
            )
        has_other_dates = sent.first_day != last.first_day or sent.last_day != last.last_day
        has_other_filter = bool(sent.only) and sent.only != last.only
        if has_other_dates or has_other_filter:
            selection = f", only {last.only}" if last.only else ""
            message = f"the latest backfill was from {last.first_day} to {last.last_day}{selection}"
            raise PistageError(Code.CONFLICT, message, hint="resume it unchanged, or start another without --resume")
        return replace(
            last.resumed(),
            until=last_past_time(row),
            parallel=sent.parallel,
            stops_on_failure=sent.stop_on_failure or last.stops_on_failure,
        )

    @Route("DELETE", "/api/v1/schedules/{name}/backfill", Permission.RUNNER, By.LEADER, answers={200: BackfillAnswer})
    @summary("Cancel the backfill of a schedule, and its unfinished runs.")
    async def cancel(self, request: web.Request) -> web.Response:
        row, _ = await load_schedule(self.replica, self.callers.project_of(request), request.match_info["name"])
        await self.replica.propose(CancelBackfill(schedule_id=row["id"], owner=self.callers.owner_of(request)))
        return await self._answer(row["id"], status=200)

    async def _answer(self, schedule_id: str, *, status: int) -> web.Response:
        async with self.replica.reader.single() as snapshot:
            record = await schedule_queries.backfill_progress(snapshot, schedule_id)
        if record is None:
            raise PistageError(Code.NOT_FOUND, "the schedule was removed just now")
        return http.answer(backfill_view(record), status=status)

    @Route(
        "GET",
        "/api/v1/schedules/{name}/days",
        Permission.VIEWER,
        By.READ,
        query="limit cursor since_creation",
        answers={200: PageOf(ScheduleDay, has_index=False)},
    )
    @summary("""List the local dates on which a schedule was due, latest first, with the number of occurrences by
    result and the interval that they cover. A page covers &limit= days, back from today or from
    the date ?cursor=. &since_creation=true omits occurrences from before the schedule's creation that have no run.""")
    async def list_days(self, request: web.Request) -> web.Response:
        row, schedule = await load_schedule(self.replica, self.callers.project_of(request), request.match_info["name"])
        count = http.number_in(request, "limit", _DAYS, least=1, most=_DAYS_MAX)
        until = last_past_time(row)
        last = days.day_of(schedule, until)
        if "cursor" in request.query:
            last = min(last, days.parse_schedule_date(request.query["cursor"], "cursor"))
        first = max(days.FIRST_DAY, last - timedelta(days=count - 1))
        async with self.replica.reader.single() as snapshot:
            timeline = await schedule_queries.load_dates(snapshot, row["id"], schedule, first, last)
        since = row["created_at"] if http.is_set(request, "since_creation") else BEGINNING  # before every time
        items, next_day = await asyncio.to_thread(_page_of_days, timeline, first, last, since, until)
        if next_day is not None and since != BEGINNING and next_day < days.day_of(schedule, since):
            # Before the schedule's creation only days with runs are shown, so skip to the next such day.
            next_day = max((one.day for one in timeline.stored if one.day <= next_day), default=None)
        return http.answer({"items": items, "next": None if next_day is None else next_day.isoformat()})


def _record_of(sent: BackfillBody, row: Row, schedule: Schedule, owner: str, backfill_id: str) -> Backfill:
    first = days.parse_schedule_date(sent.first_day, "from")
    last = days.parse_schedule_date(sent.last_day, "to")
    if first > last:
        raise PistageError(
            Code.INVALID, f"the range ends on {last}, before it starts on {first}", hint="swap the dates"
        )
    today = days.day_of(schedule, wire.now_ms())
    if last > today:
        message = f"{last} is in the future: today is {today} in {schedule.timezone}"
        raise PistageError(Code.INVALID, message, hint="end the range today at the latest")
    return Backfill(
        id=backfill_id,
        schedule_id=row["id"],
        owner=owner,
        first_day=sent.first_day,
        last_day=sent.last_day,
        only=sent.only,
        parallel=sent.parallel,
        stops_on_failure=sent.stop_on_failure,
        cursor=0,
        until=last_past_time(row),
    )


def _page_of_days(
    timeline: Timeline, first: date, last: date, since: int, until: int
) -> tuple[list[ScheduleDay], date | None]:
    """Build one page of a schedule's results by day, going back from the date `last` to `first`.

    Return the days, and the date at which the next page starts, or None if there is no next page.

    The page ends early if it would exceed the limit on the number of occurrences. Occurrences up to the time `since`
    are shown only if they have a run, and occurrences after the time `until` are never shown.
    """
    items: list[ScheduleDay] = []
    day = last
    room = limits.BACKFILL_TIMES_MAX
    while day >= first:
        periods = list(islice(timeline.periods(day, day, until=until), room + 1))  # one more, to detect an overflow
        room -= len(periods)
        if room < 0:
            # If even the first day exceeds the limit, a next page would make no progress.
            return items, day if day < last else None
        shown = [one for one in periods if one.run_id or one.nominal > since]
        if shown:
            items.append(_day_view(periods, shown))
        day -= timedelta(days=1)
    return items, day if day >= days.FIRST_DAY else None


def _day_view(periods: list[Period], shown: list[Period]) -> ScheduleDay:
    """Summarize all `periods` of one day. Only the `shown` periods are counted by result."""
    # Only the formatted times are used, so the schedule's id is left empty.
    first = periods[0].scheduled_time(schedule_id="")
    last = periods[-1].scheduled_time(schedule_id="")
    return {
        "date": periods[0].day.isoformat(),
        "counts": Counter(one.state for one in shown),
        "occurrences": len(periods),
        "run": max(one.run_id for one in periods) or None,  # the newest run, because ids sort by time
        "previous": first.previous,  # the start of the interval that the day's runs cover
        "at": last.at,  # the end of that interval
    }
