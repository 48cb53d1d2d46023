"""Tests of `.after`, and of the fields of `.schedule` that only templates have."""

from datetime import datetime
from typing import Any

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.errors import PistageError
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import library

HEAD = "name: Report\nafter: Load\nimage: alpine\n"
UPSTREAM = {"run": "r1", "with": {"day": "2026-03-01"}}
ACTIONS = library(
    {
        "Free": "name: Free\nimage: alpine\nrun: echo {{ .day }}\n",
        "Typed": "name: Typed\nimage: alpine\ninputs: {day: {type: date, required: true}}\nrun: echo {{ .day }}\n",
    }
)


def plan_with(body: str, **options: Any) -> Plan:
    return build_plan(HEAD + body, actions=ACTIONS, **options).plan


@pytest.mark.parametrize(("upstream", "day"), [(UPSTREAM, "2026-03-01"), (None, "none")])
def test_variable_gets_the_upstream_value_or_its_default(upstream: Any, day: str) -> None:
    plan = plan_with("env: {DAY: \"{{ .after.with.day | default('none') }}\"}\nrun: env\n", upstream=upstream)
    assert (plan.tasks[0].first_step().env, plan.tasks[0].first_step().parameters) == ({"DAY": day}, ())


@pytest.mark.parametrize(
    "body",
    [
        "run: echo {{ .after.with.day }}",
        "with: {day: '{{ .after.with.day }}'}\nrun: echo {{ .day | q }}",
        "env: {BASH_ENV: '{{ .after.with.day }}'}\nrun: env",
        "tasks: {a: {image: '{{ .after.with.day }}', run: env}}",
        "tasks: {a: {matrix: {d: ['{{ .after.with.day }}']}, run: env}}",
        "tasks: {a: {call: Free, with: {day: '{{ .after.with.day }}'}}}",
        "tasks: {a: {dep: Free, with: {day: '{{ .after.with.day }}'}}}",
    ],
)
def test_upstream_text_cannot_select_code(body: str) -> None:
    assert "free-text" in {one.code for one in lint_pipeline(HEAD + body, actions=ACTIONS).errors}
    with pytest.raises(PistageError, match="chosen by the upstream run"):
        plan_with(body, upstream=UPSTREAM)


def test_typed_input_of_an_action_accepts_upstream_text() -> None:
    body = "tasks: {a: {when: .after.run != '', dep: Typed, with: {day: '{{ .after.with.day }}'}}}"
    assert plan_with(body, keeps_parameters=True).tasks
    assert plan_with(body, upstream=UPSTREAM).tasks[0].first_step().script == "echo 2026-03-01"


def test_unknown_field_is_refused_when_the_trigger_is_registered() -> None:
    with pytest.raises(PistageError, match=r"there is no '\.after\.inputs"):
        plan_with("env: {A: '{{ .after.inputs.day }}'}\nrun: env", keeps_parameters=True)


def test_parameter_hides_the_upstream_run() -> None:
    plan = plan_with("with: {after: {run: own}}\nrun: echo {{ .after.run }}", upstream=UPSTREAM)
    assert plan.tasks[0].first_step().script == "echo own"


def test_downstream_runs_get_defaults_but_no_secrets() -> None:
    body = "inputs: {key: {secret: true}, day: {default: x}}\nwith: {a: 'a{{ .key }}', b: ['{{ .key }}']}\nrun: env"
    assert plan_with(body, parameters={"key": "hunter22"}, has_parameters=True).parameters == {"day": "x"}


@pytest.mark.parametrize(
    ("now", "script"), [("2026-03-02T00:29+01:00", "sun true"), ("2026-03-02T00:30+01:00", "sun false")]
)
def test_date_is_the_latest_until_the_next_scheduled_time(now: str, script: str) -> None:
    time = ScheduledTime(at="2026-03-01T00:30:00+01:00", timezone="Europe/Berlin", cron="30 0 * * *")
    now_ms = int(datetime.fromisoformat(now).timestamp()) * 1000
    plan = plan_with("run: '{{ .schedule.weekday }} {{ .schedule.is_latest }}'", scheduled=time, now_ms=now_ms)
    assert plan.tasks[0].first_step().script == script


@pytest.mark.parametrize("source", [".after.with.day", ".payload", ".git.message"])
def test_an_output_is_trusted_like_its_step_whatever_text_the_step_reads(source: str) -> None:
    text = f"""{{name: P, image: alpine, tasks: {{
      a: {{env: {{TEXT: '{{{{ {source} }}}}'}}, outputs: [image], run: choose}},
      b: {{needs: a, image: '{{{{ .needs.a.outputs.image }}}}', secrets: {{KEY: key}}, run: x}}}}}}"""
    options = {
        ".after.with.day": {"upstream": UPSTREAM},
        ".payload": {"parameters": {"payload": "other/image"}, "foreign": ["payload"]},
        ".git.message": {"commit": a_commit(text, message="other/image")},
    }[source]
    assert build_plan(text, actions=ACTIONS, **options).plan.tasks[1].late
