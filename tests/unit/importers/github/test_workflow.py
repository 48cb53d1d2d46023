"""Tests of converting GitHub Actions workflows to Pistage pipeline files.

The result must behave like the original, or have a `todo` key that marks what must be ported by hand.
"""

import json
from random import Random

import pytest

from pistage.core.plans.git import GitEvent, PullRequest
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.importers.imports import converted, said, what_runs, workflow

CLOSED = "on: {pull_request: {types: [closed], branches: [main]}}"
PUSH = {"branch": "Main", "message": "false"}
EVENTS = [PUSH, {"branch": "topic"}, of_tag("v1"), of_pull_request(), {"event": GitEvent.SCHEDULE}]


@pytest.mark.parametrize("is_merged", [True, False])
def test_a_workflow_for_closed_pull_requests_knows_their_number_and_whether_they_were_merged(is_merged: bool) -> None:
    steps = "{run: x, env: {A: '${{ github.event_name }} ${{ github.event.action }} ${{ github.event.number }}'}}"
    text = workflow(f"{steps}, {{run: y, if: github.event.pull_request.merged == true}}", top=CLOSED)
    about = PullRequest(number=7, branch="fix", base="main", is_fork=False, is_merged=is_merged)
    found = what_runs(text, event=GitEvent.PULL_REQUEST_CLOSED, branch="", pull_request=about)["a"]
    assert (len(found), found[0].env["A"]) == (1 + is_merged, "pull_request closed 7")
    assert ("pull_request_closed: main" in converted(text).text.replace("[", ""), said(text)) == (True, "")


def test_the_base_commit_of_a_closed_pull_request_becomes_a_todo() -> None:
    steps = "{run: x, env: {A: '${{ github.event.pull_request.base.sha }}'}}"
    assert "has no value here" in said(workflow(steps, top=CLOSED))
    assert said(workflow(steps)) == ""


def test_the_remark_about_activity_types_names_edits() -> None:
    assert "if an edit alters its plan" in said(workflow(top="on: {pull_request: {types: [labeled]}}"))


def holds(condition: str, **facts: object) -> bool:
    steps = what_runs(workflow(f"{{run: x}}, {{run: y, if: {json.dumps(condition)}}}"), **facts)["a"]
    return len(steps) == 2


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("'false'", True),
        ("'ABC' == 'abc' && '1.0' == 1 && null == 0 && '' == false && true == 1", True),
        ("'true' == true", False),
        ("'10' < '9' && !('10' < 9)", True),
        ("!'a' == false", True),
        ("contains(fromJSON('[\"a\", 2]'), '2') && !contains(fromJSON('[\"ab\"]'), 'a')", True),
        ("format('{{{0}}}', 'it''s') == '{it''s}'", True),
        ("(0 || 'a') == 'a' && ('a' && 0) == 0 && fromJSON('{\"A\": [5]}').a[0] == 5", True),
        ("runner.os == 'Windows' && unknown.name", False),
    ],
)
def test_expressions_follow_the_rules_of_github(condition: str, expected: bool) -> None:
    assert holds(condition) is expected


@pytest.mark.parametrize(
    ("condition", "values", "expected"),
    [
        ("<>.draft == false", {"is_draft": True}, False),
        ("<>.draft == false", {"is_draft": False}, True),
        ("<>.draft == false", {}, True),
        ("!<>.draft", {"is_draft": True}, False),
        ("contains(<>.labels.*.name, 'CI: full')", {"labels": ("a", "ci: Full")}, True),
        ("contains(<>.labels.*.name, 'full')", {"labels": ("ci: full",)}, False),
        ("contains(<>.labels.*.name, '')", {"labels": ()}, False),
        ("!contains(<>.labels.*.name, 'skip')", {}, True),
        ("<>.base.sha == 'abc'", {"base_commit": "abc"}, True),
        ("<>.base.sha", {}, False),
    ],
)
def test_drafts_labels_and_the_base_commit_are_converted(
    condition: str, values: dict[str, object], expected: bool
) -> None:
    facts = of_pull_request(**values) if values else {}
    assert holds(condition.replace("<>", "github.event.pull_request"), **facts) is expected


@pytest.mark.parametrize("condition", ["<>.draft", "contains(<>.labels.*.name, 'skip-tests')", "<>.base.sha"])
def test_a_merge_queue_has_no_draft_state_labels_or_base_commit(condition: str) -> None:
    condition = condition.replace("<>", "github.event.pull_request")
    facts = of_pull_request(is_draft=True, labels=("skip-tests",), base_commit="abc")
    assert holds(condition, **facts)
    assert holds(f"!{condition}", **facts, queue_branch="gh-readonly-queue/main/pr-7-abc")


def _condition(random: Random, depth: int) -> str:
    if depth:
        one, other = _condition(random, depth - 1), _condition(random, random.randrange(depth))
        return random.choice([f"({one} && {other})", f"{one} || {other}", f"{one} && {other}", f"!({one})"])
    name = random.choice(["<event_name>", "<ref_type>", "<head_ref>", "<event.head_commit.message>", "<base_ref>"])
    name = random.choice([name, name, f"(<head_ref> || {name})"])
    text = random.choice(["'PUSH'", "'tag'", "'main'", "'top'", "''", "'pull_request'", "'false'"])
    forms = ["{0}", "{0} == {1}", "{1} != {0}", "contains({0}, {1})", "startsWith({0}, {1})", "endsWith({0}, {1})"]
    return random.choice(forms).format(name, text)


@pytest.mark.parametrize("seed", range(25))
def test_converted_condition_gives_the_same_result_with_its_values_inlined(seed: int) -> None:
    condition = _condition(Random(seed), 2)
    names = ("event_name", "ref_type", "head_ref", "event.head_commit.message", "base_ref")
    at_github = [
        ("push", "branch", "", "false", ""),
        ("push", "branch", "", "", ""),
        ("push", "tag", "", "", ""),
        ("pull_request", "branch", "topic", "", "main"),
        ("schedule", "branch", "", "", ""),
    ]
    for facts, values in zip(EVENTS, at_github, strict=True):
        written = condition
        for name, value in zip(names, values, strict=True):
            written = written.replace(f"<{name}>", f"'{value}'")
        assert holds(condition.replace("<", "github.").replace(">", ""), **facts) is holds(written), (condition, facts)


def test_matrix_include_extends_and_adds_jobs_as_on_github() -> None:
    matrix = """{fruit: [apple, pear], animal: [cat, dog], exclude: [{fruit: pear, animal: dog}], include: [
      {color: green}, {color: pink, animal: cat}, {fruit: apple, shape: circle}, {fruit: banana}]}"""
    step = "{run: x, env: {A: '${{ matrix.fruit }} ${{ matrix.animal }} ${{ matrix.color }} ${{ matrix.shape }}'}}"
    jobs = what_runs(workflow(step, f"strategy: {{matrix: {matrix}}},"))
    assert [steps[0].env["A"].split() for steps in jobs.values()] == [
        ["apple", "cat", "pink", "circle"],
        ["apple", "dog", "green", "circle"],
        ["pear", "cat", "pink"],
        ["banana"],
    ]


def test_other_operating_systems_are_dropped_from_a_matrix() -> None:
    job = "runs-on: '${{ matrix.c.os }}', strategy: {matrix: {py-v: [3.10, pypy-3.11, 3.14t], c: [{os: ubuntu-22.04}, {os: macos-14}]}},"  # noqa: E501
    text = workflow("{uses: actions/setup-python@v5, with: {python-version: '${{ matrix.py-v }}'}}, {run: x}", job)
    assert {name: [dict(step.tools)["python"] for step in steps] for name, steps in what_runs(text).items()} == {
        "a:3.10": ["3.10"],
        "a:pypy-3.11": ["3.12", "3.12"],
        "a:3.14t": ["3.12", "3.12"],
    }
    assert "uv venv --seed --python pypy3.11 " in converted(text).text
    assert "macos-14" in said(text, "dropped") and "fail_fast: true" in converted(text).text


def test_skip_propagates_through_a_dropped_job() -> None:
    text = """
on: push
jobs:
  a: {runs-on: windows-latest, if: github.ref_type == 'tag', steps: [{run: x}]}
  b: {runs-on: ubuntu-latest, needs: a, if: always(), steps: [{run: x}]}
  c: {runs-on: ubuntu-latest, needs: b, steps: [{run: x}]}
"""
    assert list(what_runs(text)) == ["b"] and list(what_runs(text, **of_tag("v1"))) == ["b", "c"]


def test_workflow_dispatch_defaults_do_not_apply_to_a_push() -> None:
    inputs = "{dry-run: {type: boolean, default: true}, to: {type: choice, options: [a, b]}, note: {required: true}}"
    step = "{run: x, env: {A: '${{ inputs.to }}${{ inputs.note }}'}}, {run: y, if: inputs.dry-run}"
    text = workflow(step, top=f"on: {{push: , workflow_dispatch: {{inputs: {inputs}}}}}")
    assert [step.env for step in what_runs(text)["a"]] == [{"A": ""}]
    by_hand = what_runs(text, event=GitEvent.MANUAL, parameters={"note": "!"})["a"]
    assert [step.env for step in by_hand] == [{"A": "a!"}, {}]


def test_secrets_and_commit_text_reach_scripts_as_variables() -> None:
    one = converted(workflow("{run: 'f ${{ secrets.KEY }} ${{ github.head_ref }}', env: {T: '${{ secrets.NPM_T }}'}}"))
    assert one.secrets == ("key", "npm-t") and "run: f ${SECRET_KEY-} ${GITHUB_HEAD_REF}" in one.text


@pytest.mark.parametrize(
    ("text", "todo"),
    [
        (workflow("{uses: some/action@v1}"), "actions are not run"),
        (workflow("{uses: actions/checkout@v4, with: {novel: a}}"), "'novel' is not converted"),
        (workflow("{uses: actions/checkout@v4, with: {ref: other, lfs: true}}"), "the run's commit"),
        (workflow("{uses: actions/download-artifact@v4, with: {name: x}}"), "write 'files'"),
        (workflow("{uses: actions/cache@v4, with: {path: a, key: '${{ github.sha }}'}}"), "passes files"),
        (workflow("{run: x, novel: 1}"), "'novel' is not converted"),
        (workflow("{run: x, shell: pwsh}"), "as 'script'"),
        (workflow("{run: 'echo ${{ vars.A }}'}"), "copy its value"),
        (workflow("{run: 'echo ${{ toJSON(github) }}'}"), "tojson()"),
        (workflow("{run: 'echo ${{ a ( }}'}"), "cannot be read"),
        (workflow("{run: cat $GITHUB_EVENT_PATH}"), "$GITHUB_EVENT_PATH is not set"),
        (workflow("{run: 'echo ::set-output name=a::b%0Ac'}"), "has no effect"),
        (workflow("{run: x, if: '${{ false }} && true'}"), "always true"),
        (workflow("{run: x, if: steps.a.outcome == 'failure'}"), "steps.a.outcome"),
        (workflow("{run: x, if: failure() || github.head_ref}"), "differs after a failure"),
        (workflow('{run: x, if: "${{ false }}\\n"}'), "always true"),
        (workflow("{run: x, if: cancelled()}"), "after a cancellation"),
        (workflow("{run: 'a && ${{ github.head_ref }}'}"), "run as a command"),
        (workflow("{run: echo A=c >>$GITHUB_ENV, env: {A: b}}", "env: {A: a},"), "all set A"),
        (workflow(job="novel: 1,"), "'novel'"),
        (workflow(job="runs-on: [self-hosted, gpu],"), "not a standard runner"),
        (workflow(job="container: {image: a, options: --privileged},"), "'options'"),
        (workflow(job="strategy: {matrix: '${{ fromJSON(needs.b.outputs.c) }}'},"), "needs.b.outputs.c"),
        (workflow(job="runs-on: windows-latest,"), "none of the jobs can run"),
        (workflow("{run: x, if: github.event_name == 'release'}", top="on: [push, release]"), "'on.release'"),
        (workflow(top="on: {pull_request: {types: [opened, closed]}}"), "write pull_request_closed: true"),
        (workflow(top="on: {pull_request: {types: [labeled]}}"), "no other 'types'"),
        (workflow(top="on: {push: {tags: ['v1+']}}"), "matches different names"),
        (workflow(top="on: {schedule: [{cron: soon}]}"), "schedule"),
    ],
)
def test_unsupported_feature_becomes_a_todo(text: str, todo: str) -> None:
    assert todo in said(text)


@pytest.mark.parametrize(
    ("condition", "remark"), [("'!cancelled()'", "also runs"), ("failure() || cancelled()", "does not run")]
)
def test_import_reports_conditions_that_behave_differently_after_a_cancel(condition: str, remark: str) -> None:
    assert remark in said(workflow(f"{{run: x}}, {{run: y, if: {condition}}}"), "changed")


def test_pull_request_ref_is_its_merge_ref() -> None:
    text = workflow("{run: x, env: {A: '${{ github.ref }} ${{ github.ref_name }}'}}")
    facts = of_pull_request()
    number = facts["pull_request"].number
    assert what_runs(text, **facts)["a"][0].env == {"A": f"refs/pull/{number}/merge {number}/merge"}


def test_refs_that_shared_a_concurrency_group_still_do() -> None:
    text = workflow(top="on: push\nconcurrency: ${{ github.ref == 'refs/heads/main' && 'live' || 'staging' }}")
    plans = [plan_at(a_commit(converted(text).text, branch=branch)) for branch in ("main", "a", "b")]
    assert plans[0].concurrency != plans[1].concurrency == plans[2].concurrency


def test_variable_that_a_script_could_change_is_checked_at_run_time() -> None:
    steps = "{run: ./prepare}, {uses: actions/setup-node@v4, with: {node-version: '${{ env.V }}'}}"
    _, check = what_runs(workflow(steps, "env: {V: 20},"))["a"]
    assert ("node", "20") in check.tools and (check.script or "").startswith('[ "${V-}" = "20" ] ||')


def test_step_env_can_read_the_job_env() -> None:
    text = workflow("{run: x, env: {A: '${{ env.A }}-step', B: '${{ env.A }}'}}", "env: {A: job},")
    assert what_runs(text)["a"][0].env == {"A": "job-step", "B": "job"}


def test_a_cache_that_could_be_outdated_is_dropped() -> None:
    step = "{uses: actions/cache@v4, with: {path: PATH, key: \"k-${{ hashFiles('lock') }}\"}}, {run: x}"
    assert what_runs(workflow(step.replace("PATH", "build")))["a"][0].cache is None
    cache = what_runs(workflow(step.replace("PATH", "~/.npm")))["a"][0].cache
    assert cache is not None and (cache.key, cache.paths, cache.files) == ("k", ("~/.npm",), ("lock",))


def test_actor_and_triggering_actor_are_read_from_their_variables() -> None:
    steps = "[{run: 'echo ${{ github.actor }} ${{ github.triggering_actor }}'}]"
    text = f"on: push\njobs: {{a: {{runs-on: ubuntu-latest, container: i, steps: {steps}}}}}"
    (step,) = plan_at(a_commit(converted(text).text)).tasks[0].steps()
    assert "GITHUB_ACTOR" in (step.script or "") and "GITHUB_TRIGGERING_ACTOR" in (step.script or "")


def test_environment_becomes_deploys_with_a_protection_remark() -> None:
    text = workflow(job="environment: {name: production, url: 'https://example.org'},")
    assert [task.deploys for task in plan_at(a_commit(converted(text).text)).tasks] == ["production"]
    assert "pistage environment set production --repo" in said(text, "changed")


def test_service_stays_on_localhost_with_a_tcp_health_check() -> None:
    options = "--health-cmd pg_isready --health-interval 10s --shm-size=1g"
    service = f"{{image: 'postgres:${{{{ matrix.v }}}}', ports: [5432/tcp], options: '{options}'}}"
    job = f"strategy: {{matrix: {{v: [15, 16]}}}}, services: {{db: {service}}},"
    text = workflow("{run: x, env: {PORT: '${{ job.services.db.ports[5432] }}'}}", job)
    assert [steps[0].env["PORT"] for steps in what_runs(text).values()] == ["5432", "5432"]
    written = converted(text).text
    assert "image: postgres:{{ .matrix.v }}" in written
    assert all(one in written for one in ("ports: ['5432']", "health: pg_isready -h 127.0.0.1", "shm_size: 1g"))


@pytest.mark.parametrize(("go", "is_todo"), [("1.9", True), ("1.20.3", True), ("1.21", False), ("stable", False)])
def test_golangci_lint_with_go_before_1_21_is_a_todo(go: str, is_todo: bool) -> None:
    steps = f"{{uses: actions/setup-go@v5, with: {{go-version: '{go}'}}}}, {{uses: golangci/golangci-lint-action@v6}}"
    assert ("Go 1.21" in said(workflow(steps))) is is_todo


def test_pnpm_installs_the_packages_of_subdirectories_too() -> None:
    step = "{uses: pnpm/action-setup@v4, with: {version: 9, run_install: true}}"
    assert "pnpm recursive install" in converted(workflow(step)).text


def test_add_mask_is_converted_without_a_todo() -> None:
    (step,) = what_runs(workflow("{run: 'echo ::add-mask::abcd'}"))["a"]
    assert "echo ::add-mask::abcd" in str(step)
