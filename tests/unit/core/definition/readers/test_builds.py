"""Tests of the keys `build` and `docker`, and of what they require of an agent."""

from itertools import combinations

import pytest

from pistage.core import demand
from pistage.core.definition import build_plan
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.model import AgentInfo, Capacity
from pistage.core.plans.builds import ENGINE_IMAGE, Build, BuildLogin, BuildValue
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.value import replace
from tests.support.core.definition.documents import (
    only_step,
    only_task,
    plan_of,
    planned,
    planned_as_stored,
    refused,
    runs,
)

PERMISSIONS = (Feature.BUILD, Feature.UNTRUSTED_BUILD, Feature.DOCKER, Feature.UNTRUSTED_DOCKER)
LOGIN = "login: {username: ci, password: registry}"
ACTIONS = {
    "Image": "name: Image\nbuild: {secrets: {key: key}}\n",
    "Engine": "name: Engine\nimage: tools\ndocker: true\nsecrets: {KEY: key}\nrun: x\n",
}


def document(task, top=""):
    return f"name: a\nimage: i\n{top}\ntasks:\n  t: {task}\n"


def test_every_option_is_read():
    step = only_step(
        """
        name: a
        with: {version: '1.10'}
        build:
          context: web
          dockerfile: docker/Dockerfile
          target: runtime
          args: {VERSION: '{{ .version }}', DEBUG: false, DATE: {from_env: TODAY}, ABSENT: null}
          labels: [team=shop, {from_env: LABELS}]
          tags: ['shop:{{ .version }}', {from_env: TAGS}]
          platforms: linux/arm64
          secrets: {npmrc: npm}
          login: {registry: ghcr.io, username: ci, password: registry}
          push: true
          cache: false
        """
    )
    secrets = {one.name: one.variable for one in step.secrets}
    assert step.build == Build(
        context=BuildValue(text="web"),
        dockerfile=BuildValue(text="docker/Dockerfile"),
        target=BuildValue(text="runtime"),
        args=(
            BuildValue(name="VERSION", text="1.10"),
            BuildValue(name="DEBUG", text="false"),
            BuildValue(name="DATE", variable="TODAY"),
        ),
        labels=(BuildValue(text="team=shop"), BuildValue(variable="LABELS")),
        tags=(BuildValue(text="shop:1.10"), BuildValue(variable="TAGS")),
        platforms=(BuildValue(text="linux/arm64"),),
        secrets=(("npmrc", secrets["npm"]),),
        logins=(
            BuildLogin(
                registry=BuildValue(text="ghcr.io"), username=BuildValue(text="ci"), password=secrets["registry"]
            ),
        ),
        push=BuildValue(text="true"),
        cache=BuildValue(text="false"),
    )


def test_runtime_expressions_become_variables_of_the_step():
    task = only_task(document("{matrix: {v: [a, b]}, build: {tags: 'shop:{{ .matrix.v }}', push: .matrix.v == 'b'}}"))
    steps = [next(with_runtime_values(task, leg.task.values).steps()) for leg in resolve_task(task, ()).legs]
    found = [(step.build.tags[0].value_in(step.env), step.build.push.value_in(step.env)) for step in steps]
    assert found == [("shop:a", "false"), ("shop:b", "true")]


@pytest.mark.parametrize("push", [".matrix.v", "'{{ .matrix.v }}'", "true and .matrix.v"])
def test_push_that_is_decided_during_the_run_is_true_for_the_same_values_as_when(push):
    matrix = "{v: [v1.0, 1, 'True', 0, 'FALSE', false]}"
    task = only_task(document(f"{{matrix: {matrix}, build: {{tags: shop, push: {push}}}}}"))
    steps = [next(with_runtime_values(task, leg.task.values).steps()) for leg in resolve_task(task, ()).legs]
    assert [step.build.push.value_in(step.env) for step in steps] == ["true"] * 3 + ["false"] * 3


@pytest.mark.parametrize(
    ("push", "names"), [("push: .go", []), ("push: not .go", ["registry"]), ("push: false", ["registry"])]
)
def test_login_is_not_requested_if_a_condition_rules_out_the_push(push, names):
    step = only_step(document(f"{{build: {{tags: shop, {push}, {LOGIN}}}}}"), go=False)
    assert [one.name for one in step.secrets] == names
    assert len(step.build.logins) == len(names)


@pytest.mark.parametrize("build", ["{build: true}", "{dep: Image}"])
def test_no_step_continues_in_the_container_of_a_build(build):
    task = only_task(document(f"[{build}, {{run: a}}, {build}, {{run: b}}]"), ACTIONS)
    assert runs(task) == [(ENGINE_IMAGE, "c1", None), ("i", "c2", "a"), (ENGINE_IMAGE, "c3", None), ("i", "c2", "b")]
    assert task.shares_workspace


def test_build_does_not_inherit_the_image_user_volumes_or_networks():
    top = "user: '7'\nvolumes: ['data:/usr/local/bin']\nnetworks: [net]\nresources: {cpus: 1}"
    task = only_task(document("[{dep: Image, image: mine}]", top), ACTIONS)
    (step,), (context,) = task.steps(), task.contexts
    assert (context.image, context.mounts, context.networks, step.user) == (ENGINE_IMAGE, (), (), None)
    assert context.resources.cpus_milli == 1000


def test_build_outputs_are_required_unless_the_build_may_not_run():
    def declared(task):
        return {one.name: one.declared for one in only_task(document(task)).outputs}

    assert declared("{build: true, outputs: [other]}") == {"other": "{}", "image": "{}", "digest": "{}"}
    assert declared("[{build: true, when: failure}]") == dict.fromkeys(("image", "digest"), '{"default":""}')


@pytest.mark.parametrize(
    ("task", "code"),
    [
        ("{build: web}", "wrong-kind"),
        ("{build: false}", "wrong-kind"),
        ("{build: {push: true}}", "no-tags"),
        ("{build: {tags: a, push: always}}", "wrong-kind"),
        ("{build: {tags: [[a]]}}", "wrong-kind"),
        ("{build: {tags: {from_env: $TAG}}}", "bad-variable"),
        (f"{{build: {{tags: [{'a, ' * 101}]}}}}", "too-many-entries"),
        ("{build: {tags: [shop, 'a:1, ghcr.io/Team/shop']}}", "bad-build"),
        ("{build: {cache: 'type=gha'}}", "bad-build"),
        ("{build: {platforms: linux arm64}}", "bad-build"),
        ("{build: {context: /src}}", "bad-build"),
        ("{build: {dockerfile: /workspace/../Dockerfile}}", "bad-build"),
        ("{build: {args: {A=B: c}}}", "bad-name"),
        ("{build: {secrets: {'a,src=/x': c}}}", "bad-name"),
        ("{build: {login: {username: a}}}", "bad-login"),
        ("{build: {login: {username: a, password: 'not a name!'}}}", "bad-secret"),
        ("{build: {tag: shop}}", "unknown-key"),
        ("[{build: {tags: shop}, run: x}]", "misplaced-key"),
        ("[{build: true, image: x}]", "no-effect"),
        ("[{build: true, volumes: ['a:/a']}]", "no-effect"),
        ("[{build: true, on: {failed: sh}}]", "no-effect"),
        ("[{dep: Image, on: {retry: 1, reentry: sh}}]", "no-effect"),
        ("[{dep: Image}, {run: x, from: main}]", "bad-from"),
        ("{build: true, workspace: own}", "own-workspace"),
        ("{build: true, reuse: true}", "not-reusable"),
        ("{docker: true, reuse: true, run: x}", "not-reusable"),
        ("{docker: true, services: {docker: {image: x}}, run: x}", "service-conflict"),
        ("{docker: [{image: x}], run: x}", "wrong-kind"),
    ],
)
def test_invalid_use_is_rejected(task, code):
    assert [one["code"] for one in refused(document(task), ACTIONS) if one["severity"] == "error"] == [code]


@pytest.mark.parametrize(
    "task",
    [
        "[{run: x}, {build: {tags: Shop}, when: false}]",
        "{build: {tags: Shop}, when: false}",
        "{build: {tags: 'shop:{{ .branch }}'}}",
        "{build: {context: .., dockerfile: '/workspace/a,b'}, workdir: web}",
    ],
)
def test_value_that_may_be_valid_or_unused_is_left_to_the_agent(task):
    made = planned(document(task) + "  u: {run: x}", parameters={"branch": "feature/login"})
    assert "bad-build" not in [one.code for one in made.findings]


@pytest.mark.parametrize(
    "note", ["build: nightly", "build: true", "build: {context: .}", "built: 2024", "builds: 2", "dockers: 2"]
)
def test_note_that_resembles_a_build_is_ignored_only_in_a_stored_file(note):
    made = planned_as_stored(document(f"[{{run: x, {note}}}]"))
    assert [step.build for step in made.plan.tasks[0].steps()] == [None]
    assert [one.severity for one in made.findings] == ["warning"]


@pytest.mark.parametrize("note", ["docker: alpine", "docker: true", "provider_token: ask Ada", "changed: today"])
def test_key_that_an_earlier_release_ignored_fails_only_a_new_file(note):
    text = document(f"[{{run: x, {note}}}]")
    assert refused(text)
    (task,) = build_plan(text, actions=lambda _: None, parameters={}, is_stored=True).plan.tasks
    assert not task.needs_engine and not any(task.secret_uses())


def test_docker_is_inherited_from_the_file_and_from_actions():
    text = "name: a\nimage: i\ndocker: true\ntasks: {a: {run: x}, b: {run: x, docker: false}}"
    assert [task.has_docker for task in plan_of(text).tasks] == [True, False]
    assert only_task(document("[{dep: Engine}]"), ACTIONS).has_docker
    assert not only_task(document("[{run: x}, {dep: Engine, when: false}]"), ACTIONS).has_docker


@pytest.mark.parametrize(
    ("task", "is_isolated"),
    [
        ("[{dep: Engine}]", True),
        ("[{dep: Image}]", True),
        ("[{dep: Engine}, {image: mine, run: x}]", False),
        ("[{run: x}, {dep: Image}]", False),
        ("{docker: true, steps: [{dep: Image}]}", False),
    ],
)
def test_action_that_shares_an_engine_with_its_caller_loses_its_secrets(task, is_isolated):
    (secret,) = only_task(f"name: a\ntasks:\n  t: {task}", ACTIONS).secret_uses()
    assert bool(secret.action) == is_isolated


@pytest.mark.parametrize("task", ["{build: true}", "{docker: true, run: x}"])
def test_both_keys_need_upgraded_masters(task):
    assert max(versions_in(only_task(document(task)))) == 6


def reasons(task, allowed, *, is_untrusted):
    wanted = demand.from_json(demand.demands_of(plan_of(document(task)))[0])
    features = (*(set(Feature) - set(PERMISSIONS)), *allowed)
    capacity = Capacity(cpus_milli=1000, memory_bytes=1 << 30, slots=1)
    agent = AgentInfo(
        id="a", name="a", incarnation="1", version="1", runtimes=("docker",), capacity=capacity, features=features
    )
    return list(demand.mismatches(replace(wanted, is_untrusted=is_untrusted), agent))


@pytest.mark.parametrize("is_untrusted", [False, True])
@pytest.mark.parametrize(
    ("task", "first", "second"), [("{build: true}", *PERMISSIONS[:2]), ("{docker: true, run: x}", *PERMISSIONS[2:])]
)
def test_agent_needs_the_permission_and_a_second_one_for_untrusted_runs(task, first, second, is_untrusted):
    for allowed in (some for size in range(5) for some in combinations(PERMISSIONS, size)):
        missing = [one for one in (first, second)[: 1 + is_untrusted] if one not in allowed][:1]
        found = reasons(task, allowed, is_untrusted=is_untrusted)
        assert [reason.rpartition(" ")[2] for reason in found] == [f"(allow_{one})" for one in missing]


def test_plans_whose_builds_differ_do_not_cover_each_other():
    """Otherwise the run of a push would replace the run of a pull request that builds something else."""
    text = document("{build: {target: '{{ .target }}'}}")
    first, second = (plan_of(text, parameters={"target": one}).selected_steps for one in ("test", "runtime"))
    assert first.isdisjoint(second)


PUBLISH = "publish: {image: 'shop:1', tags: 'ghcr.io/shop:dev'}"


@pytest.mark.parametrize("task", [f"{{{PUBLISH}}}", f"[{{{PUBLISH}}}]", "{dep: Publish}"])
def test_publish_needs_no_container_even_if_its_file_has_some(task):
    top = "docker: true\nservices: {db: {image: db}}\nresources: {cpus: 2}\nuser: '7'"
    made = only_task(document(task, top), actions={"Publish": f"name: Publish\n{PUBLISH}"})
    assert made.only_publishes and not (made.images or made.needs_engine or [*demand.traits_of(made)])
    assert max(versions_in(made)) == 7


@pytest.mark.parametrize(
    ("task", "code"),
    [
        ("{publish: true}", "wrong-kind"),
        ("{publish: {image: a, tags: b/c, push: false}}", "no-effect"),
        ("{publish: {image: a, tags: b/c, platforms: linux/arm64}}", "no-effect"),
        ("{publish: {tags: a}}", "bad-build"),
        ("{publish: {image: a, tags: []}}", "bad-build"),
        ("{publish: {image: a, tags: 'A b'}}", "bad-build"),
        (f"{{{PUBLISH}, build: true}}", "misplaced-key"),
        (f"{{{PUBLISH}, steps: [{{run: x}}]}}", "misplaced-key"),
        (f"[{{{PUBLISH}, image: i}}]", "no-effect"),
        (f"{{{PUBLISH}, artifacts: {{a: a}}}}", "no-effect"),
        (f"{{{PUBLISH}, reuse: true}}", "not-reusable"),
    ],
)
def test_a_mistake_in_publish_is_reported(task, code):
    codes = [one["code"] for one in refused(document(task)) if one["severity"] == "error"]
    assert codes in ([code], ["unknown-key", code])


@pytest.mark.parametrize(
    "step", [PUBLISH, f"{PUBLISH}, when: false", "build: {login: {username: ci, password: {from_env: P}}}"]
)
def test_older_agents_and_masters_get_no_new_way_to_push(step):
    plan = plan_of(document(f"[{{run: x}}, {{{step}}}]"))
    assert Feature.PUSH_KEYS in demand.from_json(demand.demands_of(plan)[0]).features
    assert max(versions_in(plan)) == 7


@pytest.mark.parametrize("later", [PUBLISH, "run: x"])
def test_an_image_for_publish_is_built_by_an_agent_that_stores_it(later):
    plan = plan_of(f"name: P\ntasks: {{image: {{build: true}}, later: {{needs: image, {later}}}}}")
    assert (Feature.STORED_IMAGES in demand.from_json(demand.demands_of(plan)[0]).features) is (later == PUBLISH)
