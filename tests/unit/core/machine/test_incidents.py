"""Corrections during an incident: a fix that meets a rollback, tests that wait, and `run_timeout`."""

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.commands import versions
from pistage.core.commands.waits import DueWait
from pistage.core.machine.outcome import CancelAttempt
from pistage.core.machine.runs.probes import NOT_YET
from pistage.core.model import Result, State
from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Concurrency, FailureClass, Overflow, Task, When
from pistage.core.plans.runtime_expressions import Matrix
from pistage.core.plans.waits import Wait
from pistage.core.repositories.environments import PauseKind
from pistage.master.state.queries import attempt_queries, wait_queries
from tests.support.core.machine.cluster import DONE, FAILED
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

Shops = Callable[..., DeployingCluster]
TESTED = (a_task("test"), ship(needs=("test",)))
PROBING = Result(state=State.FAILED, failure=FailureClass.FAILURE, exit_code=NOT_YET)


@pytest.fixture
def shops() -> Iterator[Shops]:
    made: list[DeployingCluster] = []

    def make(version: int = versions.NEWEST) -> DeployingCluster:
        made.append(DeployingCluster(version))
        return made[-1]

    yield make
    for shop in made:
        shop.db.close()


def after(name: str, *needs: str, **fields: object) -> Task:
    return replace(a_task(name, needs=needs), retry=retrying(), **fields)


async def order(shop: DeployingCluster, command: c.Command) -> None:
    shop.now += 1
    await shop.propose(command)
    await shop.lead()


async def let_through(shop: DeployingCluster, run_id: str) -> None:
    kinds = (PauseKind.ROLLBACK,)
    await order(shop, c.ResumeEnvironment(project="default", name="production", kinds=kinds, run_id=run_id))


async def pass_time(shop: DeployingCluster, seconds: int) -> None:
    shop.now += 1000 * seconds
    async with shop.snapshot() as snapshot:
        rows = await wait_queries.due_waits(snapshot, shop.now, 10)
    due = tuple(DueWait(run_id=row["run_id"], position=row["position"], version=row["wait_version"]) for row in rows)
    await order(shop, c.AdvanceWaits(read_at=shop.now, waits=due))


async def with_a_fix_on_its_way(shop: DeployingCluster, **fields: object) -> DeployingCluster:
    """Deploy `good` and `bad`, and request the rollback `back` while the tests of `fix` run."""
    for run_id in ("good", "bad"):
        await start(shop, run_id, ship(**fields))
        if fields:
            await decide(shop, run_id)
        await finish(shop, run_id)
    await start(shop, "fix", *TESTED)
    await roll_back(shop, "back")
    return shop


@pytest.mark.parametrize("version", [7, versions.NEWEST])
@pytest.mark.parametrize("is_ready_first", [False, True])
async def test_a_fix_waits_in_the_pause_of_a_later_rollback(shops: Shops, version: int, is_ready_first: bool) -> None:
    shop = await with_a_fix_on_its_way(shops(version))
    for run_id, task in sorted([("back", "ship"), ("fix", "test")], reverse=is_ready_first):
        await finish(shop, run_id, task)
    assert "resume production --only fix" in reason(shop, "fix")
    await resume(shop)
    assert shop.states("fix")["ship"] == "queued"


async def test_a_rollback_supersedes_earlier_runs_while_masters_have_no_pauses(shops: Shops) -> None:
    shop = await with_a_fix_on_its_way(shops(6))
    await finish(shop, "back")
    await finish(shop, "fix", "test")
    assert shop.states("fix")["ship"] == "cancelled"


async def test_a_retry_does_not_bring_back_what_a_rollback_has_replaced(shops: Shops) -> None:
    shop = await with_a_fix_on_its_way(shops())
    await finish(shop, "back")
    await order(shop, c.RetryRun(run_id="again", retry_of="bad", owner="o"))
    assert "a rollback that was started later" in reason(shop, "again")
    assert "`pistage environment rollback production --to bad`" in reason(shop, "again")


@pytest.mark.parametrize("has_step", [False, True])
async def test_a_fix_that_was_let_through_supersedes_the_retry_of_the_rollback(shops: Shops, has_step: bool) -> None:
    shop = await with_a_fix_on_its_way(shops())
    await finish(shop, "back", result=FAILED, has_step=has_step)
    await finish(shop, "fix", "test")
    await let_through(shop, "fix")
    await finish(shop, "fix")
    await order(shop, c.RetryRun(run_id="again", retry_of="back", owner="o"))
    assert shop.states("again") == {"ship": "cancelled"}


async def test_a_fix_that_was_let_through_supersedes_a_rollback_that_awaits_approval(shops: Shops) -> None:
    shop = await with_a_fix_on_its_way(shops(), approval=Approval())
    await finish(shop, "fix", "test")
    await let_through(shop, "fix")
    await finish(shop, "fix")
    assert shop.states("back") == {"ship": "cancelled"}


async def test_a_fix_that_failed_after_the_rollback_can_be_retried(shops: Shops) -> None:
    shop = await with_a_fix_on_its_way(shops())
    await finish(shop, "back")
    await finish(shop, "fix", "test")
    await let_through(shop, "fix")
    await finish(shop, "fix", result=FAILED)
    await order(shop, c.RetryRun(run_id="again", retry_of="fix", owner="o", kept=("test",)))
    assert shop.states("again")["ship"] == "queued"


@pytest.mark.parametrize(
    ("version", "kind", "state"),
    [(8, UserKind.LOCAL, "queued"), (8, UserKind.SERVICE, "pending"), (7, UserKind.LOCAL, "pending")],
)
async def test_only_a_person_passes_the_pause_by_cancelling_and_retrying(
    shops: Shops, version: int, kind: UserKind, state: str
) -> None:
    shop = await with_a_fix_on_its_way(shops(version))
    await shop.propose(c.AddUser(name="ada", user_kind=kind, owner="cluster"))
    await shop.propose(c.PutMember(project="default", user="ada", role=Role.RUNNER, owner="cluster"))
    await finish(shop, "back")
    await finish(shop, "fix", "test")
    await order(shop, c.CancelRun(run_id="fix", owner="ada", reason="to retry it"))
    await order(shop, c.RetryRun(run_id="again", retry_of="fix", owner="ada", kept=("test",)))
    assert shop.states("again")["ship"] == state


@pytest.mark.parametrize(("version", "state"), [(7, "cancelled"), (8, "pending")])
async def test_a_test_holds_the_lock_during_its_wait(shops: Shops, version: int, state: str) -> None:
    shop = shops(version)
    await start(shop, "r1", ship(), after("soak", "ship", wait=Wait(duration_s=25)))
    await finish(shop, "r1")
    await start(shop, "r2")
    assert shop.states("r1")["soak"] == state


@pytest.mark.parametrize("jobs", [["probe"], ["probe:a", "probe:b"]])
async def test_a_test_holds_the_lock_between_its_probes(shops: Shops, jobs: list[str]) -> None:
    shop, matrix = shops(), Matrix(lists=(("n", '["a", "b"]'),)) if len(jobs) > 1 else None
    await start(shop, "r1", ship(), after("probe", "ship", wait=Wait(duration_s=60, every_s=5), matrix=matrix))
    await finish(shop, "r1")
    for job in jobs:
        await finish(shop, "r1", job, PROBING)
    await start(shop, "r2")
    await pass_time(shop, 5)
    for job in jobs:
        assert "#1 holds to deploy and test" in reason(shop, "r2")
        await finish(shop, "r1", job)
    assert (shop.run("r1")[0], shop.states("r2")) == ("succeeded", {"ship": "queued"})


async def test_a_retried_wait_holds_the_lock_before_its_run_has_an_agent(shops: Shops) -> None:
    shop = shops()
    await start(shop, "r1", ship(), after("soak", "ship", wait=Wait(duration_s=25)))
    await finish(shop, "r1")
    await order(shop, c.CancelRun(run_id="r1", owner="o", reason="by mistake"))
    await order(shop, c.RetryRun(run_id="again", retry_of="r1", owner="o", kept=("ship",)))
    await start(shop, "r2")
    assert (shop.states("again")["soak"], shop.states("r2")["ship"]) == ("pending", "pending")


@pytest.mark.parametrize("fields", [{"approval": Approval()}, {"needs": ("ship", "other")}])
async def test_a_wait_that_has_not_begun_holds_no_lock(shops: Shops, fields: dict[str, object]) -> None:
    shop, soak = shops(), replace(after("soak", "ship", wait=Wait(duration_s=25)), **fields)
    await start(shop, "r1", ship(), ship("other", "elsewhere"), soak)
    await finish(shop, "r1")
    await start(shop, "r2")
    assert (shop.states("r1")["soak"], shop.states("r2")["ship"]) == ("cancelled", "queued")


async def test_a_rollback_ends_the_wait_of_a_test(shops: Shops) -> None:
    shop = shops()
    await start(shop, "good")
    await finish(shop, "good")
    await start(shop, "bad", ship(), after("soak", "ship", wait=Wait(duration_s=25)))
    await finish(shop, "bad")
    await roll_back(shop, "back")
    assert (shop.states("bad")["soak"], shop.states("back")["ship"]) == ("cancelled", "queued")


async def overdue_while_deploying(shop: DeployingCluster, *others: Task) -> tuple[int, bool]:
    """Let a `run_timeout` expire during the attempt `t` of `ship`. Return its fence, and whether it is stopped."""
    shop.submit(replace(a_plan(ship(), after("smoke", "ship"), *others), run_timeout_s=10), "r1")
    await shop.lead()
    fence = int(str(shop.assign("ship", "t").value["fence"]))
    shop.now += 10_000
    effects = (await shop.propose(c.AdvanceWaits(read_at=shop.now, waits=()))).effects
    return fence, any(isinstance(one, CancelAttempt) for one in effects)


@pytest.mark.parametrize("others", [(), (after("docs"), ship("promote", "next", needs=("smoke",)))])
async def test_run_timeout_spares_a_running_deployment_and_its_tests(shops: Shops, others: tuple[Task, ...]) -> None:
    fence, is_stopped = await overdue_while_deploying(shop := shops(), *others)
    async with shop.snapshot() as snapshot:
        assert (is_stopped, await wait_queries.next_due_at(snapshot)) == (False, None)
    shop.finish("t", fence, DONE)
    await finish(shop, "r1", "smoke")
    assert shop.states() == {"ship": "succeeded", "smoke": "succeeded"} | {one.name: "cancelled" for one in others}
    assert shop.run()[:2] == (("failed", "the run exceeded its run_timeout of 10 s") if others else ("succeeded", ""))


async def test_run_timeout_stops_a_deployment_until_all_masters_spare_it(shops: Shops) -> None:
    assert (await overdue_while_deploying(shops(7)))[1]


async def test_a_person_can_cancel_what_run_timeout_has_spared(shops: Shops) -> None:
    await overdue_while_deploying(shop := shops())
    effects = (await shop.propose(c.CancelRun(run_id="r1", owner="o", reason="enough"))).effects
    assert [one.attempt_id for one in effects if isinstance(one, CancelAttempt)] == ["t"]


@pytest.mark.parametrize("need", ["promote", "ship"])
async def test_no_cleanup_deadline_stops_what_run_timeout_has_spared(shops: Shops, need: str) -> None:
    others = (ship("promote", "next", needs=("smoke",)), after("notify", need, when=When.ALWAYS))
    fence, _ = await overdue_while_deploying(shop := shops(), *others)
    async with shop.snapshot() as snapshot:
        assert await attempt_queries.overdue_cleanups(snapshot, shop.now + 86_400_000) == []
    shop.finish("t", fence, DONE)
    for task in ("smoke", "notify"):
        await finish(shop, "r1", task)
    assert shop.states() == {"ship": "succeeded", "smoke": "succeeded", "promote": "cancelled", "notify": "succeeded"}


@pytest.mark.parametrize(("is_approved", "state"), [(True, "queued"), (False, "cancelled")])
async def test_run_timeout_spares_a_test_once_it_is_approved(shops: Shops, is_approved: bool, state: str) -> None:
    shop = shops()
    shop.submit(replace(a_plan(ship(), after("smoke", "ship", approval=Approval())), run_timeout_s=10), "r1")
    await shop.lead()
    await finish(shop, "r1")
    if is_approved:
        await decide(shop, "r1", task="smoke")
    await pass_time(shop, 10)
    assert shop.states()["smoke"] == state


@pytest.mark.parametrize(
    ("version", "task", "state"), [(8, ship(), "queued"), (7, ship(), "cancelled"), (8, after("ship"), "cancelled")]
)
async def test_a_retry_cancels_no_newer_run_that_deploys(shops: Shops, version: int, task: Task, state: str) -> None:
    shop, group = shops(version), Concurrency(group="g", overflow=Overflow.CANCEL_OLD)
    plan = replace(a_plan(task), concurrency=group)
    shop.submit(plan, "old")
    await shop.lead()
    await finish(shop, "old")
    shop.submit(plan, "fix")
    await shop.lead()
    for run_id, retried in (("again", "old"), ("once more", "again")):
        await order(shop, c.RetryRun(run_id=run_id, retry_of=retried, owner="o"))
        assert shop.states("fix")["ship"] == state
        await order(shop, c.CancelRun(run_id=run_id, owner="o", reason="by mistake"))


async def test_a_retry_waits_in_a_pause_that_began_after_the_cancellation(shops: Shops) -> None:
    shop = shops()
    for run_id in ("good", "bad"):
        await start(shop, run_id)
        await finish(shop, run_id)
    await start(shop, "next", ship(approval=Approval()))
    await order(shop, c.CancelRun(run_id="next", owner="o", reason="not now"))
    shop.now += 1
    await roll_back(shop, "back")
    await finish(shop, "back")
    await order(shop, c.RetryRun(run_id="again", retry_of="next", owner="o"))
    await decide(shop, "again")
    assert "resume production --only again" in reason(shop, "again")
