"""Tests that no automatic retry repeats an effect, from the pipeline file to the state machine's decision."""

from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.features import Feature
from pistage.core.field_versions import without_rules
from pistage.core.model import AgentInfo, Capacity, Result, State
from pistage.core.plans.plan import FailureClass, Plan
from pistage.core.plans.service_steps import service_step
from pistage.master.state.queries.repositories import environment_queries
from tests.support.core.definition.documents import plan_of, planned
from tests.support.core.machine.cluster import FAILED
from tests.support.core.machine.deployments import DeployingCluster, finish, roll_back, start

ACTIONS = {
    "Pay": "name: Pay\nimage: busybox\neffects: true\nrun: pay",
    "Push": "name: Push\nimage: busybox\neffects: .push\nrun: push",
    "Outer": "name: Outer\nimage: busybox\ntasks: {t: [{dep: Pay}]}",
    "Plain": "name: Plain\nimage: busybox\nrun: x",
    "Once": "name: Once\nimage: busybox\nretry: 0\nrun: pay",
    "OnceInside": "name: OnceInside\nimage: busybox\ntasks: {a: {retry: 0, run: pay}}",
    "Release": "name: Release\neffects: true\ntasks: {inner: {call: Plain}}",
    "Patient": "name: Patient\nimage: busybox\neffects: true\nretry: 2\ntasks: {a: {run: x}}",
}
LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="gone")
RESULTS = {"failure": FAILED, "lost": LOST, "pull": replace(FAILED, failure=FailureClass.PULL)}


def plan_with(text: str) -> Plan:
    return plan_of(f"name: demo\nimage: busybox\n{text}", ACTIONS)


async def begin(shop: DeployingCluster, plan: Plan) -> str:
    """Submit and approve a plan. Return the name of its only task with steps."""
    assert shop.submit(plan).error is None
    [task] = [one for one in plan.tasks if one.call is None]
    await shop.lead()
    if task.approval:
        yes = c.DecideApproval(run_id="r1", task=task.name, owner="cluster", role_max=Role.ADMIN, is_approved=True)
        await shop.propose(yes)
    await shop.lead()
    return task.name


async def attempts_of(plan: Plan, result: Result, *, has_step: bool = True) -> int:
    shop = DeployingCluster()
    name = await begin(shop, plan)
    count = 0
    while shop.states()[name] == "queued":
        await finish(shop, "r1", name, result, has_step=has_step)
        shop.now += 100_000
        count += 1
    return count


@pytest.mark.parametrize(
    ("text", "after_failure", "after_loss", "after_pull"),
    [
        ("run: x", 2, 4, 4),
        ("retry: 2\nrun: x", 3, 4, 4),
        ("retry: 0\nrun: x", 1, 1, 1),
        ("retry: {limit: 0}\ntasks: {t: {run: x}}", 1, 1, 1),
        ("deploys: production\nrun: x", 1, 1, 1),
        ("approve: true\nrun: x", 1, 1, 1),
        ("effects: true\nrun: x", 1, 1, 1),
        ("tasks: {t: [{run: x}, {dep: Pay}]}", 1, 1, 1),
        ("tasks: {t: [{dep: Outer}]}", 1, 1, 1),
        ("tasks: {t: {call: Pay}}", 1, 1, 1),
        ("tasks: {t: [{dep: Once}]}", 1, 1, 1),
        ("tasks: {t: [{run: x}, {dep: OnceInside}]}", 1, 1, 1),
        ("tasks: {t: {retry: 1, steps: [{dep: Once}]}}", 2, 1, 1),
        ("tasks: {t: [{run: x}, {dep: Once, when: false}]}", 2, 4, 4),
        ("tasks: {t: [{dep: Plain, retry: 0}]}", 2, 4, 4),
        ("tasks: {t: {call: Release}}", 1, 1, 1),
        ("tasks: {t: [{dep: Push, with: {push: true}}]}", 1, 1, 1),
        ("tasks: {t: [{dep: Push, with: {push: false}}]}", 2, 4, 4),
        ("tasks: {t: [{run: x}, {dep: Pay, when: false}]}", 2, 4, 4),
        ("retry: 2\ntasks: {t: {approve: true, run: x}}", 1, 1, 1),
        ("retry: 2\napprove: true\nrun: x", 3, 1, 1),
        ("tasks: {t: {call: Patient}}", 3, 1, 1),
        ("tasks: {t: {approve: true, retry: 1, run: x}}", 2, 1, 1),
        ("tasks: {t: {approve: true, retry: {limit: 2, on: [lost]}, run: x}}", 1, 3, 1),
        ("tasks: {t: {deploys: production, retry: {limit: 2, on: [lost, pull]}, run: x}}", 1, 1, 3),
    ],
)
async def test_begun_steps_are_repeated_only_as_asked(
    text: str, after_failure: int, after_loss: int, after_pull: int
) -> None:
    counts = [await attempts_of(plan_with(text), result) for result in RESULTS.values()]
    assert counts == [after_failure, after_loss, after_pull]


@pytest.mark.parametrize("text", ["retry: 0\nrun: x", "deploys: production\nrun: x"])
@pytest.mark.parametrize("cause", ["lost", "pull"])
async def test_a_task_that_has_not_begun_keeps_its_default_retries(text: str, cause: str) -> None:
    assert await attempts_of(plan_with(text), RESULTS[cause], has_step=False) == 4


async def test_a_plan_of_the_previous_release_keeps_its_retries() -> None:
    assert await attempts_of(without_rules(plan_with("deploys: production\nrun: x")), FAILED) == 2


async def test_a_service_is_no_begun_step() -> None:
    shop = DeployingCluster()
    name = await begin(shop, plan_with("retry: 0\nrun: x"))
    fence = int(str(shop.assign(name).value["fence"]))
    shop.report(c.StepStarted(at=shop.now, attempt_id="t1", fence=fence, step=service_step(0)))
    shop.finish("t1", fence, LOST)
    assert shop.states()[name] == "queued"


@pytest.mark.parametrize("text", ["retry: 0\nrun: x", "deploys: production\nrun: x"])
@pytest.mark.parametrize(
    ("is_accepted", "is_older_agent", "state"), [(True, False, "lost"), (False, True, "lost"), (False, False, "queued")]
)
@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_step_that_may_have_begun_unreported_is_not_repeated(
    text: str, is_accepted: bool, is_older_agent: bool, state: str, is_forgotten: bool
) -> None:
    shop = DeployingCluster()
    if is_older_agent:
        features = tuple(one for one in Feature if one is not Feature.RELEASE_0_8)
        room = Capacity(cpus_milli=1_000, memory_bytes=1 << 30)
        info = AgentInfo(id="a1", name="a1", incarnation="i1", version="0.7.0", runtimes=("docker",), capacity=room)
        await shop.propose(c.RegisterAgent(info=replace(info, features=features)))
    name = await begin(shop, plan_with(text))
    fence = int(str(shop.assign(name).value["fence"]))
    if is_accepted:
        shop.report(c.Accepted(at=shop.now, attempt_id="t1", fence=fence))
    if is_forgotten:
        shop.report(c.Finished(at=shop.now, attempt_id="t1", fence=fence, result=LOST, has_unknown_steps=True))
    else:
        await shop.propose(c.LoseAgent(agent_id="a1", epoch=1, reason="silent"))
    is_paused = False
    if "deploys" in text:
        async with shop.snapshot() as snapshot:
            is_paused = bool((await environment_queries.shown(snapshot, "default", "production"))["pauses"])
    assert (shop.states()[name], is_paused) == (state, state == "lost" and "deploys" in text)


def test_effects_that_are_unknown_while_planning_count_without_an_error() -> None:
    text = """name: demo
image: busybox
tasks:
  a: {outputs: [x], run: x}
  b: {needs: a, steps: [{dep: Push, with: {push: '{{ .needs.a.outputs.x }}'}}]}
"""
    assert [task.limits_repeats for task in planned(text, ACTIONS).plan.tasks] == [False, True]


async def test_a_rollback_and_a_retry_of_its_target_are_no_rivals() -> None:
    shop = DeployingCluster()
    for run_id in ("a", "b"):
        await start(shop, run_id)
        await finish(shop, run_id)

    def is_retried(run_id: str, retry_of: str) -> bool:
        return shop.apply(c.RetryRun(at=shop.now, run_id=run_id, retry_of=retry_of, owner="o")).error is None

    assert await roll_back(shop, "c") == "a"
    assert [is_retried("d", "a"), is_retried("e", "a")] == [True, False]
    await finish(shop, "c", result=FAILED)
    assert [is_retried("f", "c"), is_retried("g", "c")] == [True, False]
    await shop.propose(c.CancelRun(run_id="f", owner="o", reason="unwanted"))
    await shop.propose(c.RetryRun(run_id="h", retry_of="a", owner="o", rolls_back="production"))
