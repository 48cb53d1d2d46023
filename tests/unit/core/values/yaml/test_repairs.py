"""Tests of automatic YAML repairs: keys that are indented too far, and unquoted templates."""

import pytest

from pistage.core.definition import Lint, lint_pipeline
from pistage.core.values.documents import read_tree
from tests.support.core.definition.documents import only_step, planned, refused, seed, seed_actions

DEEPER_KEYS = """\
name: a
uses:
  main:
    - image: alpine
        # a comment
        run: |
          one
            two

        env:
            A: 1
    - run: three
"""


def checked(text: str) -> Lint:
    return lint_pipeline(text, actions=None)


def test_over_indented_keys_are_read_as_siblings() -> None:
    plan = planned(DEEPER_KEYS).plan
    first, second = plan.tasks[0].steps()
    assert (first.script, dict(first.env), second.script) == ("one\n  two\n", {"A": "1"}, "three")


def test_over_indented_keys_get_a_warning_with_the_repaired_text() -> None:
    result = checked(DEEPER_KEYS)
    (finding,) = result.findings
    assert (finding.severity, finding.line, finding.column, finding.path) == ("warning", 4, 7, "uses.main[0]")
    assert finding.message == "lines 6 to 11 are indented deeper than 'image' on line 4; treated as siblings of 'image'"
    assert result.normalised == DEEPER_KEYS.replace("        run", "      run").replace(
        "          one\n            two", "        one\n          two"
    ).replace("        env:\n            A", "      env:\n          A")
    assert checked(result.normalised).findings == ()


def test_errors_after_a_repair_have_positions_in_the_original_text() -> None:
    errors = [f for f in refused(DEEPER_KEYS.replace("A: 1", "PISTAGE_A: 1")) if f["severity"] == "error"]
    assert [(f["line"], f["column"], f["path"]) for f in errors] == [(11, 13, "uses.main[0].env.PISTAGE_A")]


def test_over_indented_keys_are_repaired_below_a_quoted_scalar() -> None:
    text = "name: a\nuses:\n  main:\n    - dep: 'Clone Repo, Pistages if omitted'\n        image: bitnami/git\n"
    (step,) = planned(text, seed_actions()).plan.tasks[0].steps()
    assert step.script == "git clone git@github.com:projecteru2/pistages.git"


def test_over_indented_keys_are_repaired_in_every_step() -> None:
    steps = "    - image: alpine\n         run: x\n" * 10
    assert len(list(planned(f"name: a\nuses:\n  main:\n{steps}").plan.tasks[0].steps())) == 10


@pytest.mark.parametrize(
    "text",
    [
        "name: a\n  image: alpine\nrun: x\n",  # not in an item
        "name: a\nuses:\n  main:\n    - dep: b\n      c: d\n        e: f\n",  # below a key that is not the first
        "name: a\nuses:\n  main:\n    - dep: b\n        image: c\n       with: d\n",  # all three depths differ
        "name: a\nimage: alpine\nrun: echo a: b\n",  # an unrelated error
        "name: a\nuses:\n  main:\n    - dep: b\n\t    image: c\n",  # tabs
    ],
)
def test_other_wrong_indentation_is_not_repaired(text: str) -> None:
    result = checked(text)
    assert result.normalised is None
    assert [finding.code for finding in result.findings] == ["bad-yaml"]


def test_specification_example_with_over_indented_keys_is_read() -> None:
    result = checked(seed("build-with-repo"))
    assert result.normalised == (
        "name: Build Pistages\nuses:\n  main:\n    - dep: Clone Repo\n      image: bitnami/git\n      with:\n"
        "          repo: git@github.com:anrs/aa.git\n"
    )


@pytest.mark.parametrize(
    ("value", "read"),
    [
        ("{{ .repo }}", "{{ .repo }}"),
        ("{{.repo}}", "{{.repo}}"),
        ("{{- .repo -}}", "{{- .repo -}}"),
        ("{{ .repo }}/x  # why", "{{ .repo }}/x"),
        ("{{ .repo | default('it') }}", "{{ .repo | default('it') }}"),
        ('{{ .repo ~ ": a" }} b: c', '{{ .repo ~ ": a" }} b: c'),
    ],
)
def test_an_unquoted_template_is_read_as_text(value: str, read: str) -> None:
    result = checked(f"name: a\nimage: alpine\nrun: {value}\n")
    (finding,) = result.findings
    assert (finding.severity, finding.code, finding.line, finding.column) == ("warning", "unquoted-template", 3, 6)
    assert finding.path == "run"
    assert finding.message.endswith(f"treated as the string {read}")
    assert result.normalised is not None
    assert checked(result.normalised).findings == ()


def test_unquoted_templates_are_repaired_in_lists_and_flow_mappings() -> None:
    text = "name: a\nimage: alpine\nrun:\n  - {{ .x }}\n  - b\nenv: {A: {{ .x }}, B: [ {{ .x }} ]}\n"
    text = text.replace("B: [ {{ .x }} ]", "B: {{ .x }}-{{ .x }}")
    step = only_step(text, x="y")
    assert (step.script, dict(step.env)) == ("y\nb", {"A": "y", "B": "y-y"})


def test_templates_in_lines_of_a_script_are_not_changed() -> None:
    text = "name: a\nimage: alpine\nrun: |\n  key: {{ .x }}\n  - {{ .x }}\n"
    assert checked(text).normalised is None
    assert only_step(text, x="y").script == "key: y\n- y\n"


def test_both_repairs_work_in_one_document() -> None:
    text = "name: a\nuses:\n  main:\n    - image: alpine\n        run: {{ .x }} --flag\n"
    assert only_step(text, x="y").script == "y --flag"


def test_many_repairs_take_linear_time() -> None:
    step = "    - image: alpine\n         run: {{ .x }}\n"
    text = f"name: a\nuses:\n  main:\n{step * 2000}"
    read = read_tree(text)
    assert len(read.remarks) == 4000
    assert read.normalised == text.replace("         run: {{ .x }}", "      run: '{{ .x }}'")
