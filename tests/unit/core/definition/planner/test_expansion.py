"""Tests of expanding a pipeline file into its plan: the steps that run, with their images, containers and conditions.

A `dep` step calls an action (a reusable pipeline), and is replaced by the action's steps. `when` is a step's condition,
and `on` sets its retries and hooks.
"""

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.plans.plan import Block, When
from tests.support.core.definition.documents import library, only_step, only_task, plan_of, refused, runs

TWO_STEPS = "name: Two Steps\nuses:\n  main:\n    - {image: alpine, run: a}\n    - {image: debian, run: b}\n"
MAIN_AND_SIDE = "name: Sides\nuses:\n  side: [{image: side, run: s}]\n  main: [{image: main, run: m}]\n"
TWO_GROUPS = "name: Two Groups\nuses:\n  one: [{image: one, run: a}]\n  two: [{image: two, run: b}, {run: c}]\n"
BARE = "name: Bare\nrun: bare\n"
ACTIONS = {
    "Two Steps": TWO_STEPS,
    "Sides": MAIN_AND_SIDE,
    "Two Groups": TWO_GROUPS,
    "Bare": BARE,
    "Nested": "name: Nested\nuses:\n  main:\n    - dep: Two Steps\n    - {image: last, run: z}\n",
    "Bare Pair": "name: Bare Pair\nuses:\n  one: [{run: a}]\n  two: [{run: b}]\n",
}


def group(*steps: str) -> str:
    return "name: a\nuses:\n  main:\n" + "".join(f"    - {step}\n" for step in steps)


def test_tasks_and_steps_keep_their_order() -> None:
    plan = plan_of("name: a\nuses:\n  b: [{image: alpine, run: x}, {run: y}]\n  a: [{image: alpine, run: z}]\n")
    assert [(task.name, [step.script for step in task.steps()]) for task in plan.tasks] == [
        ("b", ["x", "y"]),
        ("a", ["z"]),
    ]
    assert [step.id for step in plan.tasks[0].steps()] == ["1", "2"]


def test_actions_are_expanded_recursively_and_pinned() -> None:
    plan = plan_of(group("dep: Nested"), ACTIONS)
    assert runs(plan.tasks[0]) == [("alpine", "c1", "a"), ("debian", "c2", "b"), ("last", "c3", "z")]
    assert [pin.name for pin in plan.pins] == ["Nested", "Two Steps"]
    assert all(len(pin.sha256) == 64 and pin.version == 1 for pin in plan.pins)


def test_step_with_both_dep_and_run_is_rejected_unless_the_file_was_accepted_earlier() -> None:
    text = group("{dep: Two Steps, run: never}")
    assert [one["code"] for one in refused(text, ACTIONS)] == ["dep-wins"]
    result = build_plan(text, actions=library(ACTIONS), is_stored=True)
    assert [step.script for step in result.plan.tasks[0].steps()] == ["a", "b"]
    (finding,) = result.findings
    assert (finding.code, finding.path) == ("dep-wins", "uses.main[0].run")


def test_sixteen_levels_of_actions_are_allowed() -> None:
    levels = {f"L{n}": f"name: L{n}\nuses: {{main: [{{dep: L{n + 1}}}]}}\n" for n in range(1, 16)}
    levels["L16"] = "name: L16\nimage: alpine\nrun: deep\n"
    assert only_step(group("dep: L1"), levels).script == "deep"


def test_image_of_a_dep_step_overrides_only_the_first_step_of_each_action_task() -> None:
    (task,) = plan_of(group("{dep: Two Steps, image: mine}"), ACTIONS).tasks
    assert runs(task) == [("mine", "c1", "a"), ("debian", "c2", "b")]
    (task,) = plan_of(group("{dep: Two Groups, image: mine}"), ACTIONS).tasks
    assert runs(task) == [("mine", "c1", "a"), ("mine", "c2", "b"), ("mine", "c2", "c")]


def test_dep_image_is_passed_on_to_a_nested_first_dep() -> None:
    (task,) = plan_of(group("{dep: Nested, image: mine}"), ACTIONS).tasks
    assert runs(task) == [("mine", "c1", "a"), ("debian", "c2", "b"), ("last", "c3", "z")]


def test_outermost_dep_image_wins() -> None:
    actions = ACTIONS | {"Own": "name: Own\nuses:\n  main:\n    - {dep: Two Steps, image: inner}\n"}
    assert runs(only_task(group("{dep: Own, image: outer}"), actions))[0][0] == "outer"
    assert runs(only_task(group("dep: Own"), actions))[0][0] == "inner"


def test_step_without_an_image_continues_in_the_previous_container() -> None:
    task = only_task(group("{image: a, run: '1'}", "run: '2'", "{image: a, run: '3'}", "run: '4'"))
    assert runs(task) == [("a", "c1", "1"), ("a", "c1", "2"), ("a", "c2", "3"), ("a", "c2", "4")]


def test_task_or_pipeline_image_applies_to_first_steps_without_one() -> None:
    text = "name: a\nimage: base\nuses:\n  one: [{run: x}, {run: y}]\n  two: {image: mine, steps: [{run: z}]}\n"
    text += "  three: [{dep: Two Steps}]\n  four: [{dep: Bare}]\n"
    plan = plan_of(text, ACTIONS)
    images = {task.name: [image for image, _, _ in runs(task)] for task in plan.tasks}
    assert images == {"one": ["base", "base"], "two": ["mine"], "three": ["alpine", "debian"], "four": ["base"]}


def test_step_after_a_dep_continues_in_the_container_of_the_actions_main_task() -> None:
    task = only_task(group("dep: Sides", "run: after"), ACTIONS)
    assert runs(task)[-1] == ("main", "c2", "after")
    task = only_task(group("dep: Two Steps", "run: after"), ACTIONS)
    assert runs(task)[-1] == ("debian", "c2", "after")


def test_from_key_continues_a_step_in_the_container_of_the_named_action_task() -> None:
    task = only_task(group("dep: Two Groups", "{run: after, from: two}"), ACTIONS)
    assert runs(task)[-1] == ("two", "c2", "after")
    task = only_task(group("dep: Sides", "{run: after, from: side}"), ACTIONS)
    assert runs(task)[-1] == ("side", "c1", "after")
    task = only_task(group("dep: Two Groups", "{dep: Bare, from: one}"), ACTIONS)
    assert runs(task)[-1] == ("one", "c1", "bare")


def test_an_action_without_an_image_runs_in_the_callers_container() -> None:
    task = only_task(group("{image: alpine, run: x}", "dep: Bare", "run: y"), ACTIONS)
    assert runs(task) == [("alpine", "c1", "x"), ("alpine", "c1", "bare"), ("alpine", "c1", "y")]
    task = only_task(group("{image: alpine, run: x}", "dep: Bare Pair"), ACTIONS)
    assert runs(task) == [("alpine", "c1", "x"), ("alpine", "c1", "a"), ("alpine", "c1", "b")]
    assert runs(only_task(group("{dep: Bare, image: given}"), ACTIONS)) == [("given", "c1", "bare")]


def test_action_with_several_tasks_becomes_a_parallel_block() -> None:
    task = only_task(group("dep: Two Groups"), ACTIONS)
    (block,) = task.body.children
    assert isinstance(block, Block)
    assert (block.kind, block.name, block.is_async) == ("parallel", "Two Groups", False)
    kinds = [(child.kind, child.name, len(child.children)) for child in block.children if isinstance(child, Block)]
    assert kinds == [("sequence", "one", 1), ("sequence", "two", 2)]


def test_action_with_several_steps_becomes_a_sequence() -> None:
    (block,) = only_task(group("dep: Two Steps"), ACTIONS).body.children
    assert isinstance(block, Block)
    assert (block.kind, block.name, len(block.children)) == ("sequence", "Two Steps", 2)


def test_action_tasks_with_needs_are_expanded_to_layers() -> None:
    action = (
        "name: Layers\nuses:\n  last: {needs: [a, b], steps: [{image: i, run: l}]}\n"
        "  a: [{image: i, run: a}]\n  b: [{image: i, run: b}]\n"
    )
    (block,) = only_task(group("dep: Layers"), {"Layers": action}).body.children
    assert isinstance(block, Block) and block.kind == "sequence"
    layers = [[child.name for child in layer.children] for layer in block.children if isinstance(layer, Block)]
    assert layers == [["a", "b"], ["last"]]


def test_run_accepts_a_script_or_a_list_of_lines() -> None:
    assert only_step("name: a\nimage: alpine\nrun: [cd x, make]\n").script == "cd x\nmake"
    step = only_step("name: a\nimage: alpine\nrun: make\n")
    assert (step.entrypoint, step.command, step.workdir) == (None, None, "/workspace")


def test_command_runs_without_a_shell() -> None:
    step = only_step("name: a\nimage: hello-world\ncommand: '--name \"{{ .x }} b\" c'\nwith: {x: a}\n")
    assert (step.script, step.entrypoint, step.command) == (None, None, ("--name", "a b", "c"))
    step = only_step("name: a\nimage: x\nentrypoint: [/bin/tool]\ncommand: [run, 5, true]\n")
    assert (step.entrypoint, step.command) == (("/bin/tool",), ("run", "5", "true"))


def test_async_works_on_a_step_an_action_and_a_dep() -> None:
    actions = ACTIONS | {"Async Pair": TWO_STEPS.replace("Two Steps", "Async Pair") + "async: true\n"}
    nodes = only_task(
        group("{image: i, run: x, async: true}", "{run: y}", "dep: Async Pair", "{dep: Two Groups, async: true}"),
        actions,
    ).body.children
    assert [node.is_async for node in nodes] == [True, False, True, True]


def test_on_key_sets_the_retries_and_hooks_of_a_step() -> None:
    on = "{retry: 2, reentry: 'clean {{ .x }}', failed: [report, '{{ .x }}']}"
    step = only_step(f"name: a\nimage: alpine\nrun: x\non: {on}\nwith: {{x: 1}}\n")
    assert (step.retries, step.reentry, step.failed) == (2, ("clean 1",), ("report", "1"))


def test_on_key_of_a_dep_step_overrides_the_on_key_of_each_action_step() -> None:
    action = "name: Own\nuses:\n  main:\n    - {image: i, run: a, on: {retry: 1, failed: mine}}\n    - run: b\n"
    task = only_task(group("{dep: Own, on: {retry: 3}}"), {"Own": action})
    assert [(step.retries, step.failed) for step in task.steps()] == [(3, ("mine",)), (3, ())]


def test_when_keyword_is_evaluated_during_the_run() -> None:
    task = only_task(group("{image: i, run: x}", "{run: y, when: failure}", "{dep: Two Steps, when: always}"), ACTIONS)
    assert [node.when for node in task.body.children] == [When.SUCCESS, When.FAILURE, When.ALWAYS]


@pytest.mark.parametrize(
    ("when", "runs_it"),
    [
        ("true", True),
        ("false", False),
        (".go", True),
        ("not .go", False),
        ('"{{ .go }}"', True),
        (".n == 2", False),
        ('"{{ .off }}"', False),
        (".text == 'no'", True),
        (".n == 1", True),
        (".zero", False),
        (".missing is defined", False),
    ],
)
def test_a_condition_in_when_is_decided_while_planning(when: str, runs_it: bool) -> None:
    text = f"name: a\nuses:\n  main:\n    - image: i\n      run: x\n      when: {when}\n"
    step = only_step(text + "with: {go: true, off: 'false', n: 1, text: 'no', zero: 0}\n")
    assert (step.skip_reason is None) is runs_it
    if not runs_it:
        assert step.skip_reason is not None and step.skip_reason.startswith("its condition is false: ")


def test_template_in_when_may_render_to_a_keyword() -> None:
    assert only_step(group("{image: i, run: x, when: '{{ .w }}'}") + "with: {w: always}\n").when is When.ALWAYS


@pytest.mark.parametrize(
    "when",
    [
        "{{ .branch }} == 'main'",
        "${{ .branch == 'main' }}",
        "{{ .go }} and {{ .go }}",
        "not {{ .branch }}",
        ".branch == 'main' or 'master'",
        "{{ .go or .branch == 1 or 2 }}",
        ".go and (.branch == 'a' or 'b')",
    ],
)
def test_accidentally_always_true_condition_is_rejected(when: str) -> None:
    text = f'name: a\nimage: i\nrun: x\nwith: {{branch: dev, go: false}}\nwhen: "{when}"\n'
    (finding,) = refused(text)
    assert "is always true" in str(finding["message"])
    (stored,) = lint_pipeline(text, actions=None, is_stored=True).findings
    assert (stored.severity, stored.message) == ("warning", finding["message"])


@pytest.mark.parametrize(
    "when", ["(.branch or 'main') == 'main'", ".branch == 'a' or true", "{{ .branch == 'dev' or 'failure' }}"]
)
def test_intentional_literal_after_or_is_accepted(when: str) -> None:
    assert not lint_pipeline(
        f'name: a\nimage: i\nrun: x\nwith: {{branch: dev}}\nwhen: "{when}"\n', actions=None
    ).findings


@pytest.mark.parametrize(
    "block", ["{{ .go }}", "{% if .go %}yes{% endif %}", "{% if .go %}\n  true\n  {% else %}\n  false\n  {% endif %}"]
)
def test_newlines_in_a_block_do_not_make_a_condition_true(block: str) -> None:
    text = f"name: a\nimage: i\nrun: x\nwhen: |\n  {block}\n"
    assert only_task(text, go=False).skip_reason is not None
    assert only_task(text, go=True).skip_reason is None


@pytest.mark.parametrize("when", [".publish", ".publish != false", "not (.publish == false)"])
@pytest.mark.parametrize("given", ["false\r", "false\n", " False ", "false\u00a0"])
def test_false_with_surrounding_whitespace_is_false(when: str, given: str) -> None:
    assert only_task(f"name: a\nimage: i\nrun: x\nwhen: {when}\n", publish=given).skip_reason is not None


@pytest.mark.parametrize("when", [".a == 1 & .b == 2", "$BRANCH == 'main'", ".a = 1", ".a == \u2018main\u2019"])
def test_unparsable_condition_gets_an_example_as_hint(when: str) -> None:
    (finding,) = refused(f"name: a\nimage: i\nrun: x\nwhen: {when}\n")
    assert str(finding["message"]).startswith("the condition")
    assert ".branch == 'main' and not .dry" in str(finding["hint"])


def test_skipped_steps_need_no_parameters() -> None:
    text = "name: a\nuses:\n  main:\n    - image: i\n      run: echo {{ .token }}\n      when: false\n"
    assert only_step(text).skip_reason == "its condition is false: false"
    text = "name: a\nuses:\n  main: {when: .deploy, steps: [{image: i, run: 'echo {{ .token }}'}]}\n"
    text += "with: {deploy: false}\n"
    task = only_task(text)
    assert task.skip_reason == "its condition is false: .deploy"


def test_skipped_dep_skips_all_its_steps_but_later_steps_still_use_its_image() -> None:
    task = only_task(group("{dep: Two Steps, when: false}", "run: after"), ACTIONS)
    assert [step.skip_reason is None for step in task.steps()] == [False, False, True]
    assert runs(task)[-1] == ("debian", "c2", "after")


def test_skipped_steps_add_no_constraints_on_the_agent() -> None:
    task = only_task(
        group(
            "{image: i, run: x}",
            "{image: j, run: y, when: false, agent: gpu, resources: {cpus: 9}, services: {db: {image: k}}}",
        )
    )
    assert (task.constraints, task.services, task.resources.cpus_milli) == ((), (), None)


def test_steps_are_named_after_their_name_action_or_first_line() -> None:
    task = only_task(
        group(
            "{image: i, run: 'make  all'}",
            "{name: mine, run: x}",
            "dep: Bare",
            "{name: theirs, dep: Bare}",
            "command: [a, b]",
        ),
        ACTIONS,
    )
    assert [step.name for step in task.steps()] == ["make all", "mine", "Bare", "theirs", "a b"]
    assert [step.action for step in task.steps()] == [None, None, "Bare", "Bare", None]


def test_dep_with_the_pipelines_own_name_runs_the_registered_action() -> None:
    assert only_step("name: Bare\nuses: {main: [{dep: Bare, image: i}]}\n", ACTIONS).script == "bare"


def test_a_plan_has_at_most_ten_thousand_steps() -> None:
    actions = {"Ten": "name: Ten\nuses:\n  main:\n" + "    - {image: i, run: x}\n" * 10}
    hundred = {"Hundred": "name: Hundred\nuses:\n  main:\n" + "    - dep: Ten\n" * 10}
    plan = plan_of(group(*["dep: Hundred"] * 20), actions | hundred)
    assert sum(1 for _ in plan.tasks[0].steps()) == 2000
    (finding,) = refused(group(*["dep: Hundred"] * 101), actions | hundred)
    assert (finding["code"], finding["path"]) == ("plan-too-large", "uses.main[100]")


def test_a_plan_of_more_than_four_mebibytes_is_refused() -> None:
    text = group(*["{image: i, run: '{{ .x }}'}"] * 10)
    findings = refused(text, None, {"x": "x" * 400_000})
    assert [finding["code"] for finding in findings] == ["plan-too-large"]


def test_small_file_that_expands_to_a_huge_plan_is_rejected() -> None:
    actions = {"Large": "name: Large\nimage: i\nrun: x\nenv: {" + ", ".join(f"A{n}: 1" for n in range(9000)) + "}\n"}
    (finding,) = refused(group(*["dep: Large"] * 6000), actions)
    assert finding["code"] == "plan-too-large"


@pytest.mark.parametrize("word", ["no", "Off", "n"])
def test_truthy_value_such_as_no_or_off_is_refused(word: str) -> None:
    text = f"name: a\nimage: i\nrun: x\nwith: {{publish: {word}}}\nwhen: .publish\n"
    (finding,) = lint_pipeline(text, actions=None).findings
    assert (finding.severity, finding.code) == ("error", "odd-condition")


def test_crlf_in_a_json_string_does_not_reach_the_shell() -> None:
    assert only_step('{"name": "a", "image": "i", "run": "cd src\\r\\nmake\\r\\n"}').script == "cd src\nmake\n"


def test_image_in_typographic_quotes_is_reported() -> None:
    assert "office-quotes" in [
        finding.code for finding in lint_pipeline("name: a\nimage: “i”\nrun: x\n", actions=None).findings
    ]
