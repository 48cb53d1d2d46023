"""Tests of matrix values in `paths` and `reuse.paths`: a value is literal text, and mistakes are reported early."""

from random import Random

import pytest

from pistage.core.commands import versions
from pistage.core.definition import lint_pipeline
from pistage.core.field_versions import versions_in
from pistage.core.paths.filters import expression_of_list
from pistage.core.paths.matrix_values import pattern_for_job
from pistage.core.paths.patterns import PathPatternError
from tests.support.core.definition.commits import a_commit, errors_at, plan_at

NAME = "{{ .matrix.name }}"
KEYS = ["paths: PATTERNS", "reuse: {paths: PATTERNS}"]


def a_file(keys: str, patterns: str, matrix: str = "matrix: {name: [api, web]}") -> str:
    task = f"{{run: make, {matrix}, {keys.replace('PATTERNS', patterns)}}}"
    return f"name: CI\non: push\nimage: alpine\ntasks:\n  list: {{outputs: [all], run: ls}}\n  test: {task}\n"


@pytest.mark.parametrize("around", ["X", "p/X", "X/f", "[[]X]", "a-X.txt"])
def test_a_value_matches_only_itself(around: str) -> None:
    rng = Random(around)
    pieces = [*"ab*?[]!-^\\z{} ", "**", "[a]", "[!a]", NAME]
    values = {"".join(rng.choices(pieces, k=rng.randint(1, 4))) for _ in range(300)} - {" ", "  "}
    paths = {value: around.replace("[[]", "[").replace("X", value) for value in values}
    for value, path in paths.items():
        pattern = pattern_for_job(around.replace("X", NAME), {"name": value})
        assert list(filter(expression_of_list([pattern]).fullmatch, paths.values())) == [path], value
        assert not expression_of_list([pattern_for_job("!" + around.replace("X", NAME), {"name": value})]).fullmatch(
            path
        )


@pytest.mark.parametrize(("value", "pattern"), [(".", "**"), ("./a/b/", "a/b"), ("a..b", "a..b")])
def test_a_value_may_be_a_relative_path(value: str, pattern: str) -> None:
    assert pattern_for_job(NAME, {"name": value}) == pattern


@pytest.mark.parametrize("value", ["", "..", "a/../b", "/etc", "a\nb", "a" * 5_000])
def test_a_value_that_gives_no_path_is_refused(value: str) -> None:
    with pytest.raises(PathPatternError):
        pattern_for_job(NAME, {"name": value})


@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize(
    ("patterns", "matrix", "said"),
    [
        ("'{{ .matrix.name | lower }}'", "matrix: {name: [a]}", "has a template"),
        (f"'[{NAME}]'", "matrix: {name: [a]}", "between '[' and ']'"),
        (f"'/{NAME}'", "matrix: {name: [a]}", "is absolute"),
        (f"'{NAME}'", "matrix: {other: [a]}", "reads .matrix.name, which the task does not have"),
        (f"'{NAME}'", "retry: 0", "reads .matrix.name, which the task does not have"),
        (f"'p/{NAME}'", "matrix: {name: [a, '']}", "has no value for {{ .matrix.name }}"),
        (f"'p/{NAME}'", "matrix: {name: [{dir: a}]}", "has no value for {{ .matrix.name }}"),
        (f"'p/{NAME}'", "matrix: {name: [a, ..]}", "becomes 'p/..', which contains '..'"),
        (str([NAME] * 11), f"matrix: {{name: {list(range(1_000))}}}", "more than 10,000 patterns"),
    ],
    ids=range(9),
)
def test_mistakes_are_reported(keys: str, patterns: str, matrix: str, said: str) -> None:
    assert said in str(errors_at(a_commit(a_file(keys, patterns, matrix))))


@pytest.mark.parametrize("keys", KEYS)
def test_valid_patterns_get_no_warning_and_need_upgraded_masters(keys: str) -> None:
    text = a_file(keys, "['p/{{.matrix.name.dir}}', '!**.md']", "matrix: {name: [{dir: a}]}")
    plan = plan_at(a_commit(text), has_fingerprints=True)
    assert not plan.warnings
    assert max(versions_in(plan.tasks[1].late if "reuse" in keys else plan.fingerprints)) == versions.DIGESTS_SINCE


def test_lint_warns_that_paths_cannot_skip_the_jobs_of_a_dynamic_matrix() -> None:
    text = a_file(KEYS[0], f"'{NAME}'", "needs: list, matrix: {name: '{{ .needs.list.outputs.all }}'}")
    assert "computed during the run" in str(lint_pipeline(text, actions=None))
