"""Tests that `lint` reports likely mistakes in a pipeline file's conditions, keys and commands, without false alarms.

A stored file, which the server accepted earlier, gets only warnings so that it keeps running.
"""

import json

import pytest

from pistage.core.definition import lint_pipeline


def found_in(text: str, **how: bool) -> list[tuple[str, str]]:
    return [
        (one.severity, one.message) for one in lint_pipeline(f"name: a\nimage: i\n{text}", actions=None, **how).findings
    ]


def with_condition(when: str) -> str:
    inputs = {
        "b": {"default": "main"},
        "e": {"enum": ["staging", "production"], "required": True},
        "tags": {"type": "list", "default": ["a"]},
    }
    run = "x {{ .b | q }} {{ .e }} {{ .tags | q }}"
    return f"inputs: {json.dumps(inputs)}\nrun: {run}\nwhen: {json.dumps(when)}\n"


ODD = [
    (with_condition(".e != 'prod'"), "'prod' is not a valid value"),
    (with_condition(".e in ['staging', 'prod']"), "'prod' is not a valid value"),
    (with_condition(".b != ['main', 'master']"), "compared to a list"),
    (with_condition(".b == ['main', 'master']"), "compared to a list"),
    (with_condition(".b not in ['main' 'master']"), "nothing between them"),
    (with_condition(".b not in ['main, master']"), "a single string"),
    (with_condition(".b != 'main' or .e == 'staging' or .b != 'master'"), "'!=' is always true"),
    (with_condition(".b == 'main' and .b == 'master'"), "'==' is never true"),
    (with_condition("'.b == main'"), "quoted twice"),
    (with_condition(".b == ('main' or 'master')"), "only the first"),
    (with_condition(".b == 'release/*'"), "is not a wildcard"),
    ("uses:\n  a: {run: x}\n  b: {env: {A: 1, needs: a}, run: y}\n", "'needs' is inside 'env'"),
    ("uses:\n  a: [{env: {when: .d == true}, run: y}]\n", "'when' is inside 'env'"),
    ("uses:\n  a: {env: {when: failure}, steps: [{run: y}]}\n", "'when' is inside 'env'"),
    ("uses:\n  a: [{with: {when: .d == true}, run: 'y {{ .when }}'}]\n", "'when' is inside 'with'"),
    ("uses:\n  a: {run: x}\n  tell: {run: y, when: failure}\n", "never runs"),
    ("uses:\n  a: {run: x}\n  clean: {when: always, steps: [{run: y}]}\n", "starts immediately"),
    ("uses:\n  a: {run: x, matrix: {e: [staging, production], exclude: [{e: prod}]}}\n", "nothing is excl"),
    ("command: echo build && exit 1\n", "does not run in a shell"),
    ("command: echo a > f\n", "does not run in a shell"),
]
MEANT = [
    *map(
        with_condition,
        [
            ".e != 'production'",
            ".e == ''",
            ".tags != ['a', 'b']",
            ".b != 'main' or .e != 'staging'",
            ".b == '*'",
            ".b != 'main' and .b != 'master'",
            ".b == (.e or 'main')",
            "'a b' in .b",
            ".b in ['a, b', 'c']",
            "'yes'",
            '.b == "it\'s" or .b == \'a "b" "c"\'',
        ],
    ),
    "uses:\n  a: {run: x}\n  b: {env: {needs: nothing, when: .later}, run: y}\n",
    "uses:\n  a: [{with: {when: always}, run: 'y {{ .when }}'}]\n",
    "uses:\n  a: {run: x}\n  tell: {run: y, when: failure, needs: a}\n",
    "uses:\n  first: {run: x, when: always}\n  b: {run: y, needs: first}\n",
    "with: {l: [a]}\nuses:\n  a: {run: x, matrix: {e: '{{ .l }}', n: [1, 2], exclude: [{e: prod, n: '2'}]}}\n",
    "with: {a: b}\ncommand: sh -c 'a && b > c' {{ .a | upper }}\n",
    "command: [test, a, '>', b]\n",
]


@pytest.mark.parametrize(("text", "said"), ODD)
def test_likely_mistake_is_reported_but_only_warns_in_stored_files(text: str, said: str) -> None:
    ((found, message),) = found_in(text)
    assert (found, said in message) == ("error", True), message
    assert found_in(text, is_stored=True) == [("warning", message)]


@pytest.mark.parametrize("text", MEANT)
def test_plausible_construct_is_not_reported(text: str) -> None:
    assert found_in(text) == []
