"""API routes for cron schedules: setting, listing, pausing and resuming them, and listing past occurrences.

A "fire" is one occurrence of a schedule, and its `nominal` time is the time for which it was scheduled. Lists of fires
use that time as their cursor, and load one extra row to see whether there is another page. A "gap" is a period in which
a schedule had no successful run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from sqlite3 import Row
from typing import Any, Final

from aiohttp import web

from pistage import wire
from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.requests.triggers import ScheduleBody
from pistage.api_types.triggers import CrontabTimes, Fire, ScheduledRun
from pistage.api_types.triggers import Schedule as ScheduleAnswer
from pistage.core import codec
from pistage.core.commands import DeleteSchedule, EnableSchedule, PutSchedules
from pistage.core.cron import CatchUp, Overlap, Schedule, cron_step_warnings, parse_cron
from pistage.core.definition import Finding, parse_schedule
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.readers.schedules import DROPS_TIMES, ODD_STEP, dropped_times
from pistage.core.values.parameters import from_stored
from pistage.errors import Code, PistageError
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import limit_in, paginated_response
from pistage.master.api.query_checks import refuse_in_body
from pistage.master.api.run_warnings import missing_approvers, missing_receivers, missing_secrets
from pistage.master.api.triggers.replacements import load_trigger_changes
from pistage.master.api.triggers.setup import new_schedule
from pistage.master.api.views.triggers import (
    GAPS_SHOWN,
    STANDALONE_SCHEDULE_SUFFIX,
    fire_view,
    next_times,
    schedule_view,
    scheduled_run_view,
    show_schedule,
)
from pistage.master.planning.planner import Planner, Submission, finding_view
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.state.queries import schedule_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import replace

_RUNS_DEFAULT = 25
_RUNS_MAX = 50
_NEXT_MAX: Final = 100
_EXPECTED: Final = '{"action": name or "definition": text, "schedule": {"cron": "0 2 * * *", …}}'


class ScheduleHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/schedules, and the route that previews a cron expression."""

    given_values: SecretInputStore  # encrypts the secret values that are submitted with a request
    planner: Planner

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a schedule until the change is stored

    @Route(
        "GET",
        "/api/v1/schedules",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(ScheduleAnswer)},
    )
    @summary("List schedules by name, each with its next and its last scheduled run; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, schedule_queries.schedules, schedule_view)

    @Route(
        "GET", "/api/v1/schedules/{name}", Permission.VIEWER, By.READ, query="next gaps", answers={200: ScheduleAnswer}
    )
    @summary("Show a schedule with its next ten times, or ?next= of them, and its latest 20 gaps, or &gaps= of them.")
    async def show(self, request: web.Request) -> web.Response:
        count = http.number_in(request, "next", 10, least=1, most=_NEXT_MAX)
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        gaps = http.number_in(request, "gaps", GAPS_SHOWN)
        return http.answer(await show_schedule(self.replica, project, name, count, gaps))

    @Route(
        "GET",
        "/api/v1/schedules/{name}/fires",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(Fire, has_index=False)},
    )
    @summary("List the past times of a schedule, the latest first: ran, skipped, missed or failed; ?limit= &cursor=.")
    async def fires(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        limit = limit_in(request)
        before = http.number_in(request, "cursor", schedule_queries.END_OF_TIME, least=0)
        async with self.replica.reader.snapshot() as snapshot:
            row = await schedule_queries.schedule(snapshot, project, name)
            rows = await schedule_queries.fires(snapshot, row["id"], limit + 1, before=before)
        items = [fire_view(one) for one in rows[:limit]]
        cursor = str(rows[limit - 1]["nominal"]) if len(rows) > limit else None
        return http.answer({"items": items, "next": cursor})

    @Route(
        "GET",
        "/api/v1/schedules/{name}/runs",
        Permission.VIEWER,
        By.READ,
        query="limit cursor",
        answers={200: PageOf(ScheduledRun, has_index=False)},
    )
    @summary("""List the latest run for each past time of a schedule, including backfills and retries, with the states
    of its first 100 tasks. The latest time comes first, and removed runs are omitted; ?limit= (up to 50) &cursor=.""")
    async def runs(self, request: web.Request) -> web.Response:
        limit = http.number_in(request, "limit", _RUNS_DEFAULT, least=1, most=_RUNS_MAX)
        before = http.number_in(request, "cursor", schedule_queries.END_OF_TIME, least=0)
        async with self.replica.reader.snapshot() as snapshot:
            row = await schedule_queries.schedule(
                snapshot, self.callers.project_of(request), request.match_info["name"]
            )
            rows = await schedule_queries.latest_runs(snapshot, row["id"], limit + 1, before=before)
            # A run that has been removed has no name.
            items = [await scheduled_run_view(snapshot, one) for one in rows[:limit] if one["name"] is not None]
        return http.answer({"items": items, "next": str(rows[limit - 1]["nominal"]) if len(rows) > limit else None})

    @Route(
        "GET",
        "/api/v1/crontab",
        Permission.USER,
        By.THIS_MASTER,
        query="cron timezone next",
        ignored="project stale min_index",
        answers={200: CrontabTimes},
    )
    @summary("Show the next ten times of ?cron= in ?timezone=, or ?next= of them, before anything is scheduled.")
    async def times(self, request: web.Request) -> web.Response:
        count = http.number_in(request, "next", 10, least=1, most=_NEXT_MAX)
        schedule = parse_schedule({key: request.query.get(key, "") for key in ("cron", "timezone")})
        just_before_now = wire.now_ms() - 1  # `next_times` returns only later times, and the present should count
        found = await asyncio.to_thread(next_times, schedule, just_before_now, count)
        return http.answer(CrontabTimes(next=found, warnings=_odd_steps(schedule)))

    @Route(
        "PUT",
        "/api/v1/schedules/{name}",
        Permission.EDITOR,
        By.LEADER,
        not_in_query="schedule",
        body=ScheduleBody,
        answers={200: ScheduleAnswer},
    )
    @summary("""Set a schedule for an action or a pipeline file: {"action" or "definition", "schedule": {"cron", …}}.
    "start_node" and the other keys of "schedule" keep their values if omitted, and null restores a default.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        _refuse_invalid_name(name)
        sent = await bodies.read(request, ScheduleBody, expected=_EXPECTED)
        sent.refuse_unless_one()
        schedule = parse_schedule({key: value for key, value in sent.schedule.items() if value is not None})
        async with self._change_lock:
            async with self.replica.reader.snapshot() as snapshot:
                rows = await schedule_queries.of_definition(snapshot, project, f"{name}{STANDALONE_SCHEDULE_SUFFIX}")
            if rows:
                schedule = _with_stored(schedule, sent.schedule, rows[0])
                sent = sent.with_stored(start_node=rows[0]["start_node"])
            return await self._store(request, name, sent, schedule)

    async def _store(self, request: web.Request, name: str, sent: ScheduleBody, schedule: Schedule) -> web.Response:
        project = self.callers.project_of(request)
        submission = Submission(
            sent.definition or "",
            sent.action,
            dict(schedule.parameters),
            sent.start_node,
            names_secrets=True,  # the parameters may refer to stored secrets
            keeps_parameters=True,  # they will be stored, so they must not contain a secret's value
        )
        planned, _ = await self.planner.plan(submission, project)  # reject a pipeline up front if it cannot be planned
        if planned.plan.concurrency is not None and sent.schedule.get("overlap") is not None:
            raise PistageError(
                Code.INVALID,
                "schedule.overlap: the pipeline has a concurrency group, which already handles overlapping runs",
                hint="remove `overlap` from the schedule, or `concurrency` from the pipeline",
            )
        owner = self.callers.owner_of(request)
        command = PutSchedules(
            project=project,
            owner=owner,
            # The other users who have seen the request's API token, and so could have sent it.
            known_by=self.callers.known_by_of(request, self.replica.command_version),
            since=wire.now_ms(),
            # Schedules are stored under the name of the pipeline that declares them. None declares this one.
            definition=f"{name}{STANDALONE_SCHEDULE_SUFFIX}",
            schedules=(new_schedule(self.replica, name, schedule, given={}),),  # no parameters besides its own
            # The pipeline file, with references in place of its registry passwords.
            source=await self.given_values.take_passwords(sent.definition or "", project, owner),
            action=sent.action,
            start_node=sent.start_node,
            create_key=create_key_of(request),
        )
        # What the command will change, for the response. It sets no `after` trigger.
        changes = await load_trigger_changes(self.replica, command, put_after=None)
        await self.replica.propose(command)
        warnings = _odd_steps(schedule) + [finding_view(finding) for finding in planned.findings]
        if (dropped := dropped_times(schedule, planned.plan.concurrency)) is not None:
            warnings.append(_warning(DROPS_TIMES, *dropped, path="schedule.catch_up"))
        warnings += await missing_secrets(self.replica, [planned.plan], project)
        warnings += await missing_approvers(self.replica, [planned.plan], project)
        warnings += await missing_receivers(self.replica, planned.plan.notify, project)
        return http.answer(
            await show_schedule(self.replica, project, name) | {"warnings": warnings, "changes": changes}
        )

    @Route("DELETE", "/api/v1/schedules/{name}", Permission.EDITOR, By.LEADER, answers={204: None})
    @summary("Delete a schedule; its runs stay.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.replica.propose(DeleteSchedule(project=project, name=name))
        return web.Response(status=204)

    @Route("POST", "/api/v1/schedules/{name}/pause", Permission.EDITOR, By.LEADER, answers={200: ScheduleAnswer})
    @summary("Pause a schedule until it is resumed.")
    async def pause(self, request: web.Request) -> web.Response:
        refuse_in_body(await http.read_body(request), ("until", "for"), "a pause lasts until …/resume is called")
        return await self._enable(request, is_enabled=False)

    @Route("POST", "/api/v1/schedules/{name}/resume", Permission.EDITOR, By.LEADER, answers={200: ScheduleAnswer})
    @summary("Resume a schedule, from now on.")
    async def resume(self, request: web.Request) -> web.Response:
        return await self._enable(request, is_enabled=True)

    async def _enable(self, request: web.Request, *, is_enabled: bool) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        command = EnableSchedule(since=wire.now_ms(), project=project, name=name, is_enabled=is_enabled)
        await self.replica.propose(command)
        return http.answer(await show_schedule(self.replica, project, name))


def _odd_steps(schedule: Schedule) -> list[FindingAnswer]:
    """Return warnings about step values that give uneven intervals in a cron expression, such as `*/7` for minutes.

    A pipeline file would get the same warnings.
    """
    remarks = cron_step_warnings(parse_cron(schedule.cron))
    return [_warning(ODD_STEP, one.message, one.hint, path="schedule.cron") for one in remarks]


def _warning(code: str, message: str, hint: str | None, *, path: str) -> FindingAnswer:
    return finding_view(Finding(severity="warning", code=code, message=message, hint=hint, path=path))


def _with_stored(schedule: Schedule, given: Mapping[str, Any], row: Row) -> Schedule:
    """Complete a schedule with the settings of the stored one, `row`, whose keys are not among those `given`."""
    stored = codec.from_json_or_none(Schedule, row["spec"])
    if stored is None:  # a damaged schedule can be replaced
        return schedule
    fields_by_key: dict[str, dict[str, Any]] = {
        "timezone": {"timezone": stored.timezone},
        "catch_up": {"catch_up": stored.catch_up, "limit": stored.limit, "window_ms": stored.window_ms},
        "jitter": {"jitter_ms": stored.jitter_ms},
        "with": {"parameters": from_stored(stored.parameters, stored.written)},
        "once": {"is_once": stored.is_once},
        "enabled": {"is_enabled": stored.is_enabled or bool(row["is_enabled"])},  # it may have been resumed
    }
    for key, fields in fields_by_key.items():
        if key not in given:
            schedule = replace(schedule, **fields)
    if given.get("overlap") is not None:
        return schedule
    # The default depends on `catch_up`, so an overlap that nobody chose follows that setting.
    keeps_overlap = "overlap" not in given and stored.overlap is not _default_overlap(stored)
    return replace(schedule, overlap=stored.overlap if keeps_overlap else _default_overlap(schedule))


def _default_overlap(schedule: Schedule) -> Overlap:
    return Overlap.QUEUE if schedule.catch_up is CatchUp.ALL else Overlap.SKIP


def _refuse_invalid_name(name: str) -> None:
    if (problem := problem_of_name(name)) is not None:
        raise PistageError(Code.INVALID, f"the name of the schedule {problem}", hint="give it another name")
