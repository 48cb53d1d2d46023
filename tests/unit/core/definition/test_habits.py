"""Spellings of other CI tools that have exactly one meaning in Pistage."""

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from tests.support.core.definition.documents import plan_of

CACHE = "paths: [~/.npm], key: npm"


def text_of(task: str = "run: x", on: str = "push") -> str:
    return (
        f"name: T\nimage: i\non: {on}\nwith: {{t: true, f: false}}\ntasks: {{a: {{run: x}}, b: {{needs: a, {task}}}}}"
    )


def task_of(task: str, **options):
    return build_plan(text_of(task), actions=lambda _: None, **options).plan.tasks[1]


@pytest.mark.parametrize(
    ("habit", "own"),
    [
        ("{push: {branches: [main]}, pull_request: {branches: main}}", "{push: main, pull_request: main}"),
        ("{push: {branches: [main], tags: ['v*']}}", "{push: main, tag: 'v*'}"),
        ("{push: {tags: ['v*']}}", "{tag: 'v*'}"),
        (
            "{push: '{a,b}', paths: ['*.{ts,tsx}', '!{a,b}{,c}']}",
            "{push: [a, b], paths: ['*.ts', '*.tsx', '!a', '!ac', '!b', '!bc']}",
        ),
    ],
)
def test_triggers_mean_the_same(habit: str, own: str) -> None:
    found, expected = (lint_pipeline(text_of(on=one), actions=None) for one in (habit, own))
    assert (found.findings, found.events) == ((), expected.events)


@pytest.mark.parametrize(
    ("condition", "when", "runs"),
    [
        (".t && .f", "success", False),
        (".t||.f&&.f", "success", True),
        ("'a&&b' | length == 4", "success", True),
        ("failure()", "failure", True),
        ("always() && .f", "always", False),
        ("failure() && (.f || .t)", "failure", True),
    ],
)
def test_conditions_mean_the_same(condition: str, when: str, runs: bool) -> None:
    task = task_of(f'run: x, when: "{condition}"')
    assert (task.when, task.skip_reason is None) == (when, runs)


@pytest.mark.parametrize("is_stored", [False, True])
def test_cache_of_a_task_spans_its_steps(is_stored: bool) -> None:
    expected = task_of(f"steps: [{{run: x, cache: {{{CACHE}, save: task}}}}, {{run: y}}]")
    assert task_of(f"cache: {{{CACHE}}}, steps: [{{run: x}}, {{run: y}}]", is_stored=is_stored) == expected


@pytest.mark.parametrize("cache", ["npm", "{paths: [a]}", "{paths: [../a], key: k}"])
def test_invalid_cache_of_a_task_does_not_break_a_stored_file(cache: str) -> None:
    assert task_of(f"cache: {cache}, steps: [{{run: x}}]", is_stored=True) == task_of("steps: [{run: x}]")


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"on": "{push: {branches: [main], paths: [src]}}"}, "not a mapping"),
        ({"on": "{push: {tags: a}, tag: b}"}, "not a mapping"),
        ({"on": "{tag: 'v[0-9]{1,3}'}"}, "several patterns"),
        ({"on": "{push: '" + "{a,b}" * 30 + "'}"}, "patterns; it takes"),
        ({"task": "run: x, when: failure() && .f || .t"}, "calls are not allowed"),
        ({"task": f"cache: {{{CACHE}}}, steps: [{{run: x}}, {{image: j, run: y}}]"}, "in one container"),
        ({"task": f"cache: {{{CACHE}}}, steps: [{{run: x, when: .f}}, {{run: y}}]"}, "a first step without"),
    ],
)
def test_ambiguous_spellings_stay_errors(keys: dict[str, str], said: str) -> None:
    [error] = lint_pipeline(text_of(**keys), actions=None).errors
    assert said in error.message


@pytest.mark.parametrize("word", ["false", "False", "true"])
def test_a_quoted_boolean_is_a_condition(word: str) -> None:
    text = "name: P\nimage: alpine\ntasks: {a: {run: x, when: WORD}, b: [{run: x, when: WORD}]}"
    assert plan_of(text.replace("WORD", f"'{word}'")) == plan_of(text.replace("WORD", word))
