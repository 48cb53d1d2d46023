"""Tests of what may interrupt a deployment and its tests, and of what a deployment may interrupt."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.machine.outcome import CancelAttempt
from pistage.core.plans.approvals import Approval
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.plan import Concurrency, Overflow, Task, When
from pistage.core.plans.runtime_expressions import Matrix
from pistage.master.state.queries.repositories import environment_queries
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.machine.compacted_twin import compact_all
from tests.support.core.machine.deployments import (
    DeployingCluster,
    decide,
    finish,
    reason,
    resume,
    roll_back,
    ship,
    start,
)
from tests.support.core.plans import a_plan, a_task, retrying


@pytest.fixture
def shop() -> Iterator[DeployingCluster]:
    shop = DeployingCluster()
    yield shop
    shop.db.close()


def after(name: str, *needs: str, **fields: object) -> Task:
    return replace(a_task(name, needs=needs), retry=retrying(), **fields)


async def test_direct_and_indirect_tests_hold_the_lock_but_a_promotion_does_not(shop: DeployingCluster) -> None:
    e2e = after("e2e", "smoke", matrix=Matrix(lists=(("n", '["a", "b"]'),)))
    await start(shop, "r1", ship(), after("smoke", "ship"), e2e, ship("promote", "next", needs=("e2e",)))
    await start(shop, "r2")
    for task in ("ship", "smoke", "e2e:a", "e2e:b"):
        assert (shop.states("r2")["ship"], "#1 holds to deploy and test" in reason(shop, "r2")) == ("pending", True)
        await finish(shop, "r1", task)
    assert (shop.states("r2")["ship"], shop.states("r1")["promote"]) == ("queued", "queued")


async def test_a_test_that_waits_for_a_person_is_superseded(shop: DeployingCluster) -> None:
    smoke = after("smoke", "ship", approval=Approval(), may_fail=True)
    await start(shop, "r1", ship(), smoke, ship("promote", "next", needs=("smoke",)))
    await finish(shop, "r1")
    await start(shop, "r2")
    assert (shop.states("r2")["ship"], shop.run("r1")[0]) == ("queued", "cancelled")
    assert shop.run("r1")[1].startswith("task 'smoke': superseded in 'production' by")
    assert shop.states("r1")["promote"] == "skipped"


@pytest.mark.parametrize(("is_replaced", "state"), [(False, "queued"), (True, "cancelled")])
async def test_a_retry_tests_only_a_deployment_that_is_still_there(
    shop: DeployingCluster, *, is_replaced: bool, state: str
) -> None:
    await start(shop, "r1", ship(), after("smoke", "ship"))
    await finish(shop, "r1")
    await finish(shop, "r1", "smoke", FAILED)
    if is_replaced:  # between the leader's choice of tasks and the command
        await start(shop, "r2")
    await shop.propose(c.RetryRun(run_id="r3", retry_of="r1", owner="o", kept=("ship",)))
    assert shop.states("r3")["smoke"] == state


@pytest.mark.parametrize(("is_replaced", "state"), [(False, "queued"), (True, "cancelled")])
async def test_a_run_that_skips_the_deployment_of_a_compacted_run_tests_it_only_if_it_is_still_there(
    shop: DeployingCluster, *, is_replaced: bool, state: str
) -> None:
    await start(shop, "r1")
    await finish(shop, "r1")
    assert compact_all(shop.db) == 1
    if is_replaced:  # between the leader's planning and the command
        await start(shop, "r2")
    plan = a_plan(ship(skip_reason="no changed file"), after("smoke", "ship"))
    shop.submit(replace(plan, fingerprints=(Fingerprint(task="ship", definitions=(), relies_on="r1"),)), "r3")
    assert shop.states("r3")["smoke"] == state


async def test_a_deployment_that_fails_before_its_first_step_changes_nothing(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2"):
        await start(shop, run_id)
        await finish(shop, run_id)
    await start(shop, "r3", ship(approval=Approval()))
    await roll_back(shop, "r4")
    await finish(shop, "r4", result=FAILED, has_step=False)
    async with shop.snapshot() as snapshot:
        assert (await environment_queries.shown(snapshot, "default", "production"))["current"]["run_id"] == "r2"
    await resume(shop)
    await decide(shop, "r3")
    assert shop.states("r3")["ship"] == "queued"


async def test_the_first_step_supersedes_older_deployments(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(approval=Approval()))
    await start(shop, "r2")
    await decide(shop, "r1")
    fence = int(str(shop.assign("ship", "t", "r2").value["fence"]))
    await shop.lead()
    assert shop.states("r1")["ship"] == "pending"
    shop.report(c.StepStarted(at=shop.now, attempt_id="t", fence=fence, step="1"))
    await shop.lead()
    assert shop.states("r1")["ship"] == "cancelled"


async def test_cancel_old_spares_a_running_deployment_and_its_tests(shop: DeployingCluster) -> None:
    tasks = (ship(), after("smoke", "ship"), after("docs"), ship("promote", "next", needs=("smoke",)))
    plan = replace(a_plan(*tasks), concurrency=Concurrency(group="one", overflow=Overflow.CANCEL_OLD))
    shop.submit(plan, "r1")
    await shop.lead()
    fence = int(str(shop.assign("ship", "t").value["fence"]))
    for run_id in ("r2", "r3"):
        effects = shop.submit(replace(plan, tasks=(after("red"),)), run_id).effects
        assert not any(isinstance(one, CancelAttempt) for one in effects)
    assert shop.states() == {"ship": "running", "smoke": "pending", "docs": "cancelled", "promote": "cancelled"}
    assert (shop.run("r2")[0], shop.run("r3")[0]) == ("cancelled", "queued")
    shop.finish("t", fence, DONE)
    await finish(shop, "r1", "smoke")
    assert (shop.run()[0], "took its place" in shop.run()[1]) == ("cancelled", True)


async def test_a_freeze_holds_back_everything_but_rollbacks(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2"):
        await start(shop, run_id)
        await finish(shop, run_id)
    freeze = c.FreezeEnvironment(project="default", name="production", reason="Incident 42", owner="ada")
    await shop.propose(freeze)
    await roll_back(shop, "r3")
    await start(shop, "r4")
    await finish(shop, "r3")
    await resume(shop)
    assert reason(shop, "r4") == "waits for the environment 'production', frozen by ada: Incident 42"
    await shop.propose(replace(freeze, reason=""))
    await shop.lead()
    assert shop.states("r4")["ship"] == "queued"


async def test_a_rollback_does_not_repeat_a_failed_supplier(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2"):
        await start(shop, run_id, after("extras", may_fail=True), ship(needs=("extras",)))
        await finish(shop, run_id, "extras", FAILED)
        await finish(shop, run_id)
    await roll_back(shop, "r3")
    assert shop.states("r3") == {"extras": "failed", "ship": "queued"}


def recorded_tests(shop: DeployingCluster) -> list[str | None]:
    """Return the positions of each deployment's tests."""
    return [tests for (tests,) in shop.db.execute("SELECT tests FROM deployment ORDER BY run_id, position")]


@pytest.mark.parametrize(("when", "tests"), [(When.ALWAYS, ",1,2,"), (When.SUCCESS, ",1,2,4,")])
async def test_a_final_report_belongs_only_to_the_last_deployment(
    shop: DeployingCluster, when: When, tests: str
) -> None:
    await start(shop, "r1", ship("smoke", "elsewhere"))
    own = (after("smoke", "ship"), after("cleanup", "smoke", when=When.ALWAYS))
    await start(
        shop,
        "r2",
        ship(),
        *own,
        ship("promote", "next", needs=("smoke",)),
        after("report", "ship", "promote", when=when),
    )
    assert recorded_tests(shop) == [None, tests, None]


@pytest.mark.parametrize(("version", "tests"), [(5, None), (6, ",1,")])
async def test_tests_are_recorded_from_version_6_until_the_next_deployment(version: int, tests: str | None) -> None:
    shop = DeployingCluster(version)
    await start(shop, "r1", ship(), after("smoke", "ship"))
    await finish(shop, "r1")
    await finish(shop, "r1", "smoke")
    assert recorded_tests(shop) == [tests]
    await start(shop, "r2")
    assert recorded_tests(shop) == [None, None]
    shop.db.close()


async def test_the_end_of_a_test_wakes_the_leader(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(), after("smoke", "ship"), after("docs"))
    await finish(shop, "r1")
    fence = int(str(shop.assign("smoke", "t").value["fence"]))
    assert shop.finish("t", fence, DONE).has_due_tasks


async def test_a_retry_cancels_only_the_tests_of_the_replaced_deployment(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(), after("smoke", "ship"), ship("docs", "site"), after("links", "docs"))
    for task, result in (("ship", DONE), ("docs", DONE), ("smoke", FAILED), ("links", FAILED)):
        await finish(shop, "r1", task, result)
    await start(shop, "r2")
    await shop.propose(c.RetryRun(run_id="r3", retry_of="r1", owner="o", kept=("ship", "docs")))
    assert (shop.states("r3")["smoke"], shop.states("r3")["links"]) == ("cancelled", "queued")
