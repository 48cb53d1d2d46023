"""Reader for `wait`, which delays a task until other runs have succeeded, a time has come, or a probe succeeds.

A probe is the task itself, which is run again `every` so often. A run's "logical date" is the date and time for which
the run was scheduled.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

from pistage.core import limits
from pistage.core.cron.days import FIRST_DAY, parse_iso_date
from pistage.core.cron.expressions import YEAR_LAST
from pistage.core.cron.zones import first_instant_at, zone_named
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, measure_field, name_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.waits import Wait
from pistage.core.values.durations import seconds_of
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode

_KINDS: Final = ("runs", "until", "every")
_DURATION: Final = schemas.duration() | {"maximum": limits.WAIT_MAX_S}
WAIT: Final = level_of(
    "a wait",
    KeySpec(
        "runs",
        "Scheduled pipelines that must succeed for this run's logical date.",
        schemas.one_or_many(schemas.text(), limits.WAIT_PIPELINES_MAX),
        example=["Orders", "Customers"],
    ),
    KeySpec(
        "date",
        "The date for which `runs` must succeed, instead of this run's logical date.",
        schemas.text(),
        example="{{ .schedule.date - 1 }}",
    ),
    KeySpec("until", "A time of day, or a date with a time.", schemas.text(), example="06:00"),
    KeySpec("every", "Run the task again after this delay if it exits with code 75.", _DURATION, example="5m"),
    KeySpec("timeout", "When the task fails, up to 90d. Required with `runs` and `every`.", _DURATION, example="4h"),
)


def wait_schema() -> Schema:
    return schemas.any_of(_DURATION, schemas.mapping(WAIT))


def has_key(node: Node | None, key: str) -> bool:
    """Return whether the value of `wait` is a mapping with this key."""
    return isinstance(node, MapNode) and node.get(key) is not None


def wait_field(report: DocumentReport, node: Node, logical: ScheduledTime) -> Wait | None:
    """Read the rendered value of `wait` for a run with this logical date. Return None if it is invalid or unknown."""
    if not isinstance(node, MapNode):
        duration_s = _seconds(report, node, "wait", least=0)
        return None if duration_s is None else Wait(duration_s=duration_s)
    check_keys(report, node, WAIT)
    kinds = [key for key in _KINDS if has_key(node, key)]
    if len(kinds) != 1:
        hint = "chain several waits with 'needs'" if kinds else "for a plain delay, write wait: 10m"
        report.error(node, "bad-wait", "'wait' takes exactly one of 'runs', 'until' and 'every'", hint)
        return None
    [kind] = kinds
    if has_key(node, "date") and kind != "runs":
        report.error(node.keys["date"], "bad-wait", f"wait.date has no effect with '{kind}'", "remove it")
    if kind == "until":
        return _for_time(report, node, logical)
    return _for_runs_or_probe(report, node, kind)


def _for_runs_or_probe(report: DocumentReport, node: MapNode, kind: str) -> Wait | None:
    """Read a wait whose `kind` is "runs" or "every". Both need a timeout."""
    if not has_key(node, "timeout"):
        report.error(node, "bad-wait", f"wait.{kind} requires a 'timeout'", "add one, such as timeout: 4h")
    timeout_s = _seconds(report, node.get("timeout"), "wait.timeout")
    runs = _pipelines(report, node.get("runs"))
    every_s = _seconds(report, node.get("every"), "wait.every")
    if timeout_s and every_s:
        probe_count = timeout_s / every_s
        if not 1 < probe_count <= limits.WAIT_PROBES_MAX:
            message = f"wait.timeout must be longer than wait.every, and at most {limits.WAIT_PROBES_MAX} times as long"
            report.error(node, "bad-wait", message, "change one of them")
    date = _date(report, node.get("date"))
    if not timeout_s or not (runs or every_s):
        return None
    return Wait(runs=runs, every_s=every_s or 0.0, duration_s=timeout_s, date=date)


def _date(report: DocumentReport, node: Node | None) -> str:
    def parse(text: str) -> str | None:
        day = parse_iso_date(text)
        return text if day is not None and FIRST_DAY.year <= day.year <= YEAR_LAST else None

    expected = f"a date from {FIRST_DAY.year} to {YEAR_LAST}"
    sample = "'{{ .schedule.date - 1 }}'"
    return measure_field(report, node, "wait.date", parse, expected=expected, sample=sample) or ""


def _seconds(report: DocumentReport, node: Node | None, label: str, least: int = 1) -> float | None:
    def parse(text: str) -> float | None:
        seconds = seconds_of(text)
        return seconds if seconds is not None and least <= seconds <= limits.WAIT_MAX_S else None

    return measure_field(report, node, label, parse, expected=f"a duration from {least}s to 90d", sample="10m")


def _pipelines(report: DocumentReport, node: Node | None) -> tuple[str, ...]:
    if node is None:
        return ()
    items = node.items if isinstance(node, ListNode) else (node,)
    if not 0 < len(items) <= limits.WAIT_PIPELINES_MAX:
        message = f"wait.runs must name 1 to {limits.WAIT_PIPELINES_MAX} pipelines, not {len(items)}"
        report.error(node, "bad-wait", message, "for example, write runs: [Orders, Customers]")
        return ()
    known = (one for one in items if not (isinstance(one, ScalarNode) and one.is_unknown))
    names = (name_field(report, one, node, "wait.runs") for one in known)
    return tuple(dict.fromkeys(name for name in names if name))


def _for_time(report: DocumentReport, node: MapNode, logical: ScheduledTime) -> Wait | None:
    if has_key(node, "timeout"):
        report.error(node.keys["timeout"], "bad-wait", "wait.timeout has no effect with 'until'", "remove it")
    expected = "a time of day, or a date with a time"
    sample = "'06:00' or 2026-03-01T06:00"
    until = measure_field(
        report, node.get("until"), "wait.until", lambda text: _instant(text, logical), expected=expected, sample=sample
    )
    return None if until is None else Wait(until=until)


def _instant(text: str, logical: ScheduledTime) -> int | None:
    """Convert a time to milliseconds since the epoch, or return None if it is invalid.

    A time of day means its first occurrence at or after the run's logical time. For a run that is scheduled for 22:00,
    `06:00` is the next morning.
    """
    try:
        time_of_day = re.fullmatch(r"([0-9]{1,2}):([0-9]{2})(?::([0-9]{2}))?", text)  # 6:00 or 06:00:30
        if time_of_day:
            hour, minute, second = time_of_day.groups(default="0")
            start = datetime.fromisoformat(logical.at).replace(tzinfo=None)
            moment = datetime.combine(start, time(int(hour), int(minute), int(second)))
            if moment < start:
                moment += timedelta(days=1)
        else:
            moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    if not 1970 <= moment.year < 9999:
        return None
    if moment.tzinfo is not None:
        return round(moment.timestamp() * 1000)
    # The time is local to the schedule's zone. `first_instant_at` takes it as seconds, counted as if it were UTC.
    wall_clock_s = int(moment.replace(tzinfo=UTC).timestamp())
    return 1000 * first_instant_at(zone_named(logical.timezone), wall_clock_s)
