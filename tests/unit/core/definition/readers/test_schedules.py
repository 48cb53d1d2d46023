"""Tests of parsing a pipeline file's `schedule` key, which runs the pipeline on a cron schedule.

`catch_up` decides which times missed during an outage are run later (`last` or `all`), and `overlap` what happens while
the previous run is still active.
"""

import pytest

from pistage.core.cron import CatchUp, Overlap, Schedule
from pistage.core.definition import lint_pipeline, parse_schedule
from pistage.errors import PistageError
from tests.support.core.definition.documents import plan_of

HEAD = "name: night\nimage: busybox\nrun: echo\n"


def schedules_of(schedule: str, head: str = HEAD) -> dict[str, Schedule]:
    found = lint_pipeline(f"{head}schedule: {schedule}\n", actions=None)
    assert not found.findings
    return dict(found.schedules)


def faults_of(schedule: str, head: str = HEAD) -> list[tuple[str, str, str]]:
    found = lint_pipeline(f"{head}schedule: {schedule}\n", actions=None)
    return [(one.code, one.path, one.message) for one in found.errors]


def test_a_schedule_may_be_just_a_crontab() -> None:
    assert schedules_of("'0 2 * * *'") == {"night": Schedule(cron="0 2 * * *")}


def test_a_schedule_can_set_every_key() -> None:
    said = (
        "{cron: '@daily', timezone: Asia/Shanghai, overlap: cancel-old, jitter: 90s, enabled: false, once: true,"
        " catch_up: {mode: last, limit: 5, window: 2h}, with: {n: 3, list: [a, true, null], text: '1.50'}}"
    )
    assert schedules_of(said, f"{HEAD}with: {{n: 1, list: [], text: ''}}\n") == {
        "night": Schedule(
            cron="@daily",
            timezone="Asia/Shanghai",
            overlap=Overlap.CANCEL_OLD,
            catch_up=CatchUp.LAST,
            limit=5,
            window_ms=7_200_000,
            jitter_ms=90_000,
            is_once=True,
            is_enabled=False,
            parameters={"n": 3, "list": ["a", True, None], "text": "1.50"},
        )
    }


def test_several_schedules_get_different_names() -> None:
    said = "['0 2 * * *', {cron: '0 3 * * *'}, {name: late, cron: '0 4 * * *'}]"
    assert {name: one.cron for name, one in schedules_of(said).items()} == {
        "night": "0 2 * * *",
        "night-2": "0 3 * * *",
        "late": "0 4 * * *",
    }


def test_catch_up_mode_defaults_to_last() -> None:
    (one,) = schedules_of("{cron: '@daily', catch_up: {window: 1d}}").values()
    assert (one.catch_up, one.window_ms) == (CatchUp.LAST, 86_400_000)


@pytest.mark.parametrize(
    ("catch_up", "limit", "hours"),
    [
        ("all", 1_000, 168),
        ("{mode: all}", 1_000, 168),
        ("{mode: all, limit: 100}", 100, 168),
        ("{mode: all, window: 1d}", 1_000, 24),
        ("{mode: all, limit: 100, window: 1d}", 100, 24),
    ],
)
def test_catch_up_all_defaults_to_queueing_and_the_widest_limits(catch_up: str, limit: int, hours: int) -> None:
    (one,) = schedules_of(f"{{cron: '@hourly', catch_up: {catch_up}}}").values()
    assert one.overlap is Overlap.QUEUE
    assert (one.catch_up_bounds[0], one.catch_up_bounds[1] // 3_600_000) == (limit, hours)


@pytest.mark.parametrize(
    ("keys", "more", "said"),
    [
        ("catch_up: all, overlap: skip", "", "overlap: skip skips"),
        ("catch_up: all, overlap: cancel-old", "", "overlap: cancel-old cancels"),
        ("catch_up: all", "concurrency: {group: g, overflow: refuse}", "overflow: refuse skips"),
        ("catch_up: all", "concurrency: {group: g, overflow: cancel-old}", "overflow: cancel-old cancels"),
        ("catch_up: all, once: true", "", "only the oldest"),
        ("catch_up: {mode: all, limit: 1}", "", "only the latest"),
        ("catch_up: {mode: all, window: 2h}", "", "window is too short"),
    ],
)
def test_lint_warns_of_settings_that_undo_catch_up_all(keys: str, more: str, said: str) -> None:
    (found,) = lint_pipeline(f"{HEAD}schedule: {{cron: '@daily', {keys}}}\n{more}\n", actions=None).findings
    assert (found.severity, found.code, found.line) == ("warning", "drops-times", 4)
    assert said in found.message and "catch_up: last" in str(found.hint)


@pytest.mark.parametrize("cron", ["@daily", "@monthly", "0 0 12 1 1 ? 2040"])
def test_catch_up_all_with_a_queueing_group_gets_no_warning(cron: str) -> None:
    assert list(schedules_of(f"{{cron: '{cron}', catch_up: all}}", f"{HEAD}concurrency: g\n")) == ["night"]


def test_schedules_do_not_change_the_plan() -> None:
    assert plan_of(HEAD) == plan_of(f"{HEAD}schedule: '@daily'\n")


@pytest.mark.parametrize(
    ("schedule", "code", "path", "message"),
    [
        ("5", "wrong-kind", "schedule", "schedule must be a crontab, a mapping with 'cron', or a list of them"),
        ("{timezone: UTC}", "no-cron", "schedule", "the schedule has no 'cron'"),
        ("'61 * * * *'", "bad-cron", "schedule", "61"),
        ("'0 0 31 2 *'", "bad-cron", "schedule", ""),
        ("{cron: '@daily', timezone: Mars/Olympus}", "bad-timezone", "schedule.timezone", "Mars/Olympus"),
        ("{cron: '@daily', overlap: maybe}", "wrong-kind", "schedule.overlap", "schedule.overlap"),
        ("{cron: '@daily', catch_up: some}", "wrong-kind", "schedule.catch_up", "schedule.catch_up"),
        ("{cron: '@daily', catch_up: {limit: 0}}", "", "schedule.catch_up.limit", "catch_up.limit"),
        ("{cron: '@daily', catch_up: {window: 8d}}", "", "schedule.catch_up.window", "at most 168 h"),
        ("{cron: '@daily', jitter: soon}", "", "schedule.jitter", "schedule.jitter"),
        ("{cron: '@daily', with: {n: [.nan]}}", "bad-number", "schedule.with", "nan cannot be stored"),
        ("{cron: '@daily', with: {n: 1e999}}", "bad-number", "schedule.with", "inf cannot be stored"),
        ("{cron: '@daily', with: {n: {m: 99999999999999999999}}}", "bad-number", "schedule.with", "more than 64 bits"),
        ("{cron: '@daily', with: 5}", "wrong-kind", "schedule.with", "schedule.with"),
        ("{cron: '@daily', enabled: 'yes'}", "wrong-kind", "schedule.enabled", "true or false"),
        ("[{cron: '@daily'}, {name: night, cron: '@hourly'}]", "same-name", "schedule[1]", "two schedules called"),
    ],
)
def test_schedule_errors_have_their_path(schedule: str, code: str, path: str, message: str) -> None:
    ((found_code, found_path, found_message),) = faults_of(schedule)
    assert found_path == path and message in found_message
    assert found_code == code or not code


def test_all_errors_in_a_schedule_are_reported_at_once() -> None:
    assert len(faults_of("[{cron: 'x', timezone: y}, {overlap: z}, 7]")) == 5


def test_a_crontab_with_a_misleading_step_is_accepted_with_a_warning() -> None:
    found = lint_pipeline(f"{HEAD}schedule: '*/90 * * * *'\n", actions=None)
    assert [(one.severity, one.code, one.path) for one in found.findings] == [("warning", "odd-step", "schedule")]
    assert found.schedules == {"night": Schedule(cron="*/90 * * * *")}
    assert parse_schedule({"cron": "*/90 * * * *"}) == Schedule(cron="*/90 * * * *")


def test_the_number_of_schedules_is_limited() -> None:
    crons = ", ".join(f"{{name: s{n}, cron: '@daily'}}" for n in range(21))
    assert [code for code, *_ in faults_of(f"[{crons}]")] == ["too-many-schedules"]


def test_overlap_and_a_concurrency_group_exclude_each_other() -> None:
    head = f"{HEAD}concurrency: deploy\n"
    assert [code for code, *_ in faults_of("{cron: '@daily', overlap: queue}", head)] == ["overlap-and-concurrency"]
    assert schedules_of("{cron: '@daily'}", head)


def test_schedule_is_valid_only_at_the_top_level() -> None:
    found = lint_pipeline(
        "name: a\nuses:\n  g:\n    steps: [{image: i, run: x}]\n    schedule: '@daily'\n", actions=None
    )
    assert [(one.code, one.path) for one in found.errors] == [("misplaced-key", "uses.g.schedule")]


def test_parse_schedule_accepts_the_same_keys_as_the_file() -> None:
    assert parse_schedule({"cron": "@daily", "with": {"n": 1}}) == Schedule(cron="@daily", parameters={"n": 1})
    with pytest.raises(PistageError) as refused:
        parse_schedule({"cron": "x", "overlap": "y"})
    assert len(refused.value.details["findings"]) == 2
