"""Tests of the control flow of imported GitHub Actions workflows: events, conditions and dropped workflows."""

import json
import re
from typing import Any

import pytest

from pistage.core.definition.planner.runtime_expressions import NeededTask, resolve_task
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.model import State
from pistage.core.plans.git import GitEvent
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.values.nodes import text_values
from pistage.importers.conversion import Conversion, read_foreign
from pistage.importers.crontab import CronMachine
from pistage.importers.github.patterns import patterns_in
from pistage.importers.importing import import_foreign_file
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.core.machine.cluster import Cluster
from tests.support.importers.imports import (
    converted,
    in_own_image,
    jobs,
    said,
    started,
    what_runs,
    workflow,
)

ACTION = ".github/actions/x/action.yml"
USES = "uses: ./.github/actions/x"


def written(text: str, files: dict[str, str] | None = None) -> Any:
    assert said(text, files=files) == ""
    return text_values(read_foreign(in_own_image(text, files).text))


def values_after(text: str, name: str, states: dict[str, State]) -> list[Any]:
    """Return the steps of the task `name` after its dependencies have ended in `states`."""
    assert said(text) == ""
    task = plan_at(a_commit(in_own_image(text).text)).task_of(name)
    made = resolve_task(task, [NeededTask(name=one, state=state, outputs="{}") for one, state in states.items()])
    return [step for step in with_runtime_values(task, made.values).steps() if step.skip_reason is None]


@pytest.mark.parametrize(
    ("condition", "after_skip", "after_failure"),
    [
        ("true", "", "a"),
        ("success()", "", "a"),
        ("!failure() && !cancelled()", "b", "a"),
        ("!failure()", "b", "a"),
        ("!cancelled()", "b", "a b"),
        ("failure()", "", "a b"),
        ("failure() && github.ref_name == 'v2'", "", "a"),
        ("always() && needs.a.result == 'skipped'", "b", "a"),
        ("always() && contains(needs.*.result, 'failure')", "", "a b"),
        ("github.ref_name != 'always()'", "", "a"),
    ],
)
def test_only_a_status_function_runs_a_job_after_a_skip(condition: str, after_skip: str, after_failure: str) -> None:
    text = jobs(a="if: github.ref_type == 'tag'", b=f"needs: a, if: {json.dumps(condition)}")
    assert (started(text), started(text, "a", **of_tag("v1"))) == (after_skip, after_failure)


def test_skipped_failure_handler_does_not_block_later_jobs() -> None:
    text = jobs(a="", b="needs: a, if: failure()", c="needs: b, if: '!failure()'")
    assert (started(text), started(text, "a")) == ("a c", "a b")


def test_job_that_is_not_to_run_after_a_cancellation_is_skipped_then() -> None:
    text = jobs(a="", b="needs: a, if: '!cancelled()'")
    task = plan_at(a_commit(in_own_image(text).text)).task_of("b")
    assert resolve_task(task, [NeededTask(name="a", state=State.CANCELLED, outputs="{}")]).skip_reason is not None


@pytest.mark.parametrize(
    "keys",
    [
        "if: false",
        "if: github.event_name == 'schedule'",
        "if: failure()",
        "if: github.event.pull_request.merged",
        "needs: a, if: github.event_name == 'pull_request'",
    ],
)
def test_job_that_can_never_run_is_reported_with_its_dependents(keys: str) -> None:
    text = jobs(a="if: github.event_name == 'push'", b=keys, c="needs: b")
    assert re.findall(r"'(\w)' can never run", said(text, "dropped")) == ["b", "c"]
    assert list(written(text)["tasks"]) == ["a"]


def test_condition_that_is_not_converted_blocks_the_dependents_of_a_windows_job() -> None:
    text = "on: push\njobs:\n  a: {runs-on: windows-latest, if: github.novel, steps: [{run: x}]}\n"
    tasks = text_values(
        read_foreign(converted(text + "  b: {needs: a, runs-on: ubuntu-latest, steps: [{run: x}]}").text)
    )["tasks"]
    assert "github.novel" in tasks["a"]["steps"][0]["todo"] and tasks["b"]["needs"] == ["a"]


def test_steps_read_the_results_of_earlier_jobs() -> None:
    env = "{A: '${{ needs.a.result }}', B: \"${{ join(needs.*.result, ' ') }}\", C: '${{ toJSON(needs) }}'}"
    steps = f"[{{run: x, env: {env}}}, {{run: y, if: \"contains(needs.*.result, 'cancelled')\"}}]"
    text = jobs(a="strategy: {matrix: {n: [1, 2]}}", b="", c=f"needs: [a, b], if: always(), steps: {steps}")
    (step,) = values_after(text, "c", {"a": State.LOST, "b": State.SKIPPED})
    assert (step.env["A"], step.env["B"]) == ("failure", "failure skipped")
    assert json.loads(step.env["C"]) == {
        "a": {"result": "failure", "outputs": {}},
        "b": {"result": "skipped", "outputs": {}},
    }


def test_step_with_a_status_function_keeps_its_condition_in_the_plan() -> None:
    """The run of a push replaces that of a pull request unless the plans show that the latter has more steps."""
    text = workflow("{run: make}, {if: always() && github.event_name == 'pull_request', run: check}")
    push, pull_request = (plan_at(a_commit(in_own_image(text).text, **facts)) for facts in ({}, of_pull_request()))
    assert [step.when for step in pull_request.tasks[0].steps()] == ["success", "always"]
    assert push.selected_steps < pull_request.selected_steps


def test_alls_green_checks_each_result() -> None:
    step = (
        "{uses: re-actors/alls-green@v1, with: {jobs: '${{ toJSON(needs) }}', allowed-failures: b, allowed-skips: c}}"
    )
    text = jobs(a="", b="", c="", d=f"needs: [a, b, c], if: always(), steps: [{step}]")
    (step,) = values_after(text, "d", {"a": State.FAILED, "b": State.FAILED, "c": State.SKIPPED})
    checks = re.findall(r'case "\$\{(\w+)\}" in (\S+)\)', step.script)
    assert [(step.env[name], good) for name, good in checks] == [("failure", "success"), ("skipped", "success|skipped")]


def test_paths_become_the_strict_filter_of_their_event() -> None:
    assert written(workflow(top="on: {push: {paths: [VERSION]}}"))["on"]["changed"] == ["VERSION"]
    top = "on: {push: {paths-ignore: ['docs/**']}, pull_request: }"
    assert written(workflow(top=top))["on"]["changed"] == {"push": ["!docs/**"]}


@pytest.mark.parametrize(
    ("filters", "matched", "others"),
    [
        ("tags: ['v[0-9]+.[0-9]+.[0-9]+']", "v1.2.3 v10.200.3000", "v1.2.3-rc1 v1.2.3.4 v1x.2.3 v1.2"),
        ("tags: ['v[0-9]+.[0-9]+-rc[0-9]+', 'v[0-9]+.[0-9]+', x]", "v1.2 v1.2-rc10 x", "v1.2-b1 v1.2-rc1x"),
        ("tags-ignore: ['[0-9]+']", "v1 1x", "1 12"),
        ("tags: ['v?[0-9]+*']", "v1 1.2", "x1 vv1"),
        ("tags: ['fix**', 'a**z']", "fix fixes fix/a/b az a/b/cz", "a/fix a/b"),
        ("paths: ['docs/*', '*']", "docs/a a", "docs/a/b src/a"),
        ("paths-ignore: ['.*']", ".github/a a", ".gitignore"),
    ],
)
def test_patterns_match_the_same_names_as_on_github(filters: str, matched: str, others: str) -> None:
    key, conversion = re.split("[-:]", filters)[0], Conversion()
    made = NameFilter(tuple(patterns_in(read_foreign(filters), key, conversion)))
    names = [*matched.split(), *others.split()]
    assert [
        one for one in names if (made.takes_a_file_of([one]) if key == "paths" else made.takes(one))
    ] == matched.split()
    assert conversion.remarks == [] and said(workflow(top=f"on: {{push: {{{filters}}}}}")) == ""


def test_pattern_that_matches_more_names_is_reported() -> None:
    assert "can match more names" in said(workflow(top="on: {push: {tags: ['v[0-9]+-*']}}"), "changed")


def test_path_filter_becomes_a_task_that_decides_for_later_jobs() -> None:
    step = "{id: f, uses: dorny/paths-filter@v3, with: {filters: 'api: [\"api/*.{c,h}\"]'}}"
    changes = f"outputs: {{api: '${{{{ steps.f.outputs.api }}}}'}}, steps: [{{uses: actions/checkout@v4}}, {step}]"
    text = jobs(changes=changes, a="needs: changes, if: needs.changes.outputs.api == 'true'")
    tasks = written(text)["tasks"]
    assert list(tasks) == ["changed-api", "a"] and tasks["changed-api"]["changed"]["files"] == ["api/*.c", "api/*.h"]
    task = plan_at(a_commit(in_own_image(text).text, event=GitEvent.LOCAL)).task_of("a")
    ends = [
        resolve_task(task, [NeededTask(name="changed-api", state=one, outputs="{}")])
        for one in (State.SUCCEEDED, State.SKIPPED)
    ]
    assert [one.skip_reason is None for one in ends] == [True, False]


@pytest.mark.parametrize(("count", "is_converted"), [(20, True), (21, False)])
def test_path_filter_keeps_all_alternatives_or_becomes_a_todo(count: int, is_converted: bool) -> None:
    names = [f"p{number}" for number in range(count)]
    step = f"{{id: f, uses: dorny/paths-filter@v3, with: {{filters: 'api: [\"{{{','.join(names)}}}/**\"]'}}}}"
    changes = f"outputs: {{api: '${{{{ steps.f.outputs.api }}}}'}}, steps: [{{uses: actions/checkout@v4}}, {step}]"
    text = jobs(changes=changes, a="needs: changes, if: needs.changes.outputs.api == 'true'")
    if is_converted:
        assert written(text)["tasks"]["changed-api"]["changed"]["files"] == [f"{name}/**" for name in names]
    else:
        assert "write 'changed' on a task" in said(text)


def test_path_filters_with_similar_names_keep_their_own_files() -> None:
    filters = "{web_app: [a], web.app: [b], Web-App: [c]}"
    step = f"{{id: f, uses: dorny/paths-filter@v3, with: {{filters: '{filters}'}}}}"
    changes = f"outputs: {{a: '${{{{ steps.f.outputs.web_app }}}}'}}, steps: [{{uses: actions/checkout@v4}}, {step}]"
    tasks = written(jobs(changes=changes, a="needs: changes, if: needs.changes.outputs.a == 'true'"))["tasks"]
    assert tasks["changed-web-app"]["changed"]["files"] == ["a"]


def test_repository_guard_holds_in_a_local_run() -> None:
    text = jobs(a="if: github.repository == 'Shop/prices'", b="if: github.repository_owner != 'shop'")
    assert started(text, event=GitEvent.LOCAL, repository="") == started(text) == "a"
    assert started(text, repository="fork/prices") == "b"


def test_differences_of_shared_secrets_and_run_numbers_are_reported() -> None:
    text = workflow(
        "{run: 'echo ${{ github.run_number }}'}",
        "environment: production,",
        top="on: push\nenv: {T: '${{ secrets.T }}'}",
    )
    assert "starts again at 1" in said(text, "changed") and "a local run skips them all" in said(text, "changed")


def test_nameless_workflows_have_their_own_concurrency_groups() -> None:
    text = workflow(top="on: push\nconcurrency: ${{ github.workflow }}")
    (one,) = import_foreign_file(text, "../.github/workflows/lint.yml", read={}.get, machine=CronMachine())
    assert "group: .github/workflows/lint.yml" in one.text


def test_variable_blocks_only_the_tasks_that_read_it_until_it_is_set() -> None:
    text = converted(jobs(a="", b="if: vars.ship == 'yes'")).text
    tasks = text_values(read_foreign(text))["tasks"]
    assert "todo" not in str(tasks["a"]) and "vars.SHIP" in tasks["b"]["steps"][0]["todo"]
    text = re.sub(r" *- todo: .*\n", "", text)
    plans = [plan_at(a_commit(text.replace("SHIP: ''", f"SHIP: {value}"))) for value in ("yes", "true")]
    assert [plan.task_of("b").skip_reason is None for plan in plans] == [True, False]


def test_release_waits_for_an_approval_of_its_tag() -> None:
    step = "{run: x, env: {V: '${{ github.event.release.tag_name }}'}}"
    publish = f"if: \"always() && github.event_name == 'release'\", steps: [{step}]"
    text = jobs("on: {push: {branches: [main]}, release: {types: [published]}}", a="", b=publish)
    tasks = written(text)["tasks"]
    assert "approve" in tasks["approve-release"] and tasks["a"]["needs"] == tasks["b"]["needs"] == ["approve-release"]
    assert started(text) == "a"
    plan = plan_at(a_commit(in_own_image(text).text, **of_tag("v1")))
    assert next(plan.task_of("b").steps()).env["V"] == "v1"
    (cluster := Cluster()).submit(plan)
    assert set(cluster.states().values()) == {"pending"}


def test_merge_group_is_told_from_its_pull_request() -> None:
    text = jobs(
        "on: [pull_request, merge_group]",
        a="if: github.event_name == 'merge_group'",
        b="if: github.event_name == 'pull_request'",
    )
    queued = of_pull_request() | {"queue_branch": "gh-readonly-queue/main/pr-7"}
    assert (started(text, **queued), started(text, **of_pull_request())) == ("a", "b")
    only = jobs("on: merge_group", a="")
    assert (started(only, **queued), started(only, **of_pull_request())) == ("a", "")


def test_arm_runner_becomes_an_agent_label() -> None:
    job = "runs-on: '${{ matrix.os }}', strategy: {matrix: {os: [ubuntu-24.04, ubuntu-24.04-arm]}},"
    task = plan_at(a_commit(converted(workflow(job=job)).text)).task_of("a")
    assert [leg.task.constraints[0].values for leg in resolve_task(task, ()).legs or ()] == [("amd64",), ("arm64",)]


def test_github_token_becomes_a_provider_token_with_the_permissions_of_its_job() -> None:
    steps = "steps: [{run: x}, {run: 'y ${{ github.token }}', env: {T: '${{ secrets.GITHUB_TOKEN }}'}}]"
    own = "permissions: {pull-requests: write, id-token: write}"
    text = jobs("on: push\npermissions: {contents: write}", a=steps, b=f"{own}, {steps}")
    tokens = [[step.get("provider_token") for step in task["steps"]] for task in written(text)["tasks"].values()]
    variables = ["SECRET_GITHUB_TOKEN", "T"]
    assert tokens == [
        [None, {"variable": variables, "permissions": one}]
        for one in ({"contents": "write"}, {"pull_requests": "write"})
    ]
    assert converted(text).secrets == ()


def test_composite_action_gets_its_inputs_and_passes_on_its_outputs() -> None:
    action = """
inputs: {who: {default: world}, loud: {}, unset: {}}
outputs: {said: {value: '${{ steps.say.outputs.text }}'}}
runs:
  using: composite
  steps:
    - {id: say, shell: bash, run: '${{ github.action_path }}/say ${{ inputs.WHO }}${{ inputs.unset }}'}
    - {shell: sh, run: shout, if: "inputs.loud == 'true'"}
"""
    call = f"{{id: say, {USES}, env: {{A: b}}, with: {{loud: \"${{{{ github.ref_type == 'tag' }}}}\"}}}}"
    text = workflow(
        f"{call}, {{run: 'echo ${{{{ steps.say.outputs.said }}}}'}}", "defaults: {run: {working-directory: web}},"
    )
    first, last = what_runs(text, {ACTION: action})["a"]
    assert first.script == "${GITHUB_WORKSPACE}/.github/actions/x/say world"
    assert (first.env, first.workdir) == ({"A": "b", "GITHUB_ACTION": "say-say"}, "/workspace")
    assert (last.script, last.workdir) == ("echo ${STEPS_SAY_SAY_TEXT-}", "/workspace/web")
    assert what_runs(text, {ACTION: action}, **of_tag("v1"))["a"][1].script == "shout"


def test_nested_composite_actions_keep_the_condition_of_their_caller() -> None:
    files = {
        ACTION: 'inputs: {v: }\nruns: {using: composite, steps: [{uses: ./y, with: {v: "it\'s {${{ inputs.v }}}"}}]}',
        "y/action.yaml": "runs: {using: composite, steps: [{run: y, if: \"endsWith(inputs.v, '{v1}')\"}]}",
    }
    text = workflow(f"{{run: x}}, {{{USES}, if: github.ref_type == 'tag', with: {{v: '${{{{ github.ref_name }}}}'}}}}")
    counts = [len(what_runs(text, files, **facts)["a"]) for facts in (of_tag("v1"), of_tag("v2"), {"branch": "v1"})]
    assert counts == [2, 1, 1]


@pytest.mark.parametrize(
    ("keys", "runs", "todo"),
    [
        ("", f"composite, steps: [{{{USES}}}]", "calls itself"),
        ("", "composite, steps: [{uses: ./missing}]", "missing/action.yml cannot be read"),
        ("", "node20, main: x.js", "only composite actions"),
        ("if: always(),", "composite, steps: [{run: x}, {run: y}]", "would continue"),
        ("if: env.A == '',", "composite, steps: [{run: echo A=b >>$GITHUB_ENV}, {run: y}]", "changes A"),
    ],
)
def test_action_that_cannot_be_inlined_is_a_single_todo(keys: str, runs: str, todo: str) -> None:
    (message,) = said(workflow(f"{{{keys} {USES}}}"), files={ACTION: f"runs: {{using: {runs}}}"}).splitlines()
    assert todo in message


@pytest.mark.parametrize("between", ["{run: x}", "{uses: ./missing}"])
def test_upload_keeps_its_place_before_later_steps(between: str) -> None:
    upload = "{uses: actions/upload-artifact@v4, with: {name: site, path: out}}"
    assert "Upload the artifact site" in converted(workflow(f"{{run: make}}, {upload}, {between}, {{run: y}}")).text


@pytest.mark.parametrize(
    ("steps", "is_dropped"),
    [
        ("{uses: actions/stale@v9}", True),
        ("{uses: actions/checkout@v4}, {run: make}, {uses: github/codeql-action/analyze@v3}", True),
        ("{uses: dependabot/fetch-metadata@v2}, {run: 'gh pr merge --auto \"$URL\"'}", True),
        ("{uses: actions/github-script@v7, with: {script: github.rest.issues.createComment()}}", True),
        ("{uses: dataaxiom/ghcr-cleanup-action@v1}", True),
        ("{uses: peakoss/anti-slop@v0}", True),
        ("{uses: vrslev/pre-commit-autoupdate@v1}, {uses: peter-evans/create-pull-request@v7}", True),
        ("{run: make generate}, {uses: peter-evans/create-pull-request@v7}", False),
        ("{run: make test}, {uses: github/codeql-action/analyze@v3}", False),
        ("{run: make && gh pr comment 1}", False),
        ("{run: 'gh pr comment 1 --body \"$(./benchmark)\"'}", False),
        ("{run: gh release create v1}", False),
        ("{run: test/all.sh; gh pr comment 1}", False),
        ("{run: '\"$SUITE\"; gh pr comment 1'}", False),
        ("{run: \"# don't\\nmake\\n# it's\\ngh pr comment 1\"}", False),
        ("{run: npm run lint}, {uses: github/codeql-action/analyze@v3}", False),
        ("{uses: actions/labeler@v5}, {uses: acme/deploy@v1}", False),
        (
            "{uses: actions/github-script@v7, with: {script: api.repos.createRelease(api.issues.get())}}",
            False,
        ),
        ("{uses: actions/checkout@v4}, {uses: github/codeql-action/upload-sarif@v3}, {run: echo}", False),
    ],
)
def test_only_workflows_that_maintain_the_project_at_github_are_dropped(steps: str, is_dropped: bool) -> None:
    text = jobs("on: [issues, pull_request]", analyze=f"steps: [{steps}]")
    assert (in_own_image(text).text == "") is is_dropped is ("only maintains the project" in said(text, "dropped"))


def test_build_that_is_also_scanned_is_not_dropped() -> None:
    assert "run: make" in converted(jobs(build="steps: [{run: make}, {uses: github/codeql-action/analyze@v3}]")).text


def test_housekeeping_job_stays_if_a_deployment_needs_it() -> None:
    text = jobs(a="steps: [{uses: actions/dependency-review-action@v4}]", b="needs: a")
    assert "dependency-review-action" in said(text)


@pytest.mark.parametrize("last", [State.SUCCEEDED, State.LOST, State.CANCELLED, State.SKIPPED])
def test_gate_tests_the_results_of_many_jobs(last: State) -> None:
    names = [f"test-{number}" for number in range(12)]
    tests = [f"contains(needs.*.result, '{one}')" for one in ("failure", "cancelled", "skipped")]
    steps = [{"run": "x", "env": {"A": "${{ join(needs.*.result) }}"}}]
    steps += [{"run": f"y{count}", "if": " || ".join(tests[:count])} for count in (1, 2, 3)]
    text = jobs(**dict.fromkeys(names, ""), gate=f"needs: {names}, if: always(), steps: {json.dumps(steps)}")
    first, *failing = values_after(text, "gate", dict.fromkeys(names, State.SUCCEEDED) | {names[-1]: last})
    result, count = {"succeeded": ("success", 0), "lost": ("failure", 3), "cancelled": (last, 2)}.get(last, (last, 1))
    assert (first.env["A"], len(failing)) == ("success," * 11 + result, count)


@pytest.mark.parametrize(
    ("on", "condition", "todo"),
    [
        ("[push, workflow_run, release]", "true", ""),
        ("[pull_request, pull_request_target]", "true", ""),
        ("[push, pull_request_target]", "true", "on.pull_request_target"),
        ("{push: {branches: [main]}, create: }", "true", "on.create"),
        ("[push, issues]", "github.event_name == 'issues'", "on.issues"),
        ("[workflow_dispatch, workflow_run]", "true", "on.workflow_run"),
    ],
)
def test_event_that_only_repeats_the_jobs_of_another_is_dropped(on: str, condition: str, todo: str) -> None:
    text = jobs(f"on: {on}", a="", b=f"if: {condition}")
    assert said(text).partition(":")[0].strip("'") == todo
    assert ("the event" in said(text, "dropped")) is not bool(todo)


def test_job_of_a_dropped_event_is_reported() -> None:
    text = jobs("on: [push, release]", a="", b="if: github.event_name != 'push'")
    assert "'b' can never run" in said(text, "dropped") and started(text, **of_tag("v1")) == "a"


def test_variable_can_name_a_program() -> None:
    text = workflow("{run: echo CARGO=cross >>$GITHUB_ENV}, {run: '${{ env.CARGO }} test'}")
    assert what_runs(text)["a"][1].script == "${CARGO-} test"


def test_job_index_counts_the_matrix_jobs_of_other_systems() -> None:
    job = "runs-on: '${{ matrix.os }}', strategy: {matrix: {os: [macos-15, ubuntu-24.04]}},"
    assert "run: echo 1\n" in converted(workflow("{run: 'echo ${{ strategy.job-index }}'}", job)).text


def test_duplicate_runs_are_not_skipped() -> None:
    first = (
        "outputs: {skip: '${{ steps.s.outputs.should_skip }}'}, steps: [{id: s, uses: fkirc/skip-duplicate-actions@v5}]"
    )
    assert started(jobs(a=first, b="needs: a, if: needs.a.outputs.skip != 'true'")) == "b"
