"""Tests of the approval that an environment's rule requires, whatever the pipeline file says."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.machine.cluster import restores
from pistage.core.machine.commit_statuses import CHECKED_TASKS
from pistage.core.model import State
from pistage.core.plans.approvals import Approval
from pistage.core.plans.runtime_expressions import Matrix
from pistage.core.repositories.approval_gates import CheckedTask, check_without_gates
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.trigger_settings import After, AfterRule
from pistage.errors import PistageError
from tests.support.core.machine.cluster import DONE
from tests.support.core.machine.deployments import DeployingCluster
from tests.support.core.plans import a_plan, a_task

SHIP = replace(a_task("ship"), deploys="production")


@pytest.fixture
def shop() -> Iterator[DeployingCluster]:
    """Yield a cluster whose runs are started by `o`."""
    shop = DeployingCluster()
    shop.apply(c.RaiseVersion(at=1, command_version=6))
    for name in ("o", "ada", "bob", "cy"):
        shop.apply(c.AddUser(name=name, user_kind=UserKind.LOCAL, owner="cluster"))
        shop.apply(c.PutMember(project="default", user=name, role=Role.ADMIN, owner="cluster"))
    yield shop
    shop.db.close()


async def require(shop: DeployingCluster, *approvers: str) -> None:
    rule = EnvironmentRule(approved_by=approvers)
    await shop.propose(c.PutEnvironment(project="default", name="production", rule=rule))
    await shop.lead()


async def start(shop: DeployingCluster, run_id: str = "r1", **fields: Any) -> None:
    assert shop.submit(a_plan(replace(SHIP, **fields)), run_id).error is None
    await shop.lead()


async def approves(shop: DeployingCluster, user: str, run_id: str = "r1", task: str = "ship") -> bool:
    try:
        await shop.propose(
            c.DecideApproval(run_id=run_id, task=task, owner=user, role_max=Role.ADMIN, is_approved=True)
        )
    except PistageError as refusal:
        assert refusal.http_status == 403 and (task != "ship" or "self: true" not in (refusal.hint or ""))
        return False
    await shop.lead()
    return True


def requests(shop: DeployingCluster, run_id: str = "r1") -> list[str]:
    return [state for (state,) in shop.db.execute("SELECT state FROM approval WHERE run_id = ?", (run_id,))]


@pytest.mark.parametrize("approval", [None, Approval(), Approval(allows_self=True)])
async def test_only_an_approver_who_did_not_start_the_run_releases_it(
    shop: DeployingCluster, approval: Approval | None
) -> None:
    await require(shop, "o", "ada")
    await start(shop, approval=approval)
    assert shop.states()["ship"] == "pending"
    assert [await approves(shop, user) for user in ("o", "bob", "cluster", "ada")] == [False, False, False, True]
    assert shop.states()["ship"] == "queued"


async def test_by_in_the_file_narrows_the_approvers(shop: DeployingCluster) -> None:
    await require(shop, "ada", "bob")
    await start(shop, approval=Approval(by=("bob", "cy")))
    assert [await approves(shop, user) for user in ("ada", "cy", "bob")] == [False, False, True]


@pytest.mark.parametrize(
    ("approvers", "state"), [(("bob",), "waiting"), (("ada", "bob"), "approved"), ((), "approved")]
)
async def test_changed_rule_asks_again_unless_the_approval_meets_it(
    shop: DeployingCluster, approvers: tuple[str, ...], state: str
) -> None:
    await start(shop, "holder")
    await start(shop, approval=Approval())
    assert await approves(shop, "ada")
    await require(shop, *approvers)
    assert requests(shop) == [state]
    shop.run_to("ship", DONE, "holder")
    await shop.lead()
    assert shop.states()["ship"] == ("pending" if state == "waiting" else "queued")


async def test_request_is_dropped_with_the_approvers(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    await start(shop)
    await require(shop)
    assert (requests(shop), shop.states()["ship"]) == ([], "queued")


async def test_matrix_that_holds_the_lock_is_not_asked_halfway(shop: DeployingCluster) -> None:
    await start(shop, matrix=Matrix(lists=(("n", '["a", "b"]'),)))
    await require(shop, "ada")
    shop.run_to("ship:a", DONE)
    shop.run_to("ship:b", DONE)
    assert (requests(shop), shop.run()[0]) == ([], "succeeded")


async def test_may_fail_does_not_bypass_the_approval(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    shop.submit(a_plan(replace(SHIP, may_fail=True), a_task("announce", needs=("ship",))))
    await shop.propose(c.ResolveTasks(resolutions=(c.Resolution(run_id="r1", position=0, failure="bad value"),)))
    assert shop.states() == {"ship": "cancelled", "announce": "skipped"}


async def test_confirmation_is_not_the_approval(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    shop.db.execute("UPDATE environment SET is_known = 0")  # as after a restore
    await start(shop)
    assert await approves(shop, "o"), "any admin confirms"
    assert (requests(shop), shop.states()["ship"]) == (["waiting"], "pending")
    assert [await approves(shop, user) for user in ("bob", "ada")] == [False, True]
    assert shop.states()["ship"] == "queued"


async def test_retry_after_a_restore_does_not_get_the_approval_that_was_not_used_yet(shop: DeployingCluster) -> None:
    await start(shop, "holder")
    await require(shop, "ada")
    await start(shop)
    assert await approves(shop, "ada")
    shop.index += 1
    restores.cancel_unfinished(shop.db, shop.index, shop.now)
    assert shop.states()["ship"] == "cancelled"
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="o"))
    await shop.lead()
    assert await approves(shop, "bob", "r2"), "any admin confirms"
    assert [await approves(shop, user, "r2") for user in ("bob", "ada")] == [False, True]
    assert shop.states("r2")["ship"] == "queued"


async def test_an_approver_can_roll_back_alone_to_an_approved_release(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    await start(shop)
    assert await approves(shop, "ada")
    shop.run_to("ship", DONE)
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="ada", rolls_back="production"))
    await shop.lead()
    assert [await approves(shop, user, "r2") for user in ("bob", "ada")] == [False, True]
    assert shop.states("r2")["ship"] == "queued"


@pytest.mark.parametrize("approval", [None, Approval(allows_self=True)])
async def test_rollback_to_a_release_without_a_second_person_excludes_who_asked_for_it(
    shop: DeployingCluster, approval: Approval | None
) -> None:
    await start(shop, approval=approval)
    assert approval is None or await approves(shop, "o")
    shop.run_to("ship", DONE)
    await require(shop, "o", "ada", "bob")
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="ada", known_by=("bob",), rolls_back="production"))
    await shop.lead()
    assert [await approves(shop, user, "r2") for user in ("ada", "bob", "o")] == [False, False, True]


@pytest.mark.parametrize("was_approved", [False, True])
async def test_rollback_lets_the_original_starter_approve_only_what_ran_before(
    shop: DeployingCluster, was_approved: bool
) -> None:
    shop.submit(a_plan(SHIP, replace(a_task("publish", needs=("ship",)), approval=Approval())))
    await shop.lead()
    shop.run_to("ship", DONE)
    await shop.lead()
    decision = c.DecideApproval(run_id="r1", task="publish", owner="bob", role_max=Role.ADMIN, is_approved=was_approved)
    await shop.propose(decision)
    if was_approved:
        shop.run_to("publish", DONE)
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="ada", rolls_back="production"))
    await shop.lead()
    shop.run_to("ship", DONE, "r2")
    await shop.lead()
    assert [await approves(shop, user, "r2", "publish") for user in ("ada", "o")] == [False, was_approved]


async def test_run_after_a_rollback_excludes_the_starters_of_the_release(shop: DeployingCluster) -> None:
    await start(shop)
    shop.run_to("ship", DONE)
    rule = AfterRule(afters=(After(pipeline=a_plan(SHIP).name),))
    await shop.propose(c.PutAfter(id="a", project="default", owner="cy", definition="Next", rule=rule, source=""))
    fence = shop.index
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="ada", rolls_back="production"))
    await shop.lead()
    shop.run_to("ship", DONE, "r2")
    plan = replace(a_plan(replace(a_task("publish"), approval=Approval())), name="Next")
    await shop.propose(
        c.FireAfters(after_id="a", fence=fence, plan=plan, fires=(c.AfterFire(after_run="r2", run_id="r3"),))
    )
    await shop.lead()
    assert [await approves(shop, user, "r3", "publish") for user in ("o", "ada", "bob")] == [False, False, True]


async def test_second_rollback_does_not_exclude_who_asked_for_the_first(shop: DeployingCluster) -> None:
    await start(shop)
    shop.run_to("ship", DONE)
    await shop.propose(c.RetryRun(run_id="r2", retry_of="r1", owner="ada", rolls_back="production"))
    await shop.lead()
    shop.run_to("ship", DONE, "r2")
    await require(shop, "ada", "bob")
    await shop.propose(c.RetryRun(run_id="r3", retry_of="r2", owner="bob", rolls_back="production"))
    await shop.lead()
    assert [await approves(shop, user, "r3") for user in ("bob", "ada")] == [False, True]


async def test_check_passes_while_the_deployment_waits(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    shop.submit(a_plan(a_task("test"), replace(SHIP, needs=("test",))))
    shop.run_to("test", DONE)
    await shop.lead()
    tasks = [CheckedTask(*row) for row in shop.db.execute(CHECKED_TASKS, ("r1",))]
    assert check_without_gates(tasks, ()) == (State.SUCCEEDED, "")


async def test_new_user_with_the_name_of_a_removed_approver_cannot_approve(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    await shop.propose(c.RemoveUser(name="ada"))
    await shop.propose(c.AddUser(name="ada", user_kind=UserKind.LOCAL, owner="cluster"))
    await shop.propose(c.PutMember(project="default", user="ada", role=Role.ADMIN, owner="cluster"))
    await start(shop)
    assert not await approves(shop, "ada")


async def test_the_approvers_of_an_environment_do_not_apply_to_other_approvals(shop: DeployingCluster) -> None:
    await require(shop, "ada")
    review = replace(a_task("review"), approval=Approval())
    shop.submit(a_plan(SHIP, review), "r1")
    shop.submit(a_plan(review), "r2")
    await shop.lead()
    assert [await approves(shop, "bob", run_id, "review") for run_id in ("r1", "r2")] == [True, True]
