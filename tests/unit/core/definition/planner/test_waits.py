"""Tests of how `wait` is planned and refused."""

from datetime import datetime

import pytest

from pistage.core.definition.planner.planning import build_plan, lint_pipeline
from pistage.core.definition.source.library import ActionText
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.waits import Wait
from pistage.errors import PistageError

EVENING = ScheduledTime(at="2026-03-28T22:00:00+01:00", timezone="Europe/Berlin")
RUNS = "wait: {runs: Orders, timeout: 1h}"


def pipeline(task: str, other: str = "run: x") -> str:
    return f"name: P\nimage: busybox\nwith: {{v: 2m}}\ntasks: {{a: {{{task}}}, b: {{needs: a, {other}}}}}"


def until(text: str) -> Wait:
    return Wait(until=round(datetime.fromisoformat(text).timestamp() * 1000))


@pytest.mark.parametrize(
    ("task", "wait"),
    [
        ("wait: '{{ .v }}'", Wait(duration_s=120)),
        (RUNS, Wait(runs=("Orders",), duration_s=3600)),
        ("wait: {every: 5m, timeout: 1h}, run: x", Wait(every_s=300, duration_s=3600)),
        ("wait: {until: 22:00}", until("2026-03-28T21:00Z")),
        ("wait: {until: '6:00'}", until("2026-03-29T04:00Z")),
        ("wait: {until: '02:30'}", until("2026-03-29T01:00Z")),  # the clocks skip this time
        ("wait: {until: '{{ .schedule.date }}T06:00'}", until("2026-03-28T05:00Z")),
        ("wait: {until: '2026-05-01T06:00-04:00'}", until("2026-05-01T10:00Z")),
    ],
)
def test_each_form_is_planned(task: str, wait: Wait) -> None:
    assert not lint_pipeline(pipeline(task), actions={}.get).findings
    assert build_plan(pipeline(task), actions={}.get, scheduled=EVENING).plan.tasks[0].wait == wait


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (pipeline("wait: true"), "a duration"),
        (pipeline("wait: [Orders]"), "a duration"),
        (pipeline("wait: 91d"), "to 90d"),
        (pipeline("wait: {}"), "exactly one"),
        (pipeline("wait: {runs: A, until: '06:00'}"), "exactly one"),
        (pipeline("wait: {runs: A}"), "requires a 'timeout'"),
        (pipeline("wait: {runs: [], timeout: 1h}"), "1 to 20"),
        (pipeline("wait: {until: '25:00'}"), "a time of day"),
        (pipeline("wait: {until: '06:00', timeout: 1h}"), "no effect"),
        (pipeline("wait: {every: 1m, timeout: 1h}"), "needs a step"),
        (pipeline("wait: {every: 1s, timeout: 9h}, run: x"), "20000 times"),
        (pipeline("wait: 1m, outputs: [x]"), "without steps"),
        (pipeline("wait: 1m, run: x, deploys: prod"), "cannot deploy"),
        (pipeline("wait: 1m, run: x, reuse: true"), "it has 'wait'"),
        (pipeline("dep: Other"), "has 'wait'"),
        (pipeline("run: x, outputs: [x]", "wait: '{{ .needs.a.outputs.x }}'"), "run"),
        (pipeline(RUNS, "run: 'echo {{ .needs.a.runs.Orders.run }}'"), "run"),
        (pipeline(RUNS, "run: x, env: {A: '{{ .needs.a.runs.Orders.id }}'}"), "there is no"),
        (pipeline("wait: 1m", "run: x, env: {A: '{{ .needs.a.runs.Orders.run }}'}"), "does not name"),
    ],
)
def test_mistakes_are_errors(text: str, message: str) -> None:
    actions = {"Other": ActionText(name="Other", version=1, text=pipeline("wait: 1m"))}
    errors = [one.message for one in lint_pipeline(text, actions=actions.get).findings if one.severity == "error"]
    assert any(message in one for one in errors), errors


@pytest.mark.parametrize(
    "note",
    [
        "wait: {until: healthy}",
        "wait: true",
        "wait: [db]",
        "wait: {url: '{{ .u }}'}",
        "waits: 1",
        "call: me",
        "calls: 2",
    ],
)
@pytest.mark.parametrize(
    "shape",
    [
        "tasks: {a: {run: x, %s}}",
        "tasks: {a: {steps: [{run: x}], deploys: prod, %s}}",
        "tasks: {a: [{run: x, %s}]}",
        "tasks: {a: {run: x}}\n%s",
        "run: x\n%s",
    ],
)
def test_notes_that_earlier_releases_ignored_stay_warnings_in_stored_files(shape: str, note: str) -> None:
    text = f"name: P\nimage: busybox\n{shape}"
    planned = build_plan(text % note, actions={}.get, is_stored=True)
    assert (planned.plan, len(planned.findings)) == (build_plan(text % "", actions={}.get).plan, 1)
    assert lint_pipeline(text % note, actions={}.get).errors


@pytest.mark.parametrize(
    "task",
    [
        "run: x, wait: {runs: A}",
        "run: x, wait: {until: '25:00'}",
        "run: x, wait: {until: healthy, every: 5s}",
        "run: x, wait: 91d",
        "run: x, wait: 1m, deploys: prod",
        "run: x, wait: 1m, reuse: true",
        "run: x, wait: {run: y}",
        f"steps: [{{run: x, {RUNS}}}]",
        f"run: x, {RUNS.replace('wait', 'waits')}",
    ],
)
def test_a_faulty_wait_is_ignored_only_in_a_stored_file(task: str) -> None:
    assert lint_pipeline(pipeline(task), actions={}.get).errors
    planned = build_plan(pipeline(task), actions={}.get, is_stored=True)
    assert planned.plan.tasks[0].wait is None and planned.findings


def test_a_stored_file_keeps_its_wait_and_checks_its_parameters() -> None:
    for value in ("2m", "'{{ .v }}'"):
        text = pipeline(f"wait: {value}, run: x, reuse: false")
        assert build_plan(text, actions={}.get, is_stored=True).plan.tasks[0].wait == Wait(duration_s=120)
    with pytest.raises(PistageError, match="a duration"):
        build_plan(text, actions={}.get, is_stored=True, parameters={"v": "soon"})


@pytest.mark.parametrize(("wait", "if_stored"), [("wait: 1m", "warning"), (RUNS, "error")])
def test_dep_drops_only_a_delay_and_only_in_a_stored_file(wait: str, if_stored: str) -> None:
    actions = {"Other": ActionText(name="Other", version=1, text=pipeline(f"{wait}, run: x"))}
    for is_stored, severity in ((False, "error"), (True, if_stored)):
        findings = lint_pipeline(pipeline("dep: Other"), actions=actions.get, is_stored=is_stored).findings
        assert [one.severity for one in findings if one.code == "nested-wait"] == [severity]
