"""Tests of deployments where they meet rollbacks, freezes, concurrency groups, retention and damaged state."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Concurrency, Overflow, Task
from pistage.core.quotas import Quota
from pistage.core.repositories.releases import OrderedDeployment, previous_release
from pistage.core.retention import Drop
from pistage.master.repositories.deployer import Deployer
from pistage.master.state.queries.repositories import deployment_queries
from tests.support.core.machine.cluster import FAILED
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
from tests.support.master.state.rollback_targets import previous_success


@pytest.fixture
def shop() -> Iterator[DeployingCluster]:
    shop = DeployingCluster()
    yield shop
    shop.db.close()


def after(name: str, *needs: str, **fields: object) -> Task:
    return replace(a_task(name, needs=needs), retry=retrying(), **fields)


async def start_in_group(shop: DeployingCluster, run_id: str, overflow: Overflow, *tasks: Task) -> None:
    shop.submit(replace(a_plan(*tasks), concurrency=Concurrency(group="one", overflow=overflow)), run_id)
    await shop.lead()


async def test_cancel_old_spares_the_tests_of_a_deployment_that_has_ended(shop: DeployingCluster) -> None:
    await start_in_group(shop, "r1", Overflow.CANCEL_OLD, ship(), after("smoke", "ship"))
    await finish(shop, "r1")
    await start_in_group(shop, "r2", Overflow.CANCEL_OLD, after("red"))
    assert shop.states("r1")["smoke"] == "queued"


async def test_cancel_old_spares_a_rollback_that_has_not_started(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2"):
        await start_in_group(shop, run_id, Overflow.CANCEL_OLD, ship())
        await finish(shop, run_id)
    await roll_back(shop, "r3")
    await start_in_group(shop, "r4", Overflow.CANCEL_OLD, ship())
    assert shop.states("r3")["ship"] == "queued"


async def test_a_rollback_does_not_wait_for_the_tests_of_the_bad_release(shop: DeployingCluster) -> None:
    await start(shop, "r1")
    await finish(shop, "r1")
    await start(shop, "r2", ship(), after("soak", "ship"))
    await finish(shop, "r2")
    await roll_back(shop, "r3")
    assert shop.states("r3")["ship"] == "queued"


async def test_a_run_quota_lets_no_other_task_supersede_the_holder(shop: DeployingCluster) -> None:
    await shop.propose(c.PutProject(name="default", owner="o", quota=Quota(runs=100)))
    await start(shop, "r1", after("build"), ship("api", needs=("build",)))
    await start(shop, "r2", ship("web"))
    await finish(shop, "r1", "build")
    await decide(shop, "r1", task="api")  # confirms that `api` deploys another part
    assert shop.states("r2")["web"] == "queued"


async def test_a_run_quota_lets_no_newer_part_supersede_the_holder(shop: DeployingCluster) -> None:
    await shop.propose(c.PutProject(name="default", owner="o", quota=Quota(runs=100)))
    await start(shop, "r1", ship("web"))
    await start(shop, "r2", after("build"), ship("api", needs=("build",)))
    await finish(shop, "r2", "build")
    assert shop.states("r1")["web"] == "queued"


async def test_a_frozen_run_does_not_keep_the_slot_of_a_rollback(shop: DeployingCluster) -> None:
    await shop.propose(c.PutProject(name="default", owner="o", quota=Quota(runs=1)))
    tasks = (after("build"), ship(needs=("build",), approval=Approval()))
    for run_id in ("r1", "r2"):
        await start_in_group(shop, run_id, Overflow.QUEUE, *tasks)
        await finish(shop, run_id, "build")
        await decide(shop, run_id)
        await finish(shop, run_id)
    await shop.propose(c.FreezeEnvironment(project="default", name="production", reason="Incident", owner="ada"))
    await roll_back(shop, "r3")
    await start_in_group(shop, "r4", Overflow.QUEUE, *tasks)
    await finish(shop, "r4", "build")
    for run_id in ("r4", "r3"):
        await decide(shop, run_id)
    assert (shop.run("r3")[0], shop.run("r4")[0]) != ("queued", "running")  # r4 has the slot, and waits for the freeze


async def test_a_later_run_that_gave_its_slot_to_a_rollback_can_be_retried(shop: DeployingCluster) -> None:
    await shop.propose(c.PutProject(name="default", owner="o", quota=Quota(runs=1)))
    for run_id in ("r1", "r2"):
        await start_in_group(shop, run_id, Overflow.QUEUE, ship())
        await finish(shop, run_id)
    await roll_back(shop, "r3")  # it has the lock, but no agent takes its task
    await start_in_group(shop, "r4", Overflow.QUEUE, after("build"), ship(needs=("build",)))
    await finish(shop, "r4", "build")
    assert reason(shop, "r4").endswith("deploy it afterwards with `pistage retry r4 --failed`")
    await finish(shop, "r3")
    await shop.propose(c.RetryRun(run_id="r5", retry_of="r4", owner="ada", kept=("build",)))
    await shop.lead()
    assert shop.states("r5")["ship"] == "queued"


async def test_a_rollback_repeats_no_test_of_a_replaced_deployment(shop: DeployingCluster) -> None:
    tasks = (ship("staging", "staging"), after("load", "staging", may_fail=True), ship(needs=("staging",)))
    for run_id in ("r1", "r2"):
        await start(shop, run_id, *tasks)
        await finish(shop, run_id, "staging")
        await finish(shop, run_id, "load", FAILED)
        await finish(shop, run_id)
    await roll_back(shop, "r3")
    assert shop.states("r3")["load"] != "queued"


async def test_an_environment_cannot_be_removed_while_it_is_tested(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(), after("smoke", "ship"))
    await finish(shop, "r1")
    assert shop.apply(c.DeleteEnvironment(at=shop.now, project="default", name="production")).error is not None


async def rollback_target_is_retained(shop: DeployingCluster) -> bool:
    async with shop.snapshot() as snapshot:
        target = await previous_success(snapshot, "default", "production")
    assert target is not None
    return bool(shop.db.execute("SELECT is_kept FROM deployment WHERE run_id = ?", (target["run_id"],)).fetchone()[0])


async def test_retention_keeps_the_rollback_target_of_a_rare_task(shop: DeployingCluster) -> None:
    for number, task in enumerate(["web", *["api"] * limits.RELEASES_KEPT, "web"]):
        await start(shop, f"r{number}", ship(task))
        await finish(shop, f"r{number}", task)
    assert await rollback_target_is_retained(shop)


async def test_rolled_back_releases_do_not_displace_the_rollback_target(shop: DeployingCluster) -> None:
    for number in range(limits.RELEASES_KEPT + 1):
        await start(shop, f"r{number}")
        await finish(shop, f"r{number}")
        if number > 1:
            await roll_back(shop, f"back{number}")
            await finish(shop, f"back{number}")
            await resume(shop)
    assert await rollback_target_is_retained(shop)


def test_a_second_rollback_goes_further_back_after_the_first_target_has_left_the_history() -> None:
    def one(release: int, age: int, *, is_rollback: bool = False) -> OrderedDeployment:
        return OrderedDeployment(title="", age=age, release=release, has_succeeded=True, is_rollback=is_rollback)

    # Release 2 was deployed once, before 100 deployments of release 3. Its rollback has replaced it as the kept one.
    history = [one(2, 200, is_rollback=True), *(one(3, age) for age in range(199, 100, -1)), one(1, 1)]
    assert previous_release(history) == history[-1]


async def test_a_corrupt_task_does_not_crash_the_leader(shop: DeployingCluster) -> None:
    shop.submit(a_plan(ship()))
    await shop.propose(c.ResolveTasks(resolutions=(c.Resolution(run_id="r1", position=0),)))
    shop.db.execute("UPDATE task SET spec = '{'")
    await shop.lead()
    assert shop.run()[0] == "failed"


async def test_a_run_that_is_removed_during_a_decision_does_not_crash_the_leader(
    shop: DeployingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    due_cases = deployment_queries.due_cases

    async def then_remove(*given: Any) -> Any:
        cases = await due_cases(*given)
        await shop.propose(c.CancelRun(run_id="r1", owner="o", reason="unwanted"))
        await shop.propose(c.RemoveRuns(removals=(Drop(run_id="r1", reason="unwanted"),), owner="o"))
        assert shop.states() == {}
        return cases

    shop.submit(a_plan(ship()))
    await shop.propose(c.ResolveTasks(resolutions=(c.Resolution(run_id="r1", position=0),)))
    monkeypatch.setattr(deployment_queries, "due_cases", then_remove)
    me: Any = shop
    assert await Deployer(me, me).decide_due()


async def test_finding_due_environments_is_linear_in_the_tests_of_a_deployment(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(), *(after(f"t{number}", "ship") for number in range(300)))
    await finish(shop, "r1")
    shop.db.execute("UPDATE task SET state = 'succeeded', finished_at = 1 WHERE position BETWEEN 1 AND 299")
    for number in range(5):
        await start(shop, f"q{number}")
    thousands: list[int] = []
    shop.db.set_progress_handler(lambda: thousands.append(1), 1000)
    async with shop.snapshot() as snapshot:
        assert await deployment_queries.due_environments(snapshot) == []
    assert len(thousands) < 100  # of SQLite instructions


async def test_a_partial_retry_is_linear_in_the_kept_deployments(shop: DeployingCluster) -> None:
    thousands: list[int] = []
    shop.db.set_progress_handler(lambda: thousands.append(1), 1000)
    costs = []
    for count in (50, 200):
        tasks = [one for n in range(count) for one in (ship(f"s{n}", f"e{n}"), after(f"t{n}", f"s{n}"))]
        shop.submit(a_plan(*tasks), f"r{count}")
        shop.db.execute("UPDATE task SET state = 'succeeded', finished_at = 1")
        shop.db.execute("UPDATE run SET state = 'failed'")
        thousands.clear()
        kept = tuple(one.name for one in tasks[:-1])
        await shop.propose(c.RetryRun(run_id=f"again{count}", retry_of=f"r{count}", owner="o", kept=kept))
        costs.append(len(thousands))
    assert costs[1] < 6 * costs[0]
