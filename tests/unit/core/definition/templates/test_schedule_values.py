"""Tests of dates in pipelines: the `.schedule` template values, which give a run's scheduled time, and `date` inputs.

They include date arithmetic and parsing. An occurrence is one scheduled time of a cron schedule.
"""

import random
from datetime import date, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from pistage.core.cron import Schedule, days
from pistage.core.definition import build_plan, inputs_schema, lint_pipeline
from pistage.core.plans.plan import Plan, Step
from pistage.core.plans.transforms import without_date
from pistage.errors import PistageError
from tests.support.core.definition.documents import library

NIGHT = "name: N\nimage: i\nschedule: {cron: '30 0 * * *', timezone: Europe/Berlin}\n"
DAY = NIGHT + "inputs: {day: {type: date, default: '{{ .schedule.date }}'}}\nrun: load {{ .day }}\n"
NOW = int(datetime.fromisoformat("2026-03-29T22:10:00Z").timestamp() * 1000)
BERLIN = Schedule(cron="30 2 * * *", timezone="Europe/Berlin")


def plan_of(text: str, actions: dict[str, str] | None = None, **given: Any) -> Plan:
    return build_plan(text, actions=library(actions or {}), now_ms=NOW, **given).plan


def step_of(text: str, actions: dict[str, str] | None = None, **given: Any) -> Step:
    return next(plan_of(text, actions, **given).tasks[0].steps())


def test_unscheduled_run_uses_the_current_time_in_the_schedule_zone() -> None:
    run = "run: x {{ .schedule.date }} {{ .schedule.at }} {{ .schedule.previous }}."
    step = step_of(NIGHT + run)
    assert (step.script, step.parameters) == ("x 2026-03-30 2026-03-30T00:10:00+02:00 2026-03-29T00:30:00+01:00.", ())
    assert step_of(f"name: N\n{run}").script == "x 2026-03-29 2026-03-29T22:10:00Z ."
    found = lint_pipeline(NIGHT + run, actions=None)
    assert (found.findings, found.parameters_needed) == ((), ())


def test_plan_stores_the_scheduled_time_only_if_it_is_used() -> None:
    time = days.time_of(BERLIN, "s", days.parse_scheduled_time(BERLIN, "2026-01-02"))
    assert plan_of(NIGHT + "run: x", scheduled=time).scheduled is None
    action = {"A": "name: A\nrun: x {{ .schedule.date }}"}
    assert step_of(NIGHT + "uses: {a: {dep: A}}", action, scheduled=time).script == "x 2026-01-02"
    for body in (
        "uses: {a: {dep: A}}",
        "run: x $PISTAGE_SCHEDULE_DATE",
        "uses: {a: {when: .schedule.date > '2', run: x}}",
    ):
        assert plan_of(NIGHT + body, action, scheduled=time).scheduled == time


def test_a_parameter_called_schedule_keeps_its_meaning() -> None:
    assert step_of("name: N\nwith: {schedule: {date: own}}\nrun: x {{ .schedule.date }}").script == "x own"
    assert step_of("name: N\nrun: x {{ .schedule.at }}", parameters={"schedule": {"at": "given"}}).script == "x given"
    assert step_of("name: N\nrun: x {{ .schedule | default('none') }}").script == "x none"


def test_lint_reports_unknown_fields_and_unrendered_templates() -> None:
    (wrong,) = lint_pipeline(NIGHT + "run: x {{ .schedule.date }} {{ .schedule.day }}", actions=None).errors
    assert (wrong.message, wrong.hint) == (
        "there is no '.schedule.day'",
        ".schedule has at, date, previous, weekday, is_latest",
    )
    text = "name: N\nschedule: {cron: '@daily', with: {d: '{{ .schedule.date }}'}}\nrun: x {{ .d | q }}"
    assert "literal-template" in [one.code for one in lint_pipeline(text, actions=None).findings]


def test_the_default_of_an_input_can_be_the_date() -> None:
    assert step_of(DAY).script == "load 2026-03-30"
    assert step_of(DAY, parameters={"day": "2024-02-29"}).script == "load 2024-02-29"
    assert lint_pipeline(DAY, actions=None).findings == ()
    assert inputs_schema(DAY)["properties"] == {"day": {"type": "string", "format": "date"}}


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (".schedule.date - 1", "2026-03-29"),
        (".schedule.date + 2", "2026-04-01"),
        ("2 + .schedule.date - .back", "2026-03-01"),
        (".day - 30", "2026-02-28"),
        (".schedule.at - 1", "2026-03-29T00:10:00+02:00"),
        (".schedule.date + '.csv'", "2026-03-30.csv"),
    ],
)
def test_days_are_added_to_dates(expression: str, expected: str) -> None:
    text = DAY.replace("{{ .day }}", f"{{{{ {expression} }}}} {{{{ .day }}}}") + "with: {back: 31}"
    assert step_of(text).script == f"load {expected} 2026-03-30"
    assert lint_pipeline(text, actions=None).errors == ()


@pytest.mark.parametrize(("default", "day"), [("previous", "03-29"), ("date - 7", "03-23"), ("at+2", "04-01")])
def test_a_date_input_defaults_to_any_value_of_the_schedule(default: str, day: str) -> None:
    text = DAY.replace(".schedule.date", f".schedule.{default}")
    assert (step_of(text).script, lint_pipeline(text, actions=None).findings) == (f"load 2026-{day}", ())


@pytest.mark.parametrize(
    "body",
    [
        "run: x {{ .schedule.date - .schedule.date }}",
        "run: x {{ .schedule.date - '1d' }}",
        "run: x {{ .schedule.date + 0.5 }}",
        "run: x {{ .schedule.date + 99999999999 }}",
        "run: x {{ 1 - .schedule.date }}",
        "with: {d: '{{ .schedule.date }}'}\nrun: x {{ .d - 1.5 }}",
        "inputs: {d: {type: integer, default: '{{ .schedule.date }}'}}\nrun: x {{ .d }}",
        "inputs: {d: {type: date, default: '{{ .schedule.date - 1 - 1 }}'}}\nrun: x {{ .d }}",
    ],
)
def test_lint_rejects_invalid_date_arithmetic(body: str) -> None:
    assert lint_pipeline(NIGHT + body, actions=None).errors
    with pytest.raises(PistageError):
        plan_of(NIGHT + body)


@pytest.mark.parametrize(("days", "codes"), [("1", []), ("'1d'", ["bad-template"]), (".d", ["bad-template"])])
def test_lint_checks_arithmetic_on_a_required_date(days: str, codes: list[str]) -> None:
    text = f"name: N\nimage: i\ninputs: {{d: {{type: date, required: true}}}}\nrun: x {{{{ .d - {days} }}}}"
    found = lint_pipeline(text, actions=None)
    assert ([one.code for one in found.findings], found.parameters_needed) == (codes, ("d",))


def test_lint_accepts_a_pattern_that_only_some_dates_match() -> None:
    assert lint_pipeline(DAY.replace("type: date", "pattern: '.*-30'"), actions=None).errors == ()


@pytest.mark.parametrize("day", ["2026-02-29", "2026-1-2", "20260102", 20260102, "2026-01-02; id", "2026-W01-1", ""])
def test_anything_but_a_calendar_date_is_refused(day: object) -> None:
    with pytest.raises(PistageError, match="must be a date"):
        plan_of(DAY, parameters={"day": day})


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Sao_Paulo", "Australia/Lord_Howe", "Pacific/Kiritimati"])
@pytest.mark.parametrize(("cron", "per_day"), [("30 2 * * *", 1), ("0 0 * * *", 1), ("15 6,23 * * *", 2)])
def test_occurrences_in_a_range_cover_exactly_its_local_days(zone: str, cron: str, per_day: int) -> None:
    schedule, year = Schedule(cron=cron, timezone=zone), [date(2018, 1, 1) + timedelta(days=n) for n in range(365)]
    before, end = days.bounds_of(schedule, year[0], year[-1])
    slots = list(days.slots_between(schedule, before, end))
    local = [datetime.fromtimestamp(slot.nominal / 1000, ZoneInfo(zone)).date() for slot in slots]
    assert local == [slot.day for slot in slots] == [day for day in year for _ in range(per_day)]
    assert [slot.since for slot in slots] + [end + 1] == [before + 1] + [slot.until for slot in slots]


def test_scheduled_time_parses_from_a_date_local_time_or_instant() -> None:
    gap = {
        days.parse_scheduled_time(BERLIN, text) for text in ("2026-03-29", "2026-03-29T02:30", "2026-03-29T01:00:00Z")
    }
    assert [days.local_time(at, BERLIN.timezone) for at in gap] == ["2026-03-29T03:00:00+02:00"]
    with pytest.raises(PistageError, match="no time at 2026-03-01T04:00") as refusal:
        days.parse_scheduled_time(BERLIN, "2026-03-01T04:00")
    assert refusal.value.hint == "specify a scheduled time, such as 2026-03-01T02:30:00+01:00"
    with pytest.raises(PistageError, match="several times on 2026-03-01"):
        days.parse_scheduled_time(Schedule(cron="@hourly"), "2026-03-01")


def test_random_input_is_a_scheduled_time_or_is_rejected() -> None:
    rng, named = random.Random(1), 0
    for _ in range(2_000):
        chars = list(rng.choice(["2026-10-25T02:30:00+02:00", "1970-01-01T00:00+23:59", "2199-12-31", "2026-03-01"]))
        for _ in range(rng.randrange(3)):
            chars[rng.randrange(len(chars))] = rng.choice(["", *"0129-:TZ+. \0é"])
        try:
            at = days.parse_scheduled_time(BERLIN, "".join(chars))
        except PistageError:
            continue
        named += 1
        assert days.local_time(at, BERLIN.timezone)[11:16] in {"02:30", "03:00"}
    assert named > 100


def test_schedule_variables_are_inlined_into_the_script_for_older_masters() -> None:
    named, other = (without_date(plan_of(f"{NIGHT}run: x {word}")) for word in ("$PISTAGE_SCHEDULE_DATE", "y"))
    assert (named.scheduled, other.scheduled, next(other.tasks[0].steps()).script) == (None, None, "x y")
    assert " PISTAGE_SCHEDULE_DATE=2026-03-30 " in next(named.tasks[0].steps()).script
