"""Literal matrix values work like parameters: a job equals its task planned with these values as parameters."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from pistage.core import codec, demand
from pistage.core import commands as c
from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.definition.keys.table import KEYS, STEPS, TASKS
from pistage.core.definition.planner.local_runs import skip_steps_without_secrets, with_only
from pistage.core.definition.planner.runtime_expressions import NeededTask, resolve_task
from pistage.core.features import Feature
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.model import State
from pistage.core.plans import transforms
from pistage.core.plans.plan import Mount, Plan, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.plans.shared_parameters import with_shared_parameters
from pistage.core.plans.variants import task_of_job
from pistage.errors import PistageError
from pistage.master.planning.runtime_expressions import DueTask, resolution_of
from pistage.value import replace
from tests.support.core.definition.documents import library
from tests.support.core.machine.cluster import Cluster

ACTIONS = library(
    {
        "Say": "name: Say\nimage: i\ninputs: {word: {}}\nsecrets: {T: bound}\nrun: echo {{ .word }}",
        "Each": "name: Each\nimage: i\ntasks: {main: {matrix: {v: [a, b]}, run: 'echo {{ .matrix.v }}'}}",
    }
)
BUILD = {"run": "x", "artifacts": {"site": "s"}, "outputs": {"all": {"type": "list"}}}
VALUE = "{{ .matrix.v }}"


def text_of(task: dict, **top) -> str:
    return json.dumps({"name": "T", "image": "i", **top, "tasks": {"t": task, "build": BUILD}})


def plan_of(task: dict, **top) -> Plan:
    return build_plan(text_of(task, **top), actions=ACTIONS).plan


def stored_jobs(plan: Plan) -> list[tuple[Task, demand.Demand]]:
    """Expand the first task in the state machine, and return what its jobs run and require."""
    cluster, task = Cluster(), replace(plan.tasks[0], needs=())
    with closing(cluster.db):
        cluster.db.execute("INSERT OR REPLACE INTO meta (key, value) VALUES ('command_version', '7')")
        cluster.submit(replace(plan, tasks=(task,)))
        resolution = resolution_of(DueTask("r1", 0, codec.to_json(Task, task), (), 0))
        assert cluster.apply(c.ResolveTasks(at=cluster.now, resolutions=(resolution,))).error is None
        sql = (
            f"SELECT {SPEC}, late, demand FROM task JOIN task_values USING (run_id, position) WHERE state != 'skipped'"
        )
        return [
            (with_runtime_values(codec.from_json(Task, spec), json.loads(late)), demand.from_json(wanted))
            for spec, late, wanted in cluster.db.execute(f"{sql} ORDER BY position")
        ]


def comparable(task: Task) -> Task:
    task = with_shared_parameters(task)
    body = transforms.with_steps(
        task.body, lambda step: replace(step, parameters=tuple(p for p in step.parameters if p.name != "matrix"))
    )
    return replace(task, body=body, matrix=None, needs=(), gang=None, constraints=())


def with_one_template(example):
    """Yield each scalar of an example, with the example in which a template replaces it."""
    if isinstance(example, dict):
        for key, item in example.items():
            yield from ((value, {**example, key: made}) for value, made in with_one_template(item))
    elif isinstance(example, list):
        for at, item in enumerate(example):
            yield from ((value, [*example[:at], made, *example[at + 1 :]]) for value, made in with_one_template(item))
    elif example is not None:
        yield example, VALUE


def tasks_with_templates():
    examples = [(key.name, key.example) for key in KEYS if key.places & (TASKS | STEPS)]
    examples += {
        "retry": {"failure": 2, "backoff": {"initial": "2s"}},
        "artifacts": {"a": {"paths": "p", "keep": "1d", "when": "always", "resume": True}},
        "build": {"context": "api", "target": "t", "args": {"A": "b"}, "secrets": {"s": "n"}, "cache": False},
        "services": {"db": {"image": "i", "command": ["a"], "ports": [5432], "user": "u", "secrets": {"A": "b"}}},
        "when": True,
    }.items()
    for name, example in examples:
        if name not in {"matrix", "deploys", "retires", "split"} and example != "always":
            for value, made in with_one_template(example):
                for keys in ({name: made}, {"run": "x", name: made}):
                    yield from ((name, value, {"needs": "build", **one}) for one in (keys, {"steps": [keys]}))
    yield "pull", "always", {"run": "x", "pull": VALUE}
    yield "dep", "a; b", {"dep": "Say", "with": {"word": VALUE}}
    yield "dep", "a", {"steps": [{"dep": "Say", "with": {"word": VALUE}}, {"run": "shares the container"}]}


def test_job_equals_its_task_planned_with_parameters() -> None:
    tried = set()
    for key, value, task in tasks_with_templates():
        try:
            expected = plan_of(task, **{"with": {"matrix": {"v": value}}})
        except PistageError:
            continue
        if VALUE in codec.to_json(Plan, expected):  # the key takes no parameters
            continue
        tried.add(key)
        plan = plan_of(task | {"matrix": {"v": [value]}})
        if key in {"build", "publish", "concurrency"} and not plan.tasks[0].variants:  # these keep runtime values apart
            plan = plan_of(task | {"matrix": {"v": [value], "w": ["1h"]}, "timeout": "{{ .matrix.w }}"})
        [(job, wanted)] = stored_jobs(plan)
        assert comparable(job) == comparable(expected.tasks[0]), task
        assert (plan.volumes, plan.networks) == (expected.volumes, expected.networks), task
        alone = demand.from_json(demand.demands_of(expected)[0])
        of_late_condition = {Feature.RELEASE_0_8} if key == "when" else set()
        assert set(wanted.features) - of_late_condition == {*alone.features, Feature.MATRIX} - of_late_condition, task
        assert set(wanted.traits) - {"networks"} == set(alone.traits), task
        assert replace(wanted, features=alone.features, traits=alone.traits) == alone, task
    assert tried >= {"run", "workdir", "secrets", "name", "resources", "volumes", "files", "timeout", "on", "dep"}


def test_each_job_has_its_own_secrets_and_resources() -> None:
    matrix = {"v": [1, 2, 3], "include": [{"v": 1, "key": "one"}, {"v": 3, "key": "three"}]}
    keys = {"when": ".matrix.key != ''", "secrets": {"K": "{{ .matrix.key }}"}, "resources": {"cpus": VALUE}}
    text = text_of({"matrix": matrix, "run": "x", **keys})
    planned = build_plan(text, actions=ACTIONS)
    found = [([use.name for use in job.secret_uses()], one.whole.cpus_milli) for job, one in stored_jobs(planned.plan)]
    assert found == [(["one"], 1000), (["three"], 3000)]
    assert lint_pipeline(text, actions=ACTIONS).findings == ()
    local = skip_steps_without_secrets(planned, {"three"}).plan
    assert [job.resources.cpus_milli for job, _ in stored_jobs(local)] == [3000]
    with pytest.raises(PistageError, match="no secret 'one'"):
        with_only(local, ["t:1,one"])


@pytest.mark.parametrize(
    "change",
    [
        transforms.with_exposed_secrets,
        transforms.without_caches,
        lambda plan: transforms.with_hold(plan, 60),
        lambda plan: transforms.with_mounts(plan, [Mount(kind="bind", source="/a", target="/a")]),
    ],
)
def test_changes_to_a_plan_reach_its_variants(change) -> None:
    task = {"run": f"echo {VALUE}", "secrets": {"K": VALUE}, "cache": {"key": "k", "paths": ["p"]}}
    [(job, _)] = stored_jobs(change(plan_of(task | {"matrix": {"v": ["a"]}})))
    assert comparable(job) == comparable(change(plan_of(task, **{"with": {"matrix": {"v": "a"}}})).tasks[0])


def test_literal_variable_works_beside_one_from_an_output() -> None:
    matrix = {"v": ["a", "b"], "w": "{{ .needs.build.outputs.all }}"}
    keys = {"run": f"echo {VALUE}", "env": {"W": VALUE + "{{ .matrix.w }}"}, "when": ".matrix.w != 'y'"}
    task = plan_of({"needs": "build", "matrix": matrix, **keys}).tasks[0]
    legs = resolve_task(task, [NeededTask(name="build", state=State.SUCCEEDED, outputs='{"all": ["x", "y"]}')]).legs
    jobs = [
        with_runtime_values(task_of_job(task, leg.variant), leg.task.values) for leg in legs if not leg.task.skip_reason
    ]
    assert [(job.first_step().script, job.first_step().env["W"]) for job in jobs] == [
        ("echo a", "ax"),
        ("echo b", "bx"),
    ]


def test_matrix_without_variants_is_skipped_or_fails() -> None:
    def resolved(matrix: dict) -> c.Resolution:
        task = plan_of({"matrix": matrix, "run": VALUE}).tasks[0]
        return resolution_of(DueTask("r1", 0, codec.to_json(Task, task), (), 0))

    assert resolved({"v": ["a"], "exclude": [{"v": "a"}]}).skip_reason == "its matrix has no legs"
    huge = {name: list(range(50)) for name in "abc"} | {"v": [], "include": [dict.fromkeys("abcv", 1)]}
    assert "too many combinations" in resolved(huge).failure


def test_matrix_of_an_action_has_variants_too() -> None:
    assert [job.first_step().script for job, _ in stored_jobs(plan_of({"dep": "Each"}))] == ["echo a", "echo b"]


def test_runtime_expressions_and_step_names_need_no_variants() -> None:
    plan = plan_of({"matrix": {"v": ["a", "b"]}, "image": VALUE, "steps": [{"name": f"test {VALUE}", "run": "x"}]})
    assert plan.tasks[0].variants == ()
    assert [job.first_step().name for job, _ in stored_jobs(plan)] == ["test a", "test b"]


@pytest.mark.parametrize("source", ["{{ .git.message }}", "{{ .needs.build.outputs.all[0] }}", "{{ .given }}"])
@pytest.mark.parametrize(
    "keys",
    [
        {"run": VALUE},
        {"run": "{{ .matrix | tojson }}"},
        {"run": "{{ .matrix[.matrix.w] }}"},
        {"run": "{{ .x }}", "with": {"x": VALUE}},
        {"dep": "Say", "with": {"word": VALUE}},
        {"run": "x", "secrets": {"K": VALUE}},
    ],
)
def test_computed_values_stay_refused(source: str, keys: dict) -> None:
    for matrix in ({"v": ["a", source]}, {"v": [{"k": source}]}, {"v": ["a"], "include": [{"v": source, "w": "v"}]}):
        text = text_of({"needs": "build", "matrix": {"w": ["v"], **matrix}, **keys}, on="push")
        assert {one.code for one in lint_pipeline(text, actions=ACTIONS).errors} == {"late-value"}


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"deploys": VALUE}, "'call' it with the matrix"),
        ({"run": "{{ .matrix.typo }}"}, "this task has .matrix.v"),
        ({"timeout": VALUE}, "'always'"),
        ({"when": VALUE}, "all matrix jobs share 'when: always'"),
        ({"matrix": {"v": list(range(1001))}}, "has 1001 jobs"),
    ],
)
def test_mistakes_are_reported_before_the_run(keys: dict, said: str) -> None:
    [error] = lint_pipeline(text_of({"matrix": {"v": ["always"]}, "run": VALUE, **keys}), actions=ACTIONS).errors
    assert said in f"{error.message} {error.hint}"
