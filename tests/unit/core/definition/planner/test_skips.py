"""The values of skipped steps are ignored, and the planner knows whether the Git context or a secret causes a skip."""

import json

import pytest

from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
from pistage.core.definition.planner.planning import build_plan
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.plans.engine_strings import problems_of
from pistage.core.plans.git import GitEvent
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.errors import PistageError
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import only_task, plan_of
from tests.support.releases.pipelines import STEP_SETTINGS

VALUE = "{{ .value }}"
ENGINE_KEYS = [
    {"image": VALUE},
    {"image": f"app:{VALUE}"},
    {"volumes": [{"name": VALUE, "target": "/data"}]},
    {"volumes": [{"name": "data", "target": VALUE}]},
    {"networks": [{"name": VALUE}]},
    {"networks": [{"name": "back", "aliases": [VALUE]}]},
    {"services": {"db": {"image": VALUE}}},
]


def with_second_step(keys: dict, value: str | None = None, **of_task: object) -> str:
    steps = [{"run": "make"}, {"image": "alpine", "run": "make"} | keys]
    tasks = {"a": {"steps": steps} | of_task}
    return json.dumps({"name": "a", "image": "alpine", "with": {"value": value}, "tasks": tasks})


@pytest.mark.parametrize(
    "keys", ENGINE_KEYS + [{key: one.filled(VALUE)} for key, one in STEP_SETTINGS.items()], ids=str
)
def test_no_template_of_a_skipped_step_is_rejected_by_the_planner_or_an_agent(keys: dict) -> None:
    for value in (None, "", "a,b:", "a b", "/a,b"):
        plan = plan_of(with_second_step(keys | {"when": False}, value))
        assert list(problems_of(plan.tasks[0], (*plan.volumes, *plan.networks))) == []


@pytest.mark.parametrize("keys", ENGINE_KEYS, ids=str)
def test_the_same_templates_are_checked_in_a_step_that_runs(keys: dict) -> None:
    with pytest.raises(PistageError, match="a,b:"):
        plan_of(with_second_step(keys, "a,b:"))


@pytest.mark.parametrize("when", [False, ".matrix.linter"])
def test_a_runtime_image_is_checked_only_in_the_jobs_that_use_it(when: object) -> None:
    matrix = {"os": ["a", "b"], "include": [{"os": "a", "linter": "a,b"}]}
    task = only_task(with_second_step({"when": when, "image": "{{ .matrix.linter }}"}, matrix=matrix))
    jobs = [with_runtime_values(task, leg.task.values) for leg in resolve_task(task, []).legs]
    assert [any(problems_of(job)) for job in jobs] == [bool(when), False]


@pytest.mark.parametrize("has_files", [False, True])
@pytest.mark.parametrize(
    ("steps", "has_image"),
    [
        ("{when: false, image: '{{ .absent }}', run: x}", False),
        ("{when: .matrix.a == 2, image: '{{ .matrix.a }}', run: x}", False),
        ("{when: false, image: '{{ .absent }}', run: x}, {when: .matrix.a == 2, image: alpine, run: x}", False),
        ("{when: false, image: '{{ .absent }}', run: x}, {image: alpine, run: x}", True),
        ("{when: false, image: alpine, run: x}", True),
    ],
)
def test_a_task_is_skipped_if_no_step_runs_and_no_image_can_hold_its_files(
    steps: str, has_image: bool, has_files: bool
) -> None:
    artifacts = "artifacts: {out: out}, " * has_files
    task = only_task(f"name: a\ntasks: {{a: {{matrix: {{a: [1]}}, {artifacts}steps: [{steps}]}}}}")
    assert bool(task.skip_reason or resolve_task(task, []).skip_reason) is (has_files and not has_image)


@pytest.mark.parametrize(
    ("task", "is_external"),
    [
        ("when: .full, run: make", False),
        ("when: .full, run: make, env: {A: '{{ .git.commit }}'}", False),
        ("when: .full, run: make, secrets: {A: missing}", False),
        ("when: .full, steps: [{when: .git.tag, run: make}]", False),
        ("when: .full, matrix: {a: ['{{ .git.commit }}']}, run: make", False),
        ("when: .git.commit, steps: [{when: .full, run: make}]", False),
        ("dep: ./lib/gated.yaml, with: {go: '{{ .full }}'}", False),
        ("run: make, secrets: {A: known}", False),
        ("when: .full and .git.commit, run: make", False),
        ("steps: [{when: [always, .git.tag and .git.commit and .full], run: make}]", False),
        ("when: .full or .git.tag, run: make", True),
        ("when: not .full and .derived, run: make", True),
        ("matrix: {a: [x]}, when: .matrix.a is defined and .git.tag, run: make", True),
        ("run: make, secrets: {A: missing}", True),
        ("when: .git.tag, run: make", True),
        ("when: '{{ .git.tag }}', run: make", True),
        ("when: .derived, run: make", True),
        ("steps: [{when: [always, .git.tag], run: make}]", True),
        ("""steps: [{when: "{{ 'always' if .git.tag else 'failure' }}", run: make}]""", True),
        ("matrix: {a: [x]}, when: .matrix.a == .git.branch, run: make", True),
        ("matrix: {a: ['{{ .git.event }}']}, when: .matrix.a == 'push', run: make", True),
        ("dep: ./lib/gated.yaml, with: {go: '{{ .pushed }}'}", True),
    ],
)
def test_a_skip_is_external_if_it_depends_on_the_git_context_or_a_secret(task: str, is_external: bool) -> None:
    parameters = """{full: false, pushed: "{{ .git.event == 'push' }}", derived: '{{ .pushed }}'}"""
    text = f"image: alpine\nwith: {parameters}\ntasks: {{a: {{{task}}}}}"
    action = "name: Gated\ninputs: {go: {type: boolean}}\nwhen: .go\ntasks: {a: {run: make}}"
    commit = a_commit(text, {"lib/gated.yaml": action}, event=GitEvent.LOCAL)
    planned = build_plan(text, actions=lambda _: None, commit=commit)
    assert skip_steps_without_secrets(planned, {"known"}).has_external_skips is is_external


@pytest.mark.parametrize(
    ("token", "known", "is_skipped", "env"),
    [
        ("true", (), False, {"PROVIDER_TOKEN": ""}),
        ("{variable: [A, B], permissions: {contents: read, issues: read}}", (), False, {"A": "", "B": ""}),
        ("{permissions: {contents: read, issues: write}}", (), True, {}),
        ("true", ("provider-token",), False, {}),
    ],
)
def test_a_missing_provider_token_skips_only_a_step_that_may_write(
    token: str, known: tuple[str, ...], is_skipped: bool, env: dict[str, str]
) -> None:
    text = f"image: alpine\ntasks: {{a: {{provider_token: {token}, run: make}}}}"
    planned = build_plan(text, actions=lambda _: None, commit=a_commit(text, event=GitEvent.LOCAL))
    local = skip_steps_without_secrets(planned, known)
    (step,) = local.plan.tasks[0].steps()
    assert (step.skip_reason is not None, local.has_external_skips, step.env) == (is_skipped, is_skipped, env)
    assert bool(step.secrets) is not bool(env)
