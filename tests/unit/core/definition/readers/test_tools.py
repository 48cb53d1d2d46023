"""Tests of the key `tools`, of what it requires of an agent, and of the hint that suggests it."""

import pytest

from pistage.agent.attempt.hints import of_missing_command
from pistage.core import demand
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.model import AgentInfo, Capacity
from pistage.core.plans.tools import match_specs, own_variables
from pistage.core.reuse.keys import TaskInputs, changed_inputs, key_of
from tests.support.core.definition.documents import only_step, only_task, plan_of, refused


def document(tools: str, task: str = "{run: x}") -> str:
    return f"name: a\nimage: debian\ntools: {tools}\ntasks:\n  t: {task}\n"


@pytest.mark.parametrize(
    ("rest", "expected"),
    [
        ("env: {A: a}\nrun: x", ["A"]),
        ("env: {A: a}\ntasks: {t: {env: {B: b, PATH: /bin, a-b: c}, run: x}}", ["B"]),
        ("env: {A: a}\ntasks: {t: {env: {B: b}, steps: [{env: {C: c}, secrets: {D: d}, run: x}]}}", ["C", "D"]),
        ("env: {A: a}\ntasks: {t: {env: {B: b}, steps: [{run: x}]}}", []),
    ],
)
def test_own_variables_are_those_beside_the_command(rest: str, expected: list[str]) -> None:
    step = only_step(f"name: a\nimage: debian\ntools: {{jq: 1}}\n{rest}")
    assert own_variables(step.env) == expected
    assert max(versions_in(step)) == 7  # masters and agents of 0.6 accept it


def test_versions_keep_their_spelling() -> None:
    step = only_step(document("{python: 3.10, node: 22, jq: '*', go: '>=1.20, <2'}"))
    assert match_specs(step.tools) == ["go>=1.20,<2", "jq=*", "nodejs=22", "python=3.10"]
    assert max(versions_in(step)) == 7


def test_each_matrix_job_has_its_version() -> None:
    task = only_task(document("{}", "{matrix: {v: [3.9, 3.10]}, tools: {python: '{{ .matrix.v }}'}, run: x}"))
    assert [one.first_step().tools for one in task.variants] == [(("python", "3.9"),), (("python", "3.10"),)]


@pytest.mark.parametrize(
    "tools",
    ["{jq: }", "{jq: latest}", "{jq: 1.x}", "{jq: '1[channel=a]'}", "{'a::jq': 1}", "{-c: 1}"],
)
def test_anything_but_names_and_versions_is_rejected(tools: str) -> None:
    (finding,) = refused(document(tools))
    assert finding["line"] == 3 and finding["hint"]


def test_note_in_a_stored_action_stays_a_note() -> None:
    actions = {"Old": "name: Old\ntools: {owner: team a, count: 3}\nrun: x"}
    assert only_step("name: a\ntasks: {a: [{dep: Old}]}", actions).tools == ()


def test_steps_inherit_tools_except_builds_plugins_and_actions_with_an_image() -> None:
    actions = {"Plain": "name: Plain\nrun: x", "Own": "name: Own\nimage: alpine\nrun: x"}
    steps = "{run: x}, {dep: Plain}, {run: x, tools: {go: 1}}, {run: x, tools: {}}, {dep: Own}, {build: true}"
    task = only_task(document("{jq: 1}", f"[{steps}, {{image: plugin, settings: {{a: b}}}}]"), actions)
    assert [match_specs(step.tools) for step in task.steps()] == [["jq=1"], ["jq=1"], ["go=1"], [], [], [], []]


@pytest.mark.parametrize(("beside", "owner"), [("", "Own"), (", tools: {jq: 1}", "")])
def test_action_that_gets_tools_from_its_caller_is_not_isolated(beside: str, owner: str) -> None:
    actions = {"Own": "name: Own\nimage: debian\nsecrets: {KEY: key}\nrun: x"}
    assert only_step(document("{go: 1}", f"[{{dep: Own{beside}}}]"), actions).secrets[0].action == owner


def test_requirements_cannot_be_installed_for_a_replaced_interpreter() -> None:
    task = "[{script: pass, language: python, requirements: [six]}]"
    assert only_step(document("{node: 22}", task)).tools
    assert "the image's python" in refused(document("{python: 3}", task))[0]["message"]


def test_versions_are_an_input_of_reuse() -> None:
    old, new = (key_of(TaskInputs(scope=(), task=only_task(document(f"{{jq: {one}}}")))) for one in (1, 2))
    assert old.key != new.key and changed_inputs(old.inputs, new.inputs) == ["'tools'"]


NO_CONTAINERS = "has no containers to install `tools` in"


@pytest.mark.parametrize(
    ("runtime", "lacks", "expected"),
    [
        ("oci", None, []),
        ("docker", Feature.TOOLS, ["runs version 1, which lacks the key tools: upgrade it"]),
        ("host", None, ["has no engine to run images with, and ignore_images is not set", NO_CONTAINERS]),
        ("sandbox", None, []),
    ],
)
def test_tools_need_a_current_agent_that_has_containers_or_ignores_images(
    runtime: str, lacks: Feature | None, expected: list[str]
) -> None:
    wanted = demand.from_json(demand.demands_of(plan_of(document("{jq: 1}")))[0])
    about = {"runtimes": (runtime,), "features": tuple(set(Feature) - {lacks}), "ignores_images": runtime == "sandbox"}
    capacity = Capacity(cpus_milli=1000, memory_bytes=1 << 30, slots=1)
    agent = AgentInfo(id="a", name="a", incarnation="1", version="1", capacity=capacity, **about)
    assert list(demand.mismatches(wanted, agent)) == expected


@pytest.mark.parametrize(
    ("printed", "name"),
    [
        ("/bin/sh: 1: npm: not found\n", "node"),
        ("/bin/sh: 1: eval: npm: not found\n", "node"),
        ("/bin/sh: eval: line 1: npm: not found\n", "node"),
        ("/tmp/script: line 3: jq: command not found\n", "jq"),
        ("/usr/bin/env: ‘python3’: No such file or directory\n", "python"),
        ("make: cargo: No such file or directory\nmake: *** [Makefile:2: all] Error 127\n", "rust"),
        ("/bin/sh: 1: ./build: not found\n", ""),
        ("/bin/sh: 1: source: not found\n", ""),
        ("/bin/sh: 1: gofmt: not found\n", ""),
        ("/bin/sh: 1: tput: not found\n3 tests failed\n", ""),
    ],
)
def test_hint_after_a_missing_command_adds_to_the_tools(printed: str, name: str) -> None:
    hint = of_missing_command(only_step(document("{go: 1.20}")), printed)
    assert bool(hint) == bool(name)
    if name:
        assert dict(only_step(f"name: a\nrun: x\n{hint.split('`')[1]}").tools) == {"go": "1.20", name: "*"}


def test_hint_after_a_missing_docker_names_its_key() -> None:
    assert "`docker: true`" in of_missing_command(only_step(document("{}")), "make: docker: No such file or directory")
