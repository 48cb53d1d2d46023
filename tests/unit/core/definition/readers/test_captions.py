"""Tests of a run's caption, the short label that distinguishes it in lists of runs.

It consists of the pipeline's `title` and the supplied parameters, and never shows a secret.
"""

import random
from typing import Any

import pytest

from pistage.core import codec, limits
from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.field_versions import versions_in
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import Plan
from pistage.core.values.lines import short_line
from tests.support.core.definition.documents import refused

HEAD = "name: Sales\nimage: alpine\nrun: 'true'\n"


def planned(text: str, given: dict[str, Any] | None = None, **how: Any) -> Plan:
    how = {"has_caption": True, "names_secrets": True} | how
    return build_plan(HEAD + text, actions=lambda _: None, parameters=given, **how).plan


def test_caption_has_the_title_and_supplied_parameters_only() -> None:
    plan = planned(
        "title: 'Sales of {{ .day }} in {{ .shop }}'\nwith: {day: today, shop: all, n: 1}", {"day": "{{ x }}", "n": [1]}
    )
    assert plan.caption == Caption(title="Sales of {{ x }} in all", parameters={"day": "{{ x }}", "n": "[1]"})
    assert plan.refused("no").caption == plan.caption
    assert planned("").caption is None


def test_older_masters_get_a_plan_without_a_caption() -> None:
    assert max(versions_in(planned("title: x"))) == 5
    assert max(versions_in(planned("title: x", has_caption=False))) == 1


@pytest.mark.parametrize("value", ["hunter2-of-tests", "", {"from_secret": "key"}])
def test_a_secret_input_is_not_in_a_caption(value: object) -> None:
    plan = planned("inputs: {key: {secret: true}, day: {}}", {"key": value, "day": "monday"})
    assert plan.caption == Caption(parameters={"day": "monday"})
    assert "hunter2" not in codec.to_json(Plan, plan)


def test_a_parameter_with_a_stored_secret_inside_is_not_in_a_caption() -> None:
    assert planned("with: {db: {}}", {"db": {"password": {"from_secret": "key"}}}).caption is None


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("inputs: {key: {secret: true}}\ntitle: '{{ .key | upper }}'", "secret-value"),
        ("inputs: {key: {secret: true}}\nwith: {made: 'x{{ .key }}'}\ntitle: '{{ .made }}'", "secret-value"),
        ("title: '{{ .needs.build.outputs.x }}'", "late-value"),
        ("title: '{{ oh'", "bad-template"),
        ("title: [a]", "wrong-kind"),
        ("title: 'Use {{ .braces }} here'", "missing-parameter"),
    ],
)
def test_invalid_title_is_refused_unless_the_file_is_stored(text: str, code: str) -> None:
    given = {"key": "hunter2-of-tests"} if "key" in text else {}
    assert [one["code"] for one in refused(HEAD + text, None, given)] == [code]
    made = build_plan(HEAD + text, actions=lambda _: None, parameters=given, has_caption=True, is_stored=True)
    assert [(one.severity, one.code) for one in made.findings] == [("warning", code)]
    assert made.plan.caption is None


def test_lint_names_the_parameters_that_a_title_needs() -> None:
    assert lint_pipeline(HEAD + "title: '{{ .day }}'", actions=None).parameters_needed == ("day",)


def test_caption_size_is_limited() -> None:
    caption = planned("title: '{{ .p00 }}'", {f"p{n:02}": "x" * 5_000 for n in range(30)}).caption
    assert caption is not None and caption.title == "x" * (limits.TITLE_CHARS_MAX - 1) + "…"
    assert caption.parameters == {f"p{n:02}": "x" * 99 + "…" for n in range(10)}
    assert caption.parameters_left_out == 20


def test_any_text_becomes_one_short_printable_line() -> None:
    assert short_line("a\x1b[2J\r\nb\u202e c\0", 20) == "a [2J b c"
    assert short_line("a" + " " * 100 + "b", 10) == "a…"
    rng = random.Random(1)
    for _ in range(500):
        text = "".join(rng.choices("ab \n\t\0\x1b\x7f\x9b\u2028\u202e\ud800夜", k=rng.randrange(60)))
        line = short_line(text, 10)
        assert line.isprintable() and len(line) <= 10 and short_line(line, 10) == line
