"""Routes of schedules: set, list, pause, resume, show their fires. Also sets up the triggers in documents."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from sqlite3 import Row
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import BeforeValidator, Field

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import DeleteSchedule, EnableSchedule, NewSchedule, PutSchedules, versions
from pistage.core.cron import CronError, Schedule, Timer, next_after, parse_cron, remarks_on
from pistage.core.definition import Finding, parse_schedule
from pistage.core.definition.names import problem_of_name
from pistage.core.definition.schedules import ODD_STEP
from pistage.core.triggers.settings import problem_of_stored
from pistage.core.values.parameters import to_stored
from pistage.errors import Code, PistageError
from pistage.master.api.afters import AfterRoutes
from pistage.master.api.context import ApiContext
from pistage.master.api.notices import missing_receivers
from pistage.master.api.pagination import page_by_name
from pistage.master.api.pipeline_names import unknown_pipelines
from pistage.master.api.secrets import missing_secrets
from pistage.master.api.slips import refuse_in_body
from pistage.master.planning.planner import Submission, finding_view
from pistage.master.state.database import Snapshot
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http

_NEXT_MAX: Final = 100
_END_OF_TIME: Final = 1 << 62
_EXPECTED: Final = '{"action": name or "definition": text, "schedule": {"cron": "0 2 * * *", …}}'


def _with_parameters(schedule: object) -> object:
    return (
        schedule | {"with": bodies.parameters_in(schedule["with"])}
        if isinstance(schedule, dict) and "with" in schedule
        else schedule
    )


class ScheduleBody(bodies.RunSource):
    """What a schedule runs, and when: `schedule` is the same as in a definition."""

    start_node: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    schedule: Annotated[dict[str, Any], BeforeValidator(_with_parameters)]


class ScheduleRoutes:
    """Handlers under /api/v1/schedules."""

    def __init__(self, context: ApiContext, afters: AfterRoutes) -> None:
        self._context, self._afters = context, afters

    async def list(self, request: web.Request) -> web.Response:
        """List schedules by name, each with its next time and its last fire; ?limit= &cursor=."""
        return await page_by_name(self._context, request, _SCHEDULES, self._view)

    async def show(self, request: web.Request) -> web.Response:
        """Show a schedule with its next ten times, or ?next= of them."""
        count = http.number_in(request, "next", 10, least=1, most=_NEXT_MAX)
        project, name = self._context.project_of(request), request.match_info["name"]
        return http.answer(await self._shown(project, name, count))

    async def fires(self, request: web.Request) -> web.Response:
        """List the past times of a schedule, the latest first: ran, skipped, missed or failed; ?limit= &cursor=."""
        project, name = self._context.project_of(request), request.match_info["name"]
        limit = http.number_in(request, "limit", limits.PAGE_DEFAULT, least=1, most=limits.PAGE_MAX)
        before = http.number_in(request, "cursor", _END_OF_TIME, least=0)
        async with self._context.replica.reader.snapshot() as snapshot:
            row = await _required(snapshot, project, name)
            rows = await snapshot.rows(_FIRES, (row["id"], before, limit + 1))
        items = [_fire(one) for one in rows[:limit]]
        cursor = str(rows[limit - 1]["nominal"]) if len(rows) > limit else None
        return http.answer({"items": items, "next": cursor})

    async def times(self, request: web.Request) -> web.Response:
        """Show the next ten times of ?cron= in ?timezone=, or ?next= of them, before anything is scheduled."""
        count = http.number_in(request, "next", 10, least=1, most=_NEXT_MAX)
        schedule = parse_schedule({key: request.query.get(key, "") for key in ("cron", "timezone")})
        found = await asyncio.to_thread(_next_times, schedule, wire.now_ms() - 1, count)
        return http.answer({"next": found, "warnings": _odd_steps(schedule)})

    async def put(self, request: web.Request) -> web.Response:
        """Set a schedule for an action or a definition: {"action" or "definition", "schedule": {"cron", …}}."""
        context = self._context
        project, name = context.project_of(request), request.match_info["name"]
        _refuse_invalid_name(name)
        sent = await bodies.read(request, ScheduleBody, expected=_EXPECTED)
        sent.refuse_unless_one()
        schedule = parse_schedule(sent.schedule)
        submission = Submission(
            sent.definition or "", sent.action, dict(schedule.parameters), sent.start_node,
            names_secrets=True, keeps_parameters=True,
        )  # fmt: skip
        planned, _ = await context.planner.plan(submission, project)  # refuse now what could not run at its time
        if planned.plan.concurrency is not None and "overlap" in sent.schedule:
            raise PistageError(
                Code.INVALID,
                "schedule.overlap: the definition has a concurrency group, which already decides about overlaps",
                hint="take out overlap here, or concurrency there",
            )
        owner = context.owner_of(request)
        command = PutSchedules(
            project=project, owner=owner, since=wire.now_ms(),
            definition=f"{name}{_WITHOUT_DOCUMENT}",
            schedules=(NewSchedule(id=wire.new_id(), name=name, schedule=self._kept(schedule, schedule.parameters)),),
            source=await context.given_values.take_passwords(sent.definition or "", project, owner),
            action=sent.action, start_node=sent.start_node,
        )  # fmt: skip
        await context.replica.propose(command)
        warnings = _odd_steps(schedule) + [finding_view(finding) for finding in planned.findings]
        warnings += await missing_secrets(context, [planned.plan], project)
        warnings += await missing_receivers(context, planned.plan.notify, project)
        return http.answer(await self._shown(project, name, 10) | {"warnings": warnings})

    async def delete(self, request: web.Request) -> web.Response:
        """Delete a schedule; its runs stay."""
        project, name = self._context.project_of(request), request.match_info["name"]
        await self._context.replica.propose(DeleteSchedule(project=project, name=name))
        return web.Response(status=204)

    async def pause(self, request: web.Request) -> web.Response:
        """Pause a schedule until it is resumed."""
        refuse_in_body(await http.read_body(request), ("until", "for"), "a pause lasts until …/resume is called")
        return await self._enable(request, is_enabled=False)

    async def resume(self, request: web.Request) -> web.Response:
        """Resume a schedule, from now on."""
        return await self._enable(request, is_enabled=True)

    async def _enable(self, request: web.Request, *, is_enabled: bool) -> web.Response:
        project, name = self._context.project_of(request), request.match_info["name"]
        command = EnableSchedule(since=wire.now_ms(), project=project, name=name, is_enabled=is_enabled)
        await self._context.replica.propose(command)
        return http.answer(await self._shown(project, name, 10))

    async def _shown(self, project: str, name: str, count: int) -> dict[str, Any]:
        async with self._context.replica.reader.snapshot() as snapshot:
            row = await _required(snapshot, project, name)
            return await self._view(snapshot, row, count=count)

    async def set_up_triggers(self, submission: Submission, request: web.Request) -> dict[str, Any] | None:
        """Set up the schedules and the `after` rule of a submitted document, instead of a run.

        Returns them as {"schedules", "after", "warnings"}; None if the document has neither.
        """
        context, project = self._context, self._context.project_of(request)
        found = await context.planner.lint(submission, project)
        if found.name is None or not (found.schedules or found.afters):
            return None
        if submission.mounts:
            raise PistageError(
                Code.INVALID,
                "this definition runs by a trigger, and mounts are for a single run",
                hint="run it now (--now), or list the directories under 'volumes'",
            )
        if (problem := problem_of_stored(submission.parameters)) is not None:
            raise PistageError(Code.INVALID, f"among the parameters, {problem}", hint="put it in quotes")
        text, submission = submission.text, replace(submission, keeps_parameters=True)
        planned = []
        for schedule in found.schedules.values():  # each has its own parameters
            given = submission.parameters | dict(schedule.parameters)
            planned.append(await context.planner.plan(replace(submission, parameters=given), project))
        if found.afters:
            planned.append(await context.planner.plan(submission, project))
        warnings = [finding_view(finding) for finding in found.findings]
        warnings += await missing_secrets(context, [one.plan for one, _ in planned], project)
        warnings += await missing_receivers(context, planned[0][0].plan.notify, project)
        warnings += await unknown_pipelines(context, [one.pipeline for one in found.afters], project, "after")
        warnings += _overridden(submission.parameters, found.schedules)
        after = await self._afters.put(request, found.name, found.afters, text, submission.parameters)
        schedules = found.schedules
        if not schedules and not await self._has_schedules(project, found.name):
            return {"schedules": [], "after": after, "warnings": warnings}
        new = tuple(
            NewSchedule(
                id=wire.new_id(), name=own,
                schedule=self._kept(schedule, submission.parameters | dict(schedule.parameters)),
            )
            for own, schedule in schedules.items()
        )  # fmt: skip
        command = PutSchedules(
            since=wire.now_ms(), project=project, owner=context.owner_of(request),
            definition=found.name, schedules=new, source=text, start_node=submission.start_node,
        )  # fmt: skip
        await context.replica.propose(command)
        shown = [await self._shown(project, own, 10) for own in schedules]
        return {"schedules": shown, "after": after, "warnings": warnings}

    def _kept(self, schedule: Schedule, parameters: Mapping[str, Any]) -> Schedule:
        return replace(
            schedule, **to_stored(parameters, is_exact=self._context.replica.command_version > versions.FIRST)
        )

    async def _has_schedules(self, project: str, definition: str) -> bool:
        async with self._context.replica.reader.snapshot() as snapshot:
            sql = f"{_SCHEDULES} WHERE project = ? AND definition = ? LIMIT 1"
            return await snapshot.row(sql, (project, definition)) is not None

    async def _view(self, snapshot: Snapshot, row: Row, *, count: int = 1) -> dict[str, Any]:
        schedule: Schedule = codec.from_json(Schedule, row["spec"])
        last = await snapshot.row(_FIRES, (row["id"], _END_OF_TIME, 1))
        since = max(row["decided_until"], wire.now_ms() - 1)
        return {
            "id": row["id"],
            "name": row["name"],
            "project": row["project"],
            "definition": None if row["definition"].endswith(_WITHOUT_DOCUMENT) else row["definition"],
            "action": row["action"],
            "start_node": row["start_node"],
            "owner": row["owner"],
            "cron": schedule.cron,
            "timezone": schedule.timezone,
            "overlap": schedule.overlap,
            "catch_up": {
                "mode": schedule.catch_up, "limit": schedule.limit, "window_s": schedule.window_ms / 1000,
            },
            "jitter_s": schedule.jitter_ms / 1000,
            "is_once": schedule.is_once,
            "with": dict(schedule.parameters),
            "is_enabled": bool(row["is_enabled"]),
            "paused_reason": row["paused_reason"],
            "next": _next_times(schedule, since, count) if row["is_enabled"] else [],
            "last": None if last is None else _fire(last),
            "created_at": rfc3339(row["created_at"]),
            "changed_at": rfc3339(row["at"]),
        }  # fmt: skip


#: Ends the `definition` of a schedule that was set without a document: its own name, then this. No name of a definition
#: ends in a space, so the two cannot be confused.
_WITHOUT_DOCUMENT: Final = " (by hand) "
_SCHEDULES: Final = """
SELECT id, project, name, definition, owner, is_enabled, paused_reason, decided_until, created_at, at, spec, action,
  start_node FROM schedule
"""
_FIRES: Final = """
SELECT fire.nominal, fire.until, fire.count, fire.outcome, fire.run_id, fire.at, fire.reason, run.name, run.number,
  run.state
FROM fire LEFT JOIN run ON run.id = fire.run_id
WHERE fire.schedule_id = ? AND fire.nominal < ? ORDER BY fire.nominal DESC LIMIT ?
"""


def _next_times(schedule: Schedule, since: int, count: int) -> list[str | None]:
    """The next nominal times, without jitter."""
    try:
        timer = Timer.of(schedule, 0.0)
    except CronError:  # this machine does not know the time zone
        return []
    times: list[str | None] = []
    at: int | None = since
    while len(times) < count and at is not None:
        at = next_after(timer.cron, timer.zone, at)
        if at is not None:
            times.append(rfc3339(at))
    return times


def may_have_triggers(submission: Submission) -> bool:
    """Whether a submission might contain triggers. A quick check by words: most documents have none of them."""
    return submission.action is None and any(word in submission.text for word in ("crontab", "schedule", "after"))


def _overridden(given: Mapping[str, Any], schedules: Mapping[str, Schedule]) -> list[dict[str, Any]]:
    """Warnings about given parameters for which a schedule has values of its own."""
    return [
        finding_view(
            Finding(
                severity="warning", code="no-effect", path=f"with.{name}", hint="change it in the file", line=0,
                message=f"the schedule {own!r} keeps the value that its own 'with' gives {name!r}",
            )
        )
        for own, schedule in schedules.items()
        for name in sorted(given.keys() & schedule.parameters.keys())
    ]  # fmt: skip


def _odd_steps(schedule: Schedule) -> list[dict[str, Any]]:
    """Warnings about uneven steps in a crontab, as for the crontab of a document."""
    return [
        finding_view(
            Finding(severity="warning", code=ODD_STEP, message=one.message, hint=one.hint, path="schedule.cron")
        )
        for one in remarks_on(parse_cron(schedule.cron))
    ]


def _refuse_invalid_name(name: str) -> None:
    if (problem := problem_of_name(name)) is not None:
        raise PistageError(Code.INVALID, f"the name of the schedule {problem}", hint="give it another name")


async def _required(snapshot: Snapshot, project: str, name: str) -> Row:
    row = await snapshot.row(f"{_SCHEDULES} WHERE project = ? AND name = ?", (project, name))
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no schedule {name[:100]!r}", hint="pistage cron ls lists them")
    return row


def _fire(row: Row) -> dict[str, Any]:
    run = None
    if row["run_id"] is not None:
        run = {"id": row["run_id"], "name": row["name"], "number": row["number"], "state": row["state"]}
    return {
        "nominal": rfc3339(row["nominal"]),
        "until": rfc3339(row["until"]),
        "count": row["count"],
        "outcome": row["outcome"],
        "reason": row["reason"],
        "run": run,
        "at": rfc3339(row["at"]),
    }
