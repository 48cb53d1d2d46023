"""Reader for the cron schedules of a pipeline file: `schedule`, or `crontab` in pipeline JSON."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

from pistage.core import limits
from pistage.core.cron import (
    CatchUp,
    CronError,
    Overlap,
    Schedule,
    cron_step_warnings,
    next_after,
    parse_cron,
    times_between,
    zone_named,
)
from pistage.core.cron.schedules import CAUGHT_UP_MAX, JITTER_MAX_MS, WINDOW_MAX_MS, default_bounds
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    choice_field,
    count_field,
    map_field,
    measure_field,
    name_field,
    text_field,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.schedule_values import reads_schedule
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.core.trigger_settings import problem_of_stored
from pistage.core.values.durations import seconds_of
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode
from pistage.core.values.parameters import value_of
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen

#: The code of the warning about a misleading step in a cron expression.
ODD_STEP: Final = "odd-step"
#: The code of the warning that `catch_up: all` will not run every missed time, because another setting discards some.
DROPS_TIMES: Final = "drops-times"
_SKIPS: Final = "skips a time if the previous run has not ended"
_CANCELS: Final = "cancels the runs of all missed times except the last"
_YEAR_1970_MS: Final = 0
_YEAR_2200_MS: Final = 7_258_118_400_000  # cron expressions do not fire after this
_TIMES_SAMPLED: Final = 20
_EXPECTED = "a crontab, a mapping with 'cron', or a list of them"

Schedules = dict[str, Schedule]

CATCH_UP: Final = level_of(
    "catch_up",
    KeySpec("mode", "Which missed runs to start later.", schemas.choice(CatchUp), default="last", example="all"),
    KeySpec(
        "limit",
        "The maximum number of missed runs to start.",
        schemas.count(CAUGHT_UP_MAX, 1),
        default_text="1,000 with `all`",
        example=10,
    ),
    KeySpec(
        "window",
        "The maximum age of a missed run.",
        schemas.delay(WINDOW_MAX_MS),
        default_text="`7d` with `all`, and `1d` with `last`",
        example="2d",
    ),
)
SCHEDULE: Final = level_of(
    "a schedule",
    KeySpec("name", "The schedule's name.", schemas.name(), default_text="the pipeline's name", example="nightly"),
    KeySpec("cron", "A cron expression.", schemas.text(), example="30 2 * * *"),
    KeySpec("timezone", "The time zone of `cron`.", schemas.text(), default="UTC", example="Europe/Berlin"),
    KeySpec(
        "overlap",
        "What happens if a run of the schedule has not ended.",
        schemas.choice(Overlap),
        default_text="`skip`, or `queue` with `catch_up: all`",
        example="cancel-old",
    ),
    KeySpec(
        "catch_up",
        "Which missed runs to start later.",
        schemas.any_of(schemas.choice(CatchUp), schemas.mapping(CATCH_UP)),
        default="none",
        example="last",
    ),
    KeySpec(
        "jitter",
        "The maximum delay; each schedule keeps its own.",
        schemas.delay(JITTER_MAX_MS),
        default=0,
        example="5m",
    ),
    KeySpec("with", "Parameters of its runs.", {"type": "object"}, example={"region": "eu"}),
    KeySpec("enabled", "Whether the schedule is enabled.", schemas.boolean(), default=True, example=False),
    KeySpec("once", "Whether the schedule starts only one run.", schemas.boolean(), default=False, example=True),
)


def schedules_schema() -> Schema:
    one = schemas.any_of(schemas.text(), schemas.mapping(SCHEDULE, "cron"))
    return schemas.one_or_many(one, limits.SCHEDULES_OF_DEFINITION_MAX)


def schedules_field(
    report: DocumentReport, node: Node | None, name: str, *, has_group: bool, group: Concurrency | None = None
) -> Schedules:
    """Read the schedules of the pipeline `name`, keyed by schedule name.

    An unnamed schedule takes the pipeline's name, followed by a number unless it is the first. Set `has_group` if the
    pipeline has a concurrency `group`, which then controls overlapping runs.
    """
    if node is None:
        return {}
    items = node.items if isinstance(node, ListNode) else (node,)
    if len(items) > limits.SCHEDULES_OF_DEFINITION_MAX:
        report.error(
            node,
            "too-many-schedules",
            f"there are {len(items)} schedules; a pipeline file has at most {limits.SCHEDULES_OF_DEFINITION_MAX}",
            "split it up",
        )
        return {}
    schedules: Schedules = {}
    for number, item in enumerate(items, 1):
        schedule_name = _name_in(report, item) or (name if number == 1 else f"{name}-{number}")
        if schedule_name in schedules:
            message = f"there are two schedules called '{schedule_name}'"
            report.error(item, "same-name", message, "give each a 'name' of its own")
        elif (schedule := _read_schedule(report, item, has_group)) is not None:
            schedules[schedule_name] = schedule
            if (dropped := dropped_times(schedule, group)) is not None:
                report.warn(item, DROPS_TIMES, *dropped)
    return schedules


def dropped_times(schedule: Schedule, group: Concurrency | None) -> tuple[str, str] | None:
    """Return a warning and a hint if another setting stops `catch_up: all` from running every missed time.

    An example is `limit: 1`. The conflicting setting can be in the schedule or in `group`, the pipeline's
    `concurrency`. Return None if there is no conflict.
    """
    if schedule.catch_up is not CatchUp.ALL:
        return None
    if group is not None and group.overflow is not Overflow.QUEUE:
        effect = _SKIPS if group.overflow is Overflow.REFUSE else _CANCELS
        cause = f"overflow: {group.overflow} {effect}"
        fix = "write overflow: queue in 'concurrency'"
    elif group is None and schedule.overlap is not Overlap.QUEUE:
        effect = _SKIPS if schedule.overlap is Overlap.SKIP else _CANCELS
        cause = f"overlap: {schedule.overlap} {effect}"
        fix = "remove 'overlap' to queue the runs"
    elif schedule.is_once:
        cause = "once: true runs only the oldest one"
        fix = "remove 'once'"
    elif schedule.limit == 1:
        cause = "limit: 1 runs only the latest one"
        fix = "remove 'limit'"
    elif schedule.window_ms < WINDOW_MAX_MS and schedule.window_ms < _shortest_gap_ms(schedule):
        cause = "its window is too short to contain two scheduled times"
        fix = "remove 'window'"
    else:
        return None
    return f"catch_up: all should run every missed time, but {cause}", f"{fix}, or write catch_up: last"


def crontab_field(root: MapNode, report: DocumentReport) -> Schedule | None:
    """Read the schedule in pipeline JSON's `crontab`, or return None. With `runOnce`, it fires only once."""
    is_once = boolean_field(report, root.get("runOnce"), "runOnce")
    timing = _read_timing(report, root.get("crontab"), root.get("timezone"), "crontab")
    return None if timing is None else Schedule(cron=timing.cron, timezone=timing.timezone, is_once=is_once)


class _Timing(Frozen):
    """A valid cron expression and time zone."""

    cron: str
    timezone: str


class _CatchUpRule(Frozen):
    """Which missed runs to start later."""

    mode: CatchUp
    limit: int  # their maximum number
    window_ms: int  # their maximum age


def _name_in(report: DocumentReport, item: Node) -> str | None:
    node = item.get("name") if isinstance(item, MapNode) else None
    return None if node is None else name_field(report, node, item, "schedule.name")


def _read_schedule(report: DocumentReport, node: Node, has_group: bool) -> Schedule | None:
    match node:
        case MapNode():
            return _read_mapping(report, node, has_group)
        case ScalarNode(kind=ScalarKind.TEXT):
            timing = _read_timing(report, node, None, "schedule")
            return None if timing is None else Schedule(cron=timing.cron, timezone=timing.timezone)
        case _:
            wrong_kind(report, node, "schedule", _EXPECTED, "for example, write schedule: '0 2 * * *'")
            return None


def _read_mapping(report: DocumentReport, node: MapNode, has_group: bool) -> Schedule | None:
    check_keys(report, node, SCHEDULE)
    if node.get("cron") is None:
        report.error(node, "no-cron", "the schedule has no 'cron'", "for example, write cron: '0 2 * * *'")
    if has_group and node.get("overlap") is not None:
        report.error(
            node.entries["overlap"],
            "overlap-and-concurrency",
            "the concurrency group of the pipeline already controls overlapping runs",
            "remove either 'overlap' or 'concurrency'",
        )
    overlap = choice_field(report, node.get("overlap"), "schedule.overlap", Overlap)
    catch_up = _read_catch_up(report, node.get("catch_up"))
    jitter_ms = _ms_field(report, node.get("jitter"), "schedule.jitter", JITTER_MAX_MS) or 0
    parameters = _read_parameters(report, node.get("with"))
    is_enabled = boolean_field(report, node.get("enabled"), "schedule.enabled", default=True)
    is_once = boolean_field(report, node.get("once"), "schedule.once")
    timing = _read_timing(report, node.get("cron"), node.get("timezone"), "schedule.cron")
    if timing is None:
        return None
    return Schedule(
        cron=timing.cron,
        timezone=timing.timezone,
        overlap=overlap or (Overlap.QUEUE if catch_up.mode is CatchUp.ALL else Overlap.SKIP),
        catch_up=catch_up.mode,
        limit=catch_up.limit,
        window_ms=catch_up.window_ms,
        jitter_ms=jitter_ms,
        is_once=is_once,
        is_enabled=is_enabled,
        parameters=parameters,
    )


def _read_parameters(report: DocumentReport, node: Node | None) -> dict[str, Any]:
    """Read a schedule's `with`, the parameters of its runs."""
    with_node = map_field(report, node, "schedule.with")
    if with_node is None:
        return {}
    parameters = {name: value_of(value) for name, value in with_node.entries.items()}
    if (problem := problem_of_stored(parameters)) is not None:
        report.error(with_node, "bad-number", f"in schedule.with, {problem}", "put it in quotes")
    if reads_schedule(with_node):
        message = "schedule.with is used literally: the template in it is not rendered"
        report.slip(
            with_node,
            "literal-template",
            message,
            "move it to the pipeline's 'with', or to an input's default",
            effect="",
        )
    if len(dumps(parameters)) > limits.SCHEDULE_WITH_BYTES_MAX:
        report.error(
            with_node,
            "too-large",
            f"schedule.with has more than {limits.SCHEDULE_WITH_BYTES_MAX} bytes of JSON",
            "let the run fetch its data itself",
        )
    return parameters


def _read_timing(report: DocumentReport, cron: Node | None, timezone: Node | None, label: str) -> _Timing | None:
    """Read a schedule's cron expression and time zone. If either is invalid, report an error and return None."""
    written = text_field(report, cron, label)
    zone = text_field(report, timezone, "timezone") or "UTC"
    is_zone = _is_valid(report, timezone, "bad-timezone", zone_named, zone)
    if cron is None or written is None:
        return None
    is_cron = _is_valid(report, cron, "bad-cron", parse_cron, written)
    if not is_cron or not is_zone:
        return None
    if next_after(parse_cron(written), zone_named(zone), _YEAR_1970_MS) is None:
        report.error(cron, "bad-cron", f"the crontab '{written}' matches no date", "check its year field")
    for warning in cron_step_warnings(parse_cron(written)):
        report.warn(cron, ODD_STEP, warning.message, warning.hint)
    return _Timing(cron=written, timezone=zone)


def _is_valid(report: DocumentReport, node: Node | None, code: str, read: Callable[[str], object], text: str) -> bool:
    """Return whether the parser `read` accepts `text`, and report its error at `node`. An absent node is valid."""
    if node is None:
        return True
    try:
        read(text)
    except CronError as error:
        report.error(node, code, error.message, error.hint)
        return False
    return True


def _read_catch_up(report: DocumentReport, node: Node | None) -> _CatchUpRule:
    """Read `catch_up`, which is a mode or a mapping."""
    if isinstance(node, MapNode):
        check_keys(report, node, CATCH_UP)
        mode = choice_field(report, node.get("mode"), "catch_up.mode", CatchUp) or CatchUp.LAST
        limit = count_field(report, node.get("limit"), "catch_up.limit", CAUGHT_UP_MAX, least=1)
        window_ms = _ms_field(report, node.get("window"), "catch_up.window", WINDOW_MAX_MS)
        if node.get("mode") is None and limit is not None and limit > 1:
            message = "'limit' has no effect: without 'mode', only the last missed time runs"
            report.slip(node.keys["limit"], "no-effect", message, "add mode: all", effect="")
        default_limit, default_ms = default_bounds(mode)
        runs_max = limit or default_limit
        age_max_ms = default_ms if window_ms is None else window_ms
        if mode is CatchUp.ALL and (runs_max, age_max_ms) == default_bounds(CatchUp.NONE):
            # Release 0.3.0 stored exactly these bounds as the defaults of `all`, so `Schedule.catch_up_bounds` replaces
            # them. Here the user has asked for them, so add 1 ms to keep them from being replaced.
            age_max_ms += 1
        return _CatchUpRule(mode=mode, limit=runs_max, window_ms=age_max_ms)
    mode = choice_field(report, node, "schedule.catch_up", CatchUp) or CatchUp.NONE
    default_limit, default_ms = default_bounds(mode)
    return _CatchUpRule(mode=mode, limit=default_limit, window_ms=default_ms)


def _shortest_gap_ms(schedule: Schedule) -> int:
    """Return the shortest interval between the first times of a schedule, or 0 if it has only one time."""
    times = times_between(parse_cron(schedule.cron), zone_named("UTC"), _YEAR_1970_MS, _YEAR_2200_MS, _TIMES_SAMPLED)
    return min((later - earlier for earlier, later in pairwise(times)), default=0)


def _ms_field(report: DocumentReport, node: Node | None, label: str, most_ms: int) -> int | None:
    def parse(text: str) -> int | None:
        seconds = seconds_of(text)
        return round(seconds * 1000) if seconds is not None and 0 <= seconds * 1000 <= most_ms else None

    expected = f"a duration of at most {most_ms // 3_600_000} h"
    return measure_field(report, node, label, parse, expected=expected, sample="90s")
