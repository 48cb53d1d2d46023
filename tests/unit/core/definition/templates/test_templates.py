"""Tests of the `{{ … }}` templates in pipeline files: syntax, rendered values, and limits on time and size."""

import time

import pytest

from pistage.core.definition.templates.filters import FILTERS
from pistage.core.definition.templates.template import is_template, parse_template, render
from pistage.core.definition.templates.values import Fuel, Number, TemplateError, Value
from tests.support.core.definition.documents import only_step, script_of

SECONDS_MAX = 30

NAMES: dict[str, Value] = {
    "repo": "git@x:a/b.git",
    "a": {"b": Number("1.50"), "c": {"d": ["x", Number("2")]}},
    "yes": True,
    "no": False,
    "n": Number("007"[2:]),
    "big": Number("1e3"),
    "list": ["x", Number("2"), True],
    "quote": "it's",
    "empty": "",
    "text_false": "false",
    "braces": "{{ .repo }}",
}


def rendered(text: str) -> str:
    return render(parse_template(text), NAMES, Fuel())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{{ .repo }}", "git@x:a/b.git"),
        ("{{.repo}}", "git@x:a/b.git"),
        ("a {{- .repo -}} b", "agit@x:a/b.gitb"),
        ("{{ repo }}", "git@x:a/b.git"),
        ("{{ .a.b }}", "1.50"),
        ("{{ a.c.d[1] }}", "2"),
        ("{{ .a['b'] }}", "1.50"),
        ("{{ .yes }} {{ .no }}", "true false"),
        ("{{ .n + 1 }} {{ .n - 1 }} {{ -.n }}", "8 6 -7"),
        ("{{ .big }}", "1e3"),
        ("{{ .list }}", '["x", 2, true]'),
        ("{{ .a }}", '{"b": 1.50, "c": {"d": ["x", 2]}}'),
        ("{{ .a | tojson }}", '{"b": 1.50, "c": {"d": ["x", 2]}}'),
        ("{{ .quote | q }}", "'it'\"'\"'s'"),
        ("{{ .empty | q }}", "''"),
        ("{{ .repo | upper | lower | replace('git', 'hg') }}", "hg@x:a/b.hg"),
        ("{{ .missing | default('x') }} {{ .a.z | d(.repo) }}", "x git@x:a/b.git"),
        ("{{ .empty | default('x') }}{{ .empty | default('x', true) }}", "x"),
        ("{{ .missing is defined }} {{ .repo is defined }} {{ .missing is undefined }}", "false true true"),
        ("{{ .list | join(', ') }} {{ .list | length }} {{ .list | first }} {{ .list | last }}", "x, 2, true 3 x true"),
        ("{{ 'a b  c' | split | join('-') }} {{ 'a,b' | split(',') | last }}", "a-b-c b"),
        ("{{ '5' | int + 1 }} {{ '5.9' | int }} {{ '0x1f' | int }} {{ 3 | float }}", "6 5 31 3.0"),
        ("{{ ' x ' | trim }} {{ 'x y' | title }} {{ 'xY' | capitalize }} {{ 5 | string }}", "x X Y Xy 5"),
        ("{{ 'a' ~ 1 ~ .yes }} {{ 'a' + 'b' }}", "a1true ab"),
        ("{{ 1 if .yes else 2 }}{{ 'x' if .no }}", "1"),
        ("{{ .n == 7 and .n > 6 and not .no or .missing }}", "true"),
        ("{{ 1 < 2 < 3 }} {{ 'x' in .list }} {{ 'y' not in .list }} {{ 'b' in .a }}", "true true true true"),
        ("{% if .yes %}a{% elif .no %}b{% else %}c{% endif %}", "a"),
        ("{% if .no %}a{% elif .n == 7 %}b{% else %}c{% endif %}", "b"),
        ("{% if .text_false %}a{% else %}c{% endif %}", "c"),
        ("{% if .yes %}{% if .no %}x{% endif %}y{% endif %}", "y"),
        ("a\n{%- if .yes -%} b {%- endif -%}\nc", "abc"),
        ("{% raw %}{{ .ID }} {% if %}{% endraw %}", "{{ .ID }} {% if %}"),
        ("{{ '{{' }} {{ \"a }} .b %}\" }}", "{{ a }} .b %}"),
        ("{{ 'a.b .c' }}", "a.b .c"),
        ("{{ .braces }}", "{{ .repo }}"),
    ],
)
def test_templates_render_as_expected(text: str, expected: str) -> None:
    assert rendered(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "${VAR}",
        "$(date)",
        "${#array[@]}",
        "${VAR%%.*}",
        "${VAR%}",
        "{%s}",
        "printf '{%d}'",
        "{a,b}",
        "awk '{ print }'",
        "{# not a comment #}",
        "{ {",
        "} }",
        "}}",
        "%}",
        "{%",
    ],
)
def test_templates_leave_shell_syntax_alone(text: str) -> None:
    assert not is_template(text)
    assert script_of(text) == text


def test_a_script_keeps_its_last_newline_and_its_indentation() -> None:
    text = "name: a\nimage: alpine\nrun: |\n  {{ .x }}\n    b\n\nwith: {x: 1}\n"
    assert only_step(text).script == "1\n  b\n"


def test_rendered_values_are_never_rendered_again() -> None:
    assert script_of("echo {{ .x | raw }}", x="{{ .y }} {% if %}") == "echo {{ .y }} {% if %}"
    text = "name: a\nimage: alpine\nrun: echo {{ .y | raw }}\nwith: {y: '{{ .x }}'}\n"
    assert only_step(text, x="{{ .z }}").script == "echo {{ .z }}"


@pytest.mark.parametrize(
    ("value", "written"),
    [
        (8, "8"),
        (1.5, "1.5"),
        (True, "true"),
        (False, "false"),
        ("08", "08"),
        ([1, "a"], '[1, "a"]'),
        ({"a": 1}, '{"a": 1}'),
    ],
)
def test_python_values_render_like_values_from_a_file(value: object, written: str) -> None:
    assert script_of("{{ .x | raw }}", x=value) == written


@pytest.mark.parametrize(
    "number", ["8", "08", "1.50", "1e3", "0x1F", "0o14", ".5", "+1", "-0", "12:30:00", "2024-01-01"]
)
def test_numbers_render_as_written(number: str) -> None:
    assert (
        only_step(f"name: a\nimage: alpine\nrun: sleep {{{{ .x }}}}\nwith: {{x: {number}}}\n").script
        == f"sleep {number}"
    )


BOMBS = [
    "{{ 'a' * 100000000 }}",
    "{{ 10 ** 10 ** 10 }}",
    "{{ '%1000000000d' % 1 }}",
    "{{ 'a' | center(1000000000) }}",
    "{{ '%9999999d' | format(1) }}",
    "{{ 'a' | indent(999999999) }}",
    "{{ range(1000000000) | list }}",
    "{% for a in range(10 ** 9) %}x{% endfor %}",
    "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}",
    "{% set x = 'a' %}",
    "{% include '/etc/passwd' %}",
    "{% import 'os' as os %}",
    "{{ cycler('a').next() }}",
    "{{ lipsum(10000) }}",
    "{{ ''.__class__.__mro__[1].__subclasses__() }}",
    "{{ self.__init__.__globals__ }}",
    "{{ 'aaaaaaaaaa'" + "| replace('a', 'aaaaaaaaaa')" * 12 + " }}",
    "{{ '" + "a" * 1000 + "'" + "| replace('a', '" + "b" * 1000 + "') | replace('b', '" + "c" * 1000 + "') }}",
    "{{ " + "(" * 1000 + "1" + ")" * 1000 + " }}",
    "{{ " + "[" * 1000 + "]" * 1000 + " }}",
    "{{ " + "not " * 5000 + "1 }}",
    "{{ " + "-" * 5000 + "1 }}",
    "{{ 1" + " + 1" * 5000 + " }}",
    "{{ a" + ".b" * 5000 + " }}",
    "{{ 'a'" + " | upper" * 5000 + " }}",
    "{{ 1" + " if 1 else 1" * 1000 + " }}",
    "{{ " + "9" * 10000 + " }}",
    "{{ '" + "\\'" * 20000,
    "{{ " + "\"a'" * 10000,
    "{% if 1 %}" * 2000,
    "{{ {'a': 1} }}",
    "{{ [1, 2][::1] }}",
    "{{ 'a'.join }}",
    "{{ .repo['x'] }}",
    "{{ '\\N{BULLET}' }}",
    "{{ 'a' | map('upper') | list }}",
    "{{ .list | sum }}",
    "{{ .repo is callable }}",
    "{{ .repo | q(*.list) }}",
    "{{ .repo | default(boolean=true) }}",
]


@pytest.mark.parametrize("text", BOMBS, ids=lambda text: text[:40])
def test_expensive_or_unsafe_template_is_rejected_quickly(text: str) -> None:
    started = time.process_time()
    with pytest.raises(TemplateError) as caught:
        rendered(text)
    assert caught.value.message
    assert time.process_time() - started < SECONDS_MAX


def test_the_output_of_templates_is_limited_for_each_value_and_the_plan() -> None:
    half = "x" * 2**19
    one = parse_template("{{ .x }}")
    assert len(render(one, {"x": half}, Fuel())) == 2**19
    with pytest.raises(TemplateError, match="more than 1048576 bytes"):
        render(parse_template("{{ .x }}{{ .x }}{{ .x }}"), {"x": half}, Fuel())
    fuel = Fuel()
    with pytest.raises(TemplateError, match="in total"):
        for _ in range(100):
            render(one, {"x": half}, fuel)


def test_matches_searches_for_a_regular_expression() -> None:
    assert rendered("{{ .repo | matches('a/[a-z][.]') }} {{ .repo | matches('^a') }}") == "true false"
    with pytest.raises(TemplateError, match="the pattern of the filter 'matches'"):
        rendered("{{ .repo | matches('(') }}")


@pytest.mark.parametrize(
    ("pattern", "size", "calls"), [("a[ab]{1000}c", 100_000, 1), ("(?i)[" + r"\PL" * 300 + "]", 0, 3)]
)
def test_matches_is_charged_for_repetitions_and_unicode_classes(pattern: str, size: int, calls: int) -> None:
    with pytest.raises(TemplateError, match="in total"):
        render(parse_template("{{ .x | matches(.p) }}" * calls), {"x": "a" * size, "p": pattern}, Fuel())


def test_template_work_without_output_is_limited() -> None:
    with pytest.raises(TemplateError, match="in total"):
        render(parse_template("{{ .x | upper | lower | length }}" * 1000), {"x": "x" * 2**17}, Fuel())


def test_filters_use_up_the_work_budget_in_proportion_to_their_output() -> None:
    for name, apply in FILTERS.items():
        for value in ("ß" * 1000, "'" * 1000, "\u0390" * 1000, "\x00" * 1000):
            if name in ("int", "float", "join", "replace", "starts_with", "ends_with", "matches"):
                continue
            produced = apply(Fuel(), value)
            if isinstance(produced, str) and len(produced) > len(value):
                with pytest.raises(TemplateError):
                    apply(Fuel(len(produced) // 6), value)  # JSON escapes a character to at most six
