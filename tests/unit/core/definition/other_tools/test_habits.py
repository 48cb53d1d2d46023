"""Tests of the diagnostics for pipeline files that were written with the habits of GitHub, GitLab or Woodpecker."""

import pytest

from pistage.core.definition import Finding, lint_pipeline
from pistage.value import replace
from tests.support.core.definition.commits import a_commit

HEAD = "on: {push: true}\nimage: alpine\n"
OWN_KEYS = "image: node, cache: {paths: [/root/.npm], key: node}, artifacts: {report: report.html}"


def findings_of(text: str, *, called: str = "") -> tuple[Finding, ...]:
    commit = a_commit(text)
    commit = replace(commit, files={**commit.files, ".pistage/lib/a.yaml": called.encode()})
    return lint_pipeline(text, actions=None, commit=commit).findings


@pytest.mark.parametrize(
    ("text", "messages"),
    [
        (f"{HEAD}jobs: {{a: {{{OWN_KEYS}, steps: [run: 'ls {{{{ .git.commit }}}}']}}}}", ["'jobs' is called 'tasks'"]),
        ("on: [push]\njobs: {a: {image: i, steps: [run: ls]}}", ["'jobs' is called 'tasks'"]),
        (f"{HEAD}jobs: {{a: {{runs-on: ubuntu-latest, {OWN_KEYS}, run: ls}}}}", ["'jobs' is called", "'runs-on'"]),
        ("on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [run: ls]}}", ["a GitHub Actions workflow"]),
        (f"{HEAD}build: {{run: make}}\ntest: {{needs: build, run: ls}}", ["'build' is outside", "'test' is outside"]),
        ("build: {script: [make]}", ["a GitLab CI pipeline"]),
        (f"{HEAD}steps: [run: 'ls {{{{ .git.commit }}}}']", ["'steps' has no effect"]),
        (f"{HEAD}steps: [{{name: a, image: i, commands: [ls]}}]", ["'steps' is called", "'commands' is called"]),
        ("steps: [{name: a, image: i, commands: [ls]}]", ["needs 'on'", "'steps' is called", "'commands' is called"]),
    ],
)
def test_layout_of_another_tool_gets_only_the_errors_that_apply(text: str, messages: list[str]) -> None:
    found = findings_of(text)
    assert len(found) == len(messages), found
    assert all(one.severity == "error" and message in one.message for one, message in zip(found, messages, strict=True))


@pytest.mark.parametrize(
    ("keys", "hint", "corrected"),
    [
        (
            "artifacts:\n  report: report.html\n  when: always",
            "artifacts: {report: {paths: report.html, when: always}}",
            "",
        ),
        ("artifacts: {reports: {junit: x.xml}}", "reports: {junit: junit.xml}", ""),
        ("artifacts: {name: dist, path: dist/}", "{dist: dist/}", "artifacts: {dist: dist/}"),
        ("artifacts: {dist: dist/, retention-days: 3}", "artifacts: {dist: {paths: dist/, keep: 7d}}", ""),
        ("env: {TOKEN: {from_secret: npm}}", "secrets: {TOKEN: npm}", ""),
        ("image: {name: node, entrypoint: ['']}", "image: node", ""),
        ("needs: [{job: first}]", "needs: [first]", ""),
        ("when: {event: push}", "when: .git.event == 'push' and .git.branch == 'main'", ""),
        ("when: [{status: [failure]}]", "when: failure", ""),
        (
            "cache: {paths: [/root/.npm], key: {files: [a]}}",
            "cache: {paths: [/root/.npm], key: npm, files: [package-lock.json]}",
            "",
        ),
        ("outputs: {version: '${{ steps.a.outputs.v }}'}", "outputs: [version]", ""),
    ],
)
def test_following_the_hint_for_a_value_of_another_tool_fixes_the_file(keys: str, hint: str, corrected: str) -> None:
    def file_with(lines: str) -> str:
        indented = "".join(f"    {line}\n" for line in lines.splitlines())
        needs = "    needs: first\n" * lines.startswith("when")
        return f"{HEAD}tasks:\n  first: {{run: ls}}\n  second:\n{needs}    run: ls\n{indented}"

    found = findings_of(file_with(keys))
    assert found and all(hint in str(one.hint) for one in found), found
    assert [one for one in findings_of(file_with(corrected or hint)) if one.severity == "error"] == []


def with_step(step: str) -> str:
    return f"{HEAD}with: {{price: 3}}\ntasks:\n  a:\n    matrix: {{suite: [unit]}}\n    steps:\n      - {step}\n"


@pytest.mark.parametrize(
    "step",
    [
        'run: echo "tests/${{ matrix.suite }}"',
        "run: echo 'tests/${{ matrix.suite }}'",
        "run: echo ${{matrix['suite']}}",
        'run: echo "tests/${{ .matrix.suite }}"',
        'run: echo "${{ price }}"',
        'run: "cat <<EOF\\n${{ price }}\\nEOF"',
        "run: sh -c 'echo tests/${{ .matrix.suite }}'",
        "{run: ls, env: {SUITE: 'tests/${{ .matrix.suite }}'}}",
        "run: echo '${{ price }}' ${{ price }}",
        "{run: ls, env: {SUITE: '${{ matrix.suite }}'}}",
        "{run: ls, env: {COMMIT: '${{ .git.commit }}'}}",
        "{run: ls, workdir: '/workspace/${{ matrix.suite }}'}",
        "{language: python, script: 'print(\"${{ matrix.suite }}\")'}",
        "{language: python, script: 'print(input())', stdin: '${{ matrix.suite }}'}",
    ],
)
def test_expression_that_gives_a_wrong_string_is_an_error(step: str) -> None:
    assert [one.severity for one in findings_of(with_step(step)) if one.code == "github-expression"] == ["error"]


@pytest.mark.parametrize(
    "step",
    [
        "run: echo '${{ price }}'",
        'run: echo "\\${{ .price }}"',
        "run: \"cat <<'EOF'\\n${{ price }}\\nEOF\"",
        "run: awk '{print ${{ price }}}'",
        "run: echo \"{{ '$' }}{{ price }}\"",
        "run: echo '{% raw %}${{ matrix.suite }}{% endraw %}'",
        "{run: ls, env: {LABEL: 'costs ${{ price }}'}}",
        "{language: python, script: 'print(f\"${{{3}}}\")'}",
    ],
)
def test_intended_dollar_is_no_error(step: str) -> None:
    assert [one for one in findings_of(with_step(step)) if one.severity == "error"] == []


def test_expression_in_a_called_file_is_an_error() -> None:
    called = "with: {inputs: {a: 1}}\nrun: echo ${{ inputs.a }}\n"
    found = findings_of(with_step("dep: ./lib/a.yaml"), called=called)
    errors = [(one.code, one.action, one.line) for one in found if one.severity == "error"]
    assert errors == [("github-expression", ".pistage/lib/a.yaml", 2)]


def test_registered_file_with_an_expression_keeps_running() -> None:
    text = "name: a\nimage: i\ntasks: {a: {matrix: {b: [c]}, run: 'echo ${{ matrix.b }}'}}"
    assert lint_pipeline(text, actions=None, is_stored=True).is_ok
