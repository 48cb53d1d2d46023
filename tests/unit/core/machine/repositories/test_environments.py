"""Tests of deployments to environments such as production: locking, ordering, rollbacks and history.

One deployment at a time holds an environment's lock, and a deployment is superseded (skipped) if a newer one overtakes
it. A restore is a restore of the cluster from a backup, and `may_fail` allows a task to fail.

The masters' state machine runs together with the leader's deployment decisions.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role, UserKind
from pistage.core.machine.cluster import restores
from pistage.core.model import State
from pistage.core.partial_retry import RetryCandidate, kept_when_retrying_failed, kept_when_rolling_back
from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Concurrency, When
from pistage.core.plans.runtime_expressions import Matrix
from pistage.core.retention import Drop
from pistage.errors import Code, PistageError
from pistage.master.state.queries import retention_queries, run_queries
from pistage.master.state.queries.repositories import deployment_queries, environment_queries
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

AFTER_NO_DEPLOYMENT = {"success": "skipped", "failure": "skipped", "always": "queued"}


@pytest.fixture
def shop() -> Iterator[DeployingCluster]:
    shop = DeployingCluster()
    yield shop
    shop.db.close()


async def test_lock_is_held_through_retries_and_cancellation_then_granted_to_the_newest(
    shop: DeployingCluster,
) -> None:
    await start(shop, "r1", ship(retry=retrying(failure=1)))
    await start(shop, "r2")
    await start(shop, "r3")
    await finish(shop, "r1", result=FAILED)
    shop.now += 60_000
    fence = shop.assign("ship", "again").value["fence"]
    await shop.propose(c.CancelRun(run_id="r1", owner="o", reason="stop"))
    await shop.lead()
    assert (shop.states("r2")["ship"], "#1 is deploying" in reason(shop, "r2")) == ("pending", True)
    with pytest.raises(PistageError, match="may still be deploying to 'production'"):
        await shop.propose(c.RemoveAgent(agent_id="a1", is_forced=True))
    shop.finish("again", int(str(fence)), FAILED)
    await shop.lead()
    assert (shop.states("r3")["ship"], "#3, which is newer" in reason(shop, "r2")) == ("queued", True)


async def test_only_cleanup_runs_after_a_superseded_deployment(
    shop: DeployingCluster,
) -> None:
    after = [replace(a_task(when, needs=("ship",)), when=when) for when in When]
    await start(shop, "r1", a_task("test"), ship(needs=("test",), may_fail=True), *after)
    await start(shop, "r2")
    await finish(shop, "r2", result=FAILED)
    await finish(shop, "r1", "test")
    assert shop.states() == {"test": "succeeded", "ship": "cancelled"} | AFTER_NO_DEPLOYMENT
    await finish(shop, "r1", "always")
    assert shop.run()[0] == "cancelled"
    assert shop.run()[1].startswith("task 'ship': superseded in 'production' by")


async def test_untrusted_run_cannot_deploy_even_with_may_fail(shop: DeployingCluster) -> None:
    after = [replace(a_task(when, needs=("ship",)), when=when) for when in When]
    await start(shop, "r1", ship(may_fail=True), *after, is_untrusted=True)
    assert shop.states() == {"ship": "failed"} | AFTER_NO_DEPLOYMENT
    await finish(shop, "r1", "always")
    assert shop.run()[0] == "failed"
    assert shop.db.execute("SELECT COUNT(*) FROM environment").fetchone() == (0,)


async def test_leader_decision_made_before_another_deployment_is_ignored(shop: DeployingCluster) -> None:
    await start(shop, "r1", ship(approval=Approval()))
    await shop.propose(
        c.DecideApproval(run_id="r1", task="ship", owner="cluster", role_max=Role.ADMIN, is_approved=True)
    )
    shop.submit(a_plan(ship()), "r2")
    await shop.propose(c.ResolveTasks(resolutions=(c.Resolution(run_id="r2", position=0),)))
    await shop.propose(c.DecideDeployments(verdicts=(c.DeploymentVerdict(run_id="r2", position=0, fence=0),)))
    shop.run_to("ship", DONE, "r2")
    await shop.propose(c.DecideDeployments(verdicts=(c.DeploymentVerdict(run_id="r1", position=0, fence=0),)))
    assert shop.states()["ship"] == "pending"


async def test_a_matrix_holds_one_lock_and_is_superseded_as_a_whole(shop: DeployingCluster) -> None:
    matrix = ship(matrix=Matrix(lists=(("n", '["a", "b"]'),)))
    await start(shop, "r1", replace(matrix, approval=Approval()))
    await start(shop, "r2", matrix)
    await start(shop, "r3", matrix)
    await finish(shop, "r2", "ship:a")
    assert set(shop.states().values()) == {"cancelled"}
    assert set(shop.states("r3").values()) == {"pending"}
    await finish(shop, "r2", "ship:b")
    await finish(shop, "r3", "ship:a")
    await finish(shop, "r3", "ship:b")
    assert await roll_back(shop, "r4") == "r2"
    assert shop.states("r4") == {"ship": "pending", "ship:a": "queued", "ship:b": "queued"}


@pytest.mark.parametrize(
    ("version", "end"), [(5, ("succeeded", "")), (6, ("failed", "the matrix job 'ship:b' failed"))]
)
async def test_deployment_fails_if_a_matrix_job_fails_even_with_may_fail(
    request: pytest.FixtureRequest, version: int, end: tuple[str, str]
) -> None:
    shop = DeployingCluster(version)
    request.addfinalizer(shop.db.close)
    await start(shop, "r1", ship(matrix=Matrix(lists=(("n", '["a", "b"]'),)), may_fail=True))
    await finish(shop, "r1", "ship:a")
    await finish(shop, "r1", "ship:b", FAILED)
    assert shop.run()[0] == "succeeded"
    assert shop.db.execute("SELECT state, sentence(reason) FROM deployment").fetchall() == [end]


async def test_a_partial_retry_does_not_rely_on_a_deployment_that_was_replaced(shop: DeployingCluster) -> None:
    async def kept() -> tuple[str, ...]:
        async with shop.snapshot() as snapshot:
            return kept_when_retrying_failed((await run_queries.run_to_retry(snapshot, "r1")).tasks)

    await start(shop, "r1", ship(), replace(a_task("smoke", needs=("ship",)), retry=retrying()))
    await finish(shop, "r1")
    await finish(shop, "r1", "smoke", FAILED)
    assert await kept() == ("ship",)
    await start(shop, "r2")
    assert await kept() == ()


async def test_repeated_rollbacks_go_further_back_and_supersede_what_they_replace(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2", "r3"):
        await start(shop, run_id)
        await finish(shop, run_id)
    await start(shop, "r4", ship(approval=Approval()))
    assert await roll_back(shop, "r5") == "r2"
    await finish(shop, "r5", result=FAILED)
    assert shop.states("r4") == {"ship": "pending"}
    assert await roll_back(shop, "r6") == "r2"
    await finish(shop, "r6")
    assert await roll_back(shop, "r7") == "r1"
    await finish(shop, "r7")
    await shop.propose(c.RetryRun(run_id="r8", retry_of="r3", owner="o"))
    await resume(shop)
    await start(shop, "r9")
    assert shop.run("r8")[0] == "cancelled"
    await finish(shop, "r9")
    assert await roll_back(shop, "ra") == "r7"


async def test_a_rollback_changes_no_other_environment(shop: DeployingCluster) -> None:
    tasks = (ship("stage", "staging"), ship(needs=("stage",)), a_task("tell", needs=("ship",)))
    for run_id in ("r1", "r2"):
        await start(shop, run_id, *tasks)
        for task in tasks:
            await finish(shop, run_id, task.name)
    await roll_back(shop, "r3", "staging")
    await finish(shop, "r3", "stage")
    assert list(shop.states("r3").values()) == ["succeeded", "skipped", "skipped"]
    # Carries over no tasks.
    await shop.propose(c.RetryRun(run_id="r4", retry_of="r1", owner="o", rolls_back="production"))
    await shop.lead()
    assert list(shop.states("r4").values()) == ["skipped", "queued", "pending"]


async def test_deadlock_of_environment_lock_and_concurrency_group_cancels_the_lock_holder(
    shop: DeployingCluster,
) -> None:
    group = Concurrency(group="one")
    shop.submit(replace(a_plan(ship()), concurrency=group), "r1")
    await shop.lead()
    shop.submit(replace(a_plan(a_task("test"), ship()), concurrency=group), "r2")
    await shop.lead()
    await finish(shop, "r2", "test")
    assert (shop.run("r1")[0], shop.states("r2")["ship"]) == ("cancelled", "queued")


async def test_rollback_that_never_ran_does_not_hide_earlier_deployments(shop: DeployingCluster) -> None:
    for run_id in ("r1", "r2"):
        await start(shop, run_id)
        await finish(shop, run_id)
    await roll_back(shop, "r3")
    await resume(shop)
    (fence,) = shop.db.execute("SELECT fence FROM environment").fetchone()
    stale = c.DeploymentVerdict(run_id="r4", position=0, fence=fence)
    await start(shop, "r4")
    await shop.propose(c.CancelRun(run_id="r3", owner="o", reason="stop"))
    await shop.propose(c.DecideDeployments(verdicts=(stale,)))
    async with shop.snapshot() as snapshot:
        [case] = await deployment_queries.due_cases(snapshot, "default", "production")
    assert [one.title.partition("#")[2] for one in case.begun] == ["2", "1"]


async def test_restore_approval_is_asked_again_if_the_deployment_never_ran(shop: DeployingCluster) -> None:
    restores.cancel_unfinished(shop.db, shop.index, shop.now)
    await start(shop, "r1")
    await decide(shop, "r1")
    await start(shop, "r2")
    await shop.propose(c.CancelRun(run_id="r1", owner="o", reason="stop"))
    await shop.lead()
    [(message,)] = shop.db.execute("SELECT message FROM approval WHERE run_id = 'r2' AND state = 'waiting'")
    assert message.startswith("The cluster was restored")


async def test_first_deployment_after_a_restore_needs_an_admin_approval(
    shop: DeployingCluster,
) -> None:
    for name, role in (("ada", Role.ADMIN), ("bob", Role.RUNNER)):
        await shop.propose(c.AddUser(name=name, user_kind=UserKind.LOCAL, owner="cluster"))
        await shop.propose(c.PutMember(project="default", user=name, role=role, owner="cluster"))
    await start(shop, "r1")
    shop.index += 1
    restores.cancel_unfinished(shop.db, shop.index, shop.now)
    assert shop.run()[0] == "cancelled"
    await start(shop, "r2", ship(approval=Approval(by=("bob",))))
    await start(shop, "r3", ship(to="new"))
    messages = [text for (text,) in shop.db.execute("SELECT message FROM approval ORDER BY run_id")]
    assert ("restored" in messages[0], "#1." in messages[0]) == (True, True)
    assert "The backup has no deployment there" in messages[1]
    with pytest.raises(PistageError) as refusal:
        await decide(shop, "r2", "bob")
    assert refusal.value.code is Code.FORBIDDEN
    await decide(shop, "r2", "ada")
    assert "by bob" in reason(shop, "r2")
    await decide(shop, "r2", "bob")
    await finish(shop, "r2")
    await start(shop, "r4")
    assert (shop.states("r4")["ship"], shop.states("r3")["ship"]) == ("queued", "pending")
    for run_id, knows, state in (("r5", False, "pending"), ("r6", True, "queued")):
        await shop.propose(c.ConfirmRestore(knows_environments=knows))
        await start(shop, run_id, ship(to=f"review/{run_id}"), ship("named", to="new"))
        assert shop.states(run_id) == {"ship": state, "named": "pending"}


async def test_retention_spares_recent_deployments_and_bounds_the_history(shop: DeployingCluster) -> None:
    ids = [f"r{number:03}" for number in range(limits.DEPLOYMENTS_KEPT + 3)]
    for run_id in ids:
        await start(shop, run_id)
        await finish(shop, run_id)
    dropped = await shop.propose(c.DropOutput(drops=tuple(Drop(run_id=one, reason="old") for one in ids[-7:])))
    assert dropped.value["dropped"] == ids[-7:-5]
    async with shop.snapshot() as snapshot:
        runs = await retention_queries.oldest_runs(snapshot, ("default", a_plan().name), "", 200, now=0)
        assert [one.run_id for one in runs if one.is_read] == ids[-5:]
        await shop.propose(c.RemoveRuns(owner="o", removals=tuple(Drop(run_id=one, reason="old") for one in ids)))
        shown = await environment_queries.shown(snapshot, "default", "production")
    assert [(one["run_id"], one["has_run"]) for one in shown["history"]] == [(one, False) for one in ids[:2:-1]]
    assert shop.db.execute("SELECT COUNT(*) FROM deployment").fetchone() == (limits.DEPLOYMENTS_KEPT,)
    await shop.propose(c.DeleteEnvironment(project="default", name="production"))
    assert shop.db.execute("SELECT COUNT(*) FROM deployment").fetchone() == (0,)


async def test_a_removed_project_leaves_no_environment_and_no_history(shop: DeployingCluster) -> None:
    await shop.propose(c.PutProject(name="shop", owner="o"))
    await shop.propose(c.SubmitRun(run_id="r1", project="shop", owner="o", plan=a_plan(ship()), source=""))
    await shop.lead()
    await finish(shop, "r1")
    await shop.propose(c.RemoveProject(name="shop", is_purged=True))
    assert shop.db.execute("SELECT project FROM environment UNION SELECT project FROM deployment").fetchall() == []


def test_rollback_reuses_the_build_and_requires_its_artifacts() -> None:
    lint = RetryCandidate(name="lint", state=State.FAILED)
    build = RetryCandidate(name="build", state=State.SUCCEEDED, needs=("lint",))
    deploy = RetryCandidate(name="ship", state=State.SUCCEEDED, needs=("build",))
    assert kept_when_rolling_back([lint, build, deploy], "ship", "CI#1") == ("build",)
    with pytest.raises(PistageError, match="the artifacts of 'build' in CI#1 were removed"):
        kept_when_rolling_back([lint, build, replace(deploy, lacks_files_of=("build",))], "ship", "CI#1")
