"""Tests of porting another tool's file by following the `lint` diagnostics.

The first list of diagnostics must be complete, and the ported file must behave like the original.
"""

import pytest

from pistage.core import limits
from pistage.core.definition import ActionText, Finding, build_plan, lint_pipeline
from pistage.core.definition.document.foreign_expressions import translated
from pistage.core.definition.planner.runtime_expressions import NeededTask, resolve_task
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, GitFacts
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.repositories.commits import Commit
from pistage.importers.diagnostics import check_import
from pistage.predefined import predefined_actions
from tests.support.core.definition.ported_files import MAIN, PORTS, TAG, Port

each_port = pytest.mark.parametrize("port", PORTS.values(), ids=list(PORTS))


def actions(name: str) -> ActionText | None:
    text = predefined_actions().get(name)
    return None if text is None else ActionText(name=name, text=text, version=0, is_predefined=True)


def findings(text: str) -> tuple[Finding, ...]:
    return lint_pipeline(text, actions=actions, check_import=check_import).findings


def said(text: str, path: str | None = None) -> str:
    """Return all `lint` messages and hints for `text`, or only those at `path`."""
    return "\n".join(f"{one.message}: {one.hint}" for one in findings(text) if path in {None, one.path})


def commit_of(ref: str, text: str) -> Commit:
    git = GitFacts(
        repository="shop/prices",
        event=GitEvent.TAG if ref.startswith(TAGS) else GitEvent.PUSH,
        commit="c" * 40,
        branch="" if ref.startswith(TAGS) else ref.removeprefix(BRANCHES),
        tag=ref.removeprefix(TAGS) if ref.startswith(TAGS) else "",
        default_branch="main",
        message="Change",
        file=".pistage/ci.yaml",
    )
    return Commit(git=git, files={git.file: text.encode()})


def plain(port: Port) -> str:
    return port.ported.replace("«", "").replace("»", "")


@each_port
def test_first_lint_result_has_every_hint_that_the_port_needs(port: Port) -> None:
    first = said(port.original)
    taken = [part.partition("»")[0] for part in port.ported.split("«")[1:]]
    assert [part for part in taken if part not in first] == []
    assert findings(plain(port)) == ()


@each_port
def test_ported_file_runs_the_same_steps_as_the_original(port: Port) -> None:
    for ref, expected in port.runs.items():
        plan = build_plan(plain(port), actions=actions, commit=commit_of(ref, plain(port))).plan
        runs = []
        for task in (task for task in plan.tasks if task.skip_reason is None):
            made = resolve_task(task, [NeededTask(name="count", state=State.SUCCEEDED, outputs='{"LINES": "3"}')])
            for values in [leg.task.values for leg in made.legs] if made.legs else [made.values]:
                leg = with_runtime_values(task, values)
                own = (step for step in leg.steps() if step.action is None and step.skip_reason is None)
                runs += [f"{task.name} {leg.context_of(step).image} {step.name}" for step in own]
            assert task.shares_workspace or len(task.contexts) == 1
        assert runs == expected


@pytest.mark.parametrize(
    ("text", "path", "expected"),
    [
        (
            "when: {event: [push, pull_request], branch: main}\nsteps: [{image: i, commands: [x]}]",
            "when",
            "(.git.pull_request.base if .git.pull_request else .git.branch) == 'main'",
        ),
        ("pipeline: {a: {image: p, channel: c}}", "pipeline.a", "move channel into 'settings'"),
        ("steps: [{image: i, commands: ['echo $${A}']}]", "steps[0].commands[0]", "write '$' instead of '$$'"),
        ("steps: [{image: i, commands: [x], when: {status: [success, failure]}}]", "steps[0].when", "when: always"),
        ("steps: [{image: i, commands: [x], secrets: [token]}]", "steps[0].secrets", "secrets: {TOKEN: token}"),
        ("env: [{A: '`date`'}]\nsteps: [{command: x}]", "env[0].A", "no command is run"),
        ("name: a\njobs: {a: {steps: [{run: x, timeout: soon}]}}", "jobs.a.steps[0].timeout", "must be a duration"),
    ],
)
def test_problems_in_values_are_in_the_first_lint_result(text: str, path: str | None, expected: str) -> None:
    assert expected in said(text, path)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (".b: {script: [x]}\na:\n  script:\n    - !reference [.b, script]\n", "tag"),
        (".b: {script: [x]}\na: {script: [y, !reference [.b, script]]}\n", "tag"),
        (".b: &b {tags: [x]}\na:\n  <<: *b\n  <<: *b\n  script: [x]\n", "repeated-key"),
        ("spec: {inputs: {a: }}\n---\na: {script: [x]}\n...\n", "several-documents"),
        ("x: &x [a]\nsteps: [{image: i, commands: [{<<: *x}, b]}]\n", "merge-key"),
        ("---\nsteps: [{command: a}]\n---\nsteps: [{command: b}]\n", "several-documents"),
    ],
)
def test_unsupported_yaml_does_not_hide_other_diagnostics(text: str, fault: str) -> None:
    assert [one.code for one in findings(text)].count(fault) == 1
    assert ("is called 'run' here" if "steps:" in text else "pistage import") in said(text)


def test_woodpecker_anchor_is_checked_according_to_its_use() -> None:
    text = "variables: [&a 'ls ${DIR}', &b 'i:${V}']\nsteps: [{image: *b, commands: [*a]}]\n"
    assert "'${V}' stays in the string" in said(text) and "DIR" not in said(text)


def test_unsupported_yaml_in_a_pistage_file_is_the_only_error() -> None:
    assert [one.code for one in findings("name: a\nrun: x\nneed: y\n---\nname: b\n")] == ["several-documents"]


def test_diagnostics_for_a_foreign_file_are_not_cut_at_100() -> None:
    checked = lint_pipeline("steps:\n" + "- {image: i, commands: [x]}\n" * 300, actions=None)
    assert len(checked.errors) > 300 and not checked.is_cut
    assert lint_pipeline("name: a\nuses: {a: [" + "{run: 5}," * limits.FINDINGS_MAX + "]}", actions=None).is_cut


def test_hints_about_branches_point_to_the_git_context() -> None:
    for text in ("if: github.ref == 'refs/heads/main'", "only: [main]", "env: {A: '${{ github.ref_name }}'}"):
        assert ".git." in said(f"name: a\nrun: x\n{text}\n")


@pytest.mark.parametrize(
    ("expression", "holds"),
    [
        ("github.ref_name == 'main' && !inputs.dry-run", [True, False]),
        ("contains(github.ref, 'tags') || github.event_name != 'push'", [False, True]),
        ("github.event_name == 'push' && github.ref_type == 'tag' && github.ref_name == 'v1'", [False, True]),
        ("github.event.head_commit.message != '' && github.repository_owner == 'shop'", [True, True]),
        ("github.head_ref != '' || github.event.pull_request.number == 1", [False, False]),
    ],
)
def test_translated_condition_is_true_exactly_when_the_original_is(expression: str, holds: list[bool]) -> None:
    text = f'name: a\nwith: {{dry_run: false}}\nrun: x\nwhen: "{translated(expression).text}"'
    plans = [build_plan(text, actions=actions, commit=commit_of(ref, text)).plan for ref in (MAIN, TAG)]
    assert [plan.tasks[0].skip_reason is None for plan in plans] == holds


@pytest.mark.parametrize("expression", ["format('{0}', 1)", "'it''s'", "steps.a.outputs.b", "matrix['a']", ""])
def test_expression_without_an_equivalent_is_not_translated(expression: str) -> None:
    assert translated(expression).text is None


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("run: x, env: {A: '${{ matrix.v }}'}", "write {{ .matrix.v }}"),
        ("run: 'echo ${{ who }}'", "remove the '$'"),
        ("run: x, image: 'i:${{ .who }}'", "remove the '$'"),
        ("script: 'print(\"${{ who }}\")', language: python", "PISTAGE_PARAM_WHO"),
        ("run: 'ls $GITHUB_WORKSPACE'", "write /workspace"),
        ("run: [x, 'tar cf ${CI_COMMIT_SHA:-a}']", "$CI_COMMIT_SHA is a variable of other tools"),
        ("script: 'os.environ[\"DRONE_TAG\"]', language: python", "$DRONE_TAG is a variable of other tools"),
        ("image: p, settings: {tags: [a, $CI_COMMIT_TAG]}", "stays in the string"),
        ("run: x, env: {PATH: '$PATH:/opt'}", "'$PATH' stays in the string"),
        ("run: x, cache: {key: '${branch}', paths: a}", "'${branch}' stays in the string"),
        ("command: [ls, $DIR]", "no shell reads 'command'"),
        ("command: [sh, -ec, 'ls $DIR']", ""),
        ("command: ['ls $DIR'], entrypoint: [sh, -c]", ""),
        ("run: 'echo $[[ inputs.a ]]'", "a GitLab input"),
        ("run: 'echo $CI_COMMIT_SHA', env: {CI_COMMIT_SHA: a}", ""),
        ("run: 'CI_X=1; echo $CI_X $GITHUB_TOKEN $HOME'", ""),
        ("run: 'echo $CI_COMMIT_SHA', image: p, settings: {a: b}", ""),
        ("run: x, env: {A: 'pa$$w0rd$x', B: \"{{ '$' }}{{ .who }} {{ '$' }}HOME\"}", ""),
        ("run: '{% raw %}${{ a }}{% endraw %}', description: '${{ b }}'", ""),
        ("script: 'f\"${{a + b}}\"', language: python", ""),
    ],
)
def test_syntax_that_another_tool_would_expand_is_reported(keys: str, expected: str) -> None:
    text = f"{{name: a, with: {{who: b}}, uses: {{env: {{matrix: {{v: [1]}}, {keys}}}}}}}"
    named = [one for one in findings(text) if one.code in {"foreign-name", "github-expression"}]
    assert [expected in f"{one.message} {one.hint}" for one in named] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("keys", "severity"),
    [
        ("run: 'ls $GITHUB_WORKSPACE'", "error"),
        ("run: x, env: {PATH: '$PATH:/opt'}", "error"),
        ("run: 'tar cf ${CI_COMMIT_SHA:-a}'", "warning"),
        ("run: 'tar cf ${CI_COMMIT_SHA:?}'", "warning"),
        ("steps: [{name: 'echo ::set-output', run: x}]", "warning"),
        ("run: 'test -z \"$CI_COMMIT_SHA\"'", "warning"),
        ("script: 'os.getenv(\"DRONE_TAG\")', language: python", "warning"),
        ("image: p, settings: {tags: [a, $CI_COMMIT_TAG]}", "warning"),
    ],
)
def test_variable_of_another_tool_is_an_error_if_the_step_depends_on_it(keys: str, severity: str) -> None:
    found = findings(f"{{name: a, tasks: {{a: {{{keys}}}}}}}")
    assert [one.severity for one in found if one.code == "foreign-name"] == [severity]


@pytest.mark.parametrize(
    "keys",
    [
        "run: 'gh $GITHUB_TOKEN', provider_token: {variable: GITHUB_TOKEN}",
        "steps: [{run: 'echo a >$PISTAGE_ENV/CI_COMMIT_TAG'}, {run: 'echo $CI_COMMIT_TAG'}]",
        "run: x, todo: 'replace ${{ github.sha }} and ::set-output'",
    ],
)
def test_syntax_of_another_tool_is_accepted_if_the_file_gives_it_a_meaning(keys: str) -> None:
    found = findings(f"{{name: a, tasks: {{a: {{{keys}}}}}}}")
    assert [one for one in found if one.code in {"foreign-name", "github-expression"}] == []
