"""Tests that the example pipelines in the project's original specification (`SEEDS`) are accepted unchanged.

Each must expand to the expected plan of tasks and steps. A `dep` step calls an action, which is a reusable pipeline.
"""

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.plans.plan import Attachment, Block, Network, Parameter, Step, Volume, When
from tests.support.core.definition.documents import SLEEP, plan_of, planned, runs, seed, seed_actions
from tests.support.paths import SEEDS

PISTAGES = "git clone git@github.com:projecteru2/pistages.git"


@pytest.mark.parametrize("name", sorted(file.stem for file in SEEDS.iterdir()))
def test_every_example_from_the_specification_passes_lint(name: str) -> None:
    assert lint_pipeline(seed(name), actions=None).is_ok


@pytest.mark.parametrize("name", ["clone-repo-fixed", "clone-pistages"])
def test_action_runs_as_a_single_step_task_called_main(name: str) -> None:
    plan = plan_of(seed(name))
    (task,) = plan.tasks
    assert (plan.dialect, task.name, runs(task)) == ("pistages", "main", [("alpine/git", "c1", PISTAGES)])
    assert plan.pins == ()


def test_image_of_the_dep_step_overrides_that_of_the_action() -> None:
    plan = plan_of(seed("build-with-image"), seed_actions())
    (task,) = plan.tasks
    assert runs(task) == [("bitnami/git", "c1", PISTAGES)]
    assert [pin.name for pin in plan.pins] == ["Clone Pistages"]


def test_with_key_passes_the_repository_to_the_action() -> None:
    (task,) = plan_of(seed("build-with-repo"), seed_actions()).tasks
    assert runs(task) == [("bitnami/git", "c1", "git clone git@github.com:anrs/aa.git")]
    (step,) = task.steps()
    origin = "with beside dep Clone Repo"
    assert step.parameters == (Parameter(name="repo", value="git@github.com:anrs/aa.git", origin=origin),)


def test_action_uses_its_default_parameter() -> None:
    (task,) = plan_of(seed("clone-repo-or-pistages")).tasks
    assert runs(task) == [("alpine/git", "c1", PISTAGES)]
    (task,) = plan_of(seed("build-with-default"), seed_actions()).tasks
    assert runs(task) == [("bitnami/git", "c1", PISTAGES)]


def test_dep_step_without_an_image_uses_that_of_the_action() -> None:
    (task,) = plan_of(seed("build-inherits-image"), seed_actions()).tasks
    assert runs(task) == [("alpine/git", "c1", PISTAGES)]


def test_build_and_lint_runs_two_tasks_in_parallel() -> None:
    plan = plan_of(seed("build-and-lint"), seed_actions())
    assert [task.name for task in plan.tasks] == ["make", "lint"]
    assert [task.needs for task in plan.tasks] == [(), ()]
    for task in plan.tasks:
        assert runs(task) == [("alpine/git", "c1", PISTAGES), ("alpine/git", "c1", f"make {_target(task.name)}")]
        assert len(task.contexts) == 1
        assert task.is_shared(task.contexts[0])
    assert sum(len(task.contexts) for task in plan.tasks) == 2


def _target(group: str) -> str:
    return "build" if group == "make" else group


PING = """\
name: ping
uses:
  first:
    - dep: Sleep
      with: {duration: 8}
    - run: ping -c 3 127.0.0.1
  second:
    - dep: Sleep
      with:
        duration: 8
    - run: ping -c 3 127.0.0.1
"""


def test_ping_example_runs_an_async_sleep_and_a_ping_in_one_container() -> None:
    plan = plan_of(PING, seed_actions())
    assert [task.name for task in plan.tasks] == ["first", "second"]
    for task in plan.tasks:
        assert runs(task) == [("alpine", "c1", "sleep 8"), ("alpine", "c1", "ping -c 3 127.0.0.1")]
        sleep, ping = task.body.children
        assert isinstance(sleep, Step) and isinstance(ping, Step)
        assert (sleep.is_async, ping.is_async) == (True, False)
        assert task.body.kind == "sequence"


def test_sleep_example_uses_its_default_of_sixteen_seconds() -> None:
    (task,) = plan_of(SLEEP).tasks
    assert runs(task) == [("alpine", "c1", "sleep 16")]


def test_numbers_in_a_flow_mapping_stay_as_written() -> None:
    (task,) = plan_of(SLEEP.replace("16", "1.50")).tasks
    assert runs(task) == [("alpine", "c1", "sleep 1.50")]


def test_json_pipeline_example_can_be_planned_as_written() -> None:
    result = planned(seed("test"))
    plan = result.plan
    assert result.findings == ()
    assert (plan.name, plan.dialect, plan.start_node) == ("test", "pipeline", None)
    assert plan.networks == (Network(name="pipeline_default", driver="bridge"),)
    assert plan.volumes == (Volume(name="pipeline_default", driver="local"),)
    (task,) = plan.tasks
    (step,) = task.steps()
    (context,) = task.contexts
    assert (task.name, task.needs, task.gang) == ("docker image pipeline", (), None)
    assert (step.name, step.script, step.entrypoint, step.command) == ("defaultJob", None, None, None)
    assert (step.workdir, dict(step.env), step.when, step.skip_reason) == ("/workspace", {}, When.SUCCESS, None)
    assert (context.image, context.auth) == ("java-pipeline:1.0.1", None)
    assert context.networks == (Attachment(network="pipeline_default", aliases=("default",)),)


def test_planning_is_deterministic() -> None:
    assert plan_of(PING, seed_actions()) == plan_of(PING, seed_actions())


def test_a_single_step_of_an_action_is_not_wrapped_in_a_block() -> None:
    (task,) = plan_of(seed("build-with-image"), seed_actions()).tasks
    assert not any(isinstance(child, Block) for child in task.body.children)
