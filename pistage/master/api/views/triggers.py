"""Converts schedules and `after` rules to their API form."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.api_types.runs import RunReference
from pistage.api_types.triggers import AfterRun, Fire, FollowedRun, FollowingDefinition, ScheduledRun, ScheduleGap
from pistage.api_types.triggers import Backfill as BackfillAnswer
from pistage.api_types.triggers import Schedule as ScheduleAnswer
from pistage.core import codec
from pistage.core.cron import CronError, Schedule, Timer, next_after
from pistage.core.cron.backfills import Backfill
from pistage.core.cron.timeline import Timeline
from pistage.core.machine.access.owners import DependentKind
from pistage.core.trigger_settings import After, AfterRule
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.api.views.stops import load_stop
from pistage.master.consensus.replica import Replica
from pistage.master.planning.scheduled import last_past_time
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import after_queries, schedule_queries
from pistage.master.state.queries.access import dependent_queries
from pistage.master.state.timestamps import rfc3339

#: The `definition` column of a schedule normally names its pipeline. A schedule that was not declared in a pipeline
#: file uses its own name plus this suffix instead. Pipeline names never end in a space, so the two cannot collide.
STANDALONE_SCHEDULE_SUFFIX: Final = " (by hand) "
_FOLLOWED_SHOWN: Final = 20
_TASKS_SHOWN: Final = 100
GAPS_SHOWN: Final = 20


async def show_schedule(
    replica: Replica, project: str, name: str, count: int = 10, gaps: int = GAPS_SHOWN
) -> ScheduleAnswer:
    """Describe a schedule for the API, including its upcoming run times and recent gaps.

    `count` is the number of upcoming run times to include. `gaps` is the number of gaps to include, where a gap is a
    period in which the schedule had no successful run.

    Raises PistageError `not_found` if the schedule does not exist.
    """
    async with replica.reader.snapshot() as snapshot:
        row = await schedule_queries.schedule(snapshot, project, name)
        view = await schedule_view(snapshot, row, count=count)
        if not gaps:
            return view
        with suppress(CronError):  # this machine does not know the time zone
            timeline = await schedule_queries.load_timeline(snapshot, row["id"], codec.from_json(Schedule, row["spec"]))
            view["gaps"] = await asyncio.to_thread(_gaps, timeline, row, gaps)
        return view


def _gaps(timeline: Timeline, row: Row, count: int) -> list[ScheduleGap]:
    periods = timeline.gaps(row["created_at"], last_past_time(row), count)
    gaps: list[ScheduleGap] = []
    for period in periods:
        time = period.scheduled_time(schedule_id="")  # only its times are shown, so it needs no id
        gaps.append({"previous": time.previous, "at": time.at, "date": time.date, "state": period.state})
    return gaps


async def schedule_view(snapshot: Snapshot, row: Row, *, count: int = 1) -> ScheduleAnswer:
    """Convert a schedule to its API form, with its next `count` times."""
    schedule: Schedule = codec.from_json(Schedule, row["spec"])
    last = await schedule_queries.fires(snapshot, row["id"], 1)
    # The next times follow those that were already processed. Subtracting 1 ms includes a time that is due right now.
    since = max(row["decided_until"], wire.now_ms() - 1)
    backfill = await schedule_queries.backfill_progress(snapshot, row["id"])
    limit, window_ms = schedule.catch_up_bounds
    # A schedule stops if the user who set it up loses their role. `stopped` is then the reason, and `stop` has the
    # details. A schedule from a repository's file stops together with that repository.
    stopped = await dependent_queries.stop_reason_of_schedule(snapshot, row)
    owned_kind = DependentKind.REPOSITORY if row["repository"] else DependentKind.SCHEDULE
    owned_name = row["repository"] or row["name"]
    is_standalone = row["definition"].endswith(STANDALONE_SCHEDULE_SUFFIX)
    return {
        "id": row["id"],
        "name": row["name"],
        "project": row["project"],
        "definition": None if row["file"] or is_standalone else row["definition"],
        "repository": row["repository"],
        "file": row["file"],
        "action": row["action"],
        "start_node": row["start_node"],
        "owner": row["owner"],
        "stopped": stopped,
        "stop": await load_stop(snapshot, owned_kind, row["project"], owned_name),
        "cron": schedule.cron,
        "timezone": schedule.timezone,
        "overlap": schedule.overlap,
        "catch_up": {"mode": schedule.catch_up, "limit": limit, "window_s": window_ms / 1000},
        "jitter_s": schedule.jitter_ms / 1000,
        "is_once": schedule.is_once,
        "with": dict(schedule.parameters),
        "is_enabled": bool(row["is_enabled"]),
        "paused_reason": displayed(row["paused_reason"]),
        "next": next_times(schedule, since, count) if row["is_enabled"] and not stopped else [],
        "last": fire_view(last[0]) if last else None,
        "backfill": None if backfill is None else backfill_view(backfill),
        "created_at": rfc3339(row["created_at"]),
        "changed_at": rfc3339(row["at"]),
    }


def backfill_view(record: Backfill) -> BackfillAnswer:
    return {
        "id": record.id,
        "owner": record.owner,
        "from": record.first_day,
        "to": record.last_day,
        "only": record.only,
        "parallel": record.parallel,
        "stop_on_failure": record.stops_on_failure,
        "state": record.state,
        "reason": displayed(record.reason),
        "total": record.total,
        "succeeded": record.started - record.failed - len(record.running),
        "failed": record.failed,
        "running": list(record.running),
        "last": record.last_at or None,
    }


def next_times(schedule: Schedule, since: int, count: int) -> list[str]:
    """Return the next `count` scheduled times after `since`, without jitter."""
    try:
        timer = Timer.of(schedule, share=0.0)  # no share of the jitter
    except CronError:  # this machine does not know the time zone
        return []
    times: list[str] = []
    previous = since
    while len(times) < count:
        at = next_after(timer.cron, timer.zone, previous)
        if at is None:  # the schedule never fires again
            break
        times.append(rfc3339(at))
        previous = at
    return times


def fire_view(row: Row) -> Fire:
    """Convert the record of a schedule's occurrence ("fire") to its API form. `nominal` is its scheduled time."""
    return {
        "nominal": rfc3339(row["nominal"]),
        "until": rfc3339(row["until"]),
        "count": row["count"],
        "outcome": row["outcome"],
        "reason": displayed(row["reason"]),
        "run": None if row["run_id"] is None else run_reference(row),
        "at": rfc3339(row["at"]),
    }


async def scheduled_run_view(snapshot: Snapshot, row: Row) -> ScheduledRun:
    """Describe a scheduled run with the states of its first tasks. One extra task shows whether there are more."""
    tasks = await schedule_queries.task_states(snapshot, row["run_id"], _TASKS_SHOWN + 1)
    return {
        "nominal": rfc3339(row["nominal"]),
        "run": run_reference(row),
        "tasks": [{"name": name, "state": state} for name, state in tasks[:_TASKS_SHOWN]],
        "has_more_tasks": len(tasks) > _TASKS_SHOWN,
    }


def run_reference(row: Row) -> RunReference:
    """Return the id, name, number and state of a run that a trigger created, for an API response."""
    return {"id": row["run_id"], "name": row["name"], "number": row["number"], "state": row["state"]}


async def show_rule(replica: Replica, project: str, name: str) -> FollowingDefinition:
    """Return the `after` rule of a pipeline. Raises PistageError `not_found` if it has none."""
    async with replica.reader.snapshot() as snapshot:
        row = await after_queries.rule(snapshot, project, name)
        if row is None:
            hint = "pistage after ls lists the rules"
            raise PistageError(Code.NOT_FOUND, f"{name[:100]!r} has no `after` rule", hint=hint)
        return await rule_view(snapshot, row, _FOLLOWED_SHOWN)


async def rule_view(snapshot: Snapshot, row: Row, count: int = 1) -> FollowingDefinition:
    """Convert an `after` rule to its API form, with its latest `count` firings."""
    rule: AfterRule = codec.from_json(AfterRule, row["spec"])
    return {
        "id": row["id"],
        "name": row["definition"],
        "project": row["project"],
        "owner": row["owner"],
        "stopped": await dependent_queries.stop_reason(
            snapshot, DependentKind.AFTER, row["project"], row["definition"], row["owner"]
        ),
        "stop": await load_stop(snapshot, DependentKind.AFTER, row["project"], row["definition"]),
        "after": [_after(after) for after in rule.afters],
        "with": dict(rule.parameters),
        "latest": [_latest(one) for one in await after_queries.followed_runs(snapshot, row["id"], count)],
        "created_at": rfc3339(row["created_at"]),
        "changed_at": rfc3339(row["at"]),
    }


def _after(after: After) -> AfterRun:
    shown: AfterRun = {"pipeline": after.pipeline, "state": after.state}
    if after.branches or after.tags:
        shown |= {"branches": list(after.branches), "tags": list(after.tags)}
    return shown


def _latest(row: Row) -> FollowedRun:
    """Describe one firing of a rule: the `ended` run that triggered it, and the `made` run that it created, if any."""
    return {
        "at": rfc3339(row["at"]),
        "after": _run(row, "ended"),
        "depth": row["depth"],
        "outcome": row["outcome"] or "due",
        "reason": displayed(row["reason"]),
        "run": None if row["made_id"] is None else _run(row, "made"),
    }


def _run(row: Row, column_prefix: str) -> RunReference:
    return {
        "id": row[f"{column_prefix}_id"],
        "name": row[f"{column_prefix}_name"],
        "number": row[f"{column_prefix}_number"],
        "state": row[f"{column_prefix}_state"],
    }
