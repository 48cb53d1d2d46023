"""Paused environments, the order after a pause, and the release and priority of a rollback."""

from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role, UserKind
from pistage.core.commands import versions
from pistage.core.definition.templates.notice_summaries import message_of
from pistage.core.machine.deployments import mark_history_unknown
from pistage.core.machine.outcome import Transaction
from pistage.core.model import Result, State
from pistage.core.notices import Receiver
from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Concurrency, FailureClass, Overflow, When
from pistage.core.repositories.environments import PauseKind
from pistage.master.state.queries import notice_queries
from pistage.master.state.queries.repositories import environment_queries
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

PLACE = {"project": "default", "name": "production"}
SMOKE = replace(a_task("smoke"), needs=("ship",), retry=retrying())
LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="gone")


async def deployed(*run_ids: str, version: int = 7) -> DeployingCluster:
    shop = DeployingCluster(version)
    for run_id in run_ids:
        await start(shop, run_id)
        await finish(shop, run_id)
    return shop


async def order(shop: DeployingCluster, command: c.Command) -> None:
    await shop.propose(command)
    await shop.lead()


async def freeze(shop: DeployingCluster, why: str = "Incident") -> None:
    await order(shop, c.FreezeEnvironment(**PLACE, reason=why, owner="ada"))


async def pauses(shop: DeployingCluster) -> list[str]:
    async with shop.snapshot() as snapshot:
        return [one["kind"] for one in (await environment_queries.shown(snapshot, *PLACE.values()))["pauses"]]


@pytest.mark.parametrize("count", [3, 45])
async def test_only_the_newest_deployment_follows_a_freeze(count: int) -> None:
    shop = await deployed("a")
    await freeze(shop)
    for number in range(count):
        await start(shop, f"r{number}")
    await freeze(shop, "")
    await finish(shop, f"r{count - 1}", result=FAILED, has_step=False)
    assert {shop.states(f"r{number}")["ship"] for number in range(count - 1)} == {"cancelled"}


async def test_each_pause_ends_on_its_own_and_a_new_one_holds_what_was_let_through() -> None:
    shop = await deployed("a", "b")
    await freeze(shop)
    await roll_back(shop, "back")
    await start(shop, "fix")
    await order(shop, c.ResumeEnvironment(**PLACE, kinds=tuple(PauseKind), run_id="fix"))
    assert "is deploying" in reason(shop, "fix")
    await freeze(shop, "Again")
    await finish(shop, "back")
    assert reason(shop, "fix").endswith("Again")
    await freeze(shop, "")
    assert (await pauses(shop), shop.states("fix")) == (["rollback"], {"ship": "queued"})


@pytest.mark.parametrize("has_step", [False, True])
async def test_a_deployment_that_is_lost_after_a_step_pauses_instead_of_retrying(has_step: bool) -> None:
    shop = await deployed("a")
    await start(shop, "b", ship(retry=retrying(lost=3)))
    await finish(shop, "b", result=LOST, has_step=has_step)
    assert (await pauses(shop), shop.states("b")["ship"]) == ((["lost"], "lost") if has_step else ([], "queued"))


async def test_a_rollback_after_a_silent_agent_needs_a_confirmation_and_notifies_once() -> None:
    shop, receiver = await deployed("a"), Receiver(url="http://127.0.0.1:1/", on=(), on_approval=True, pipelines=None)
    await shop.propose(c.PutReceiver(project="default", name="chat", owner="cluster", receiver=receiver))
    await start(shop, "b", ship(retry=retrying(lost=3)))
    fence = shop.assign("ship", "t", "b").value["fence"]
    shop.report(c.Accepted(at=shop.now, attempt_id="t", fence=fence, runtime="docker"))
    await order(shop, c.LoseAgent(agent_id="a1", epoch=1, reason="silent"))
    assert await roll_back(shop, "back") == "a"
    await freeze(shop)
    [key] = shop.db.execute("SELECT run_id, position FROM delivery").fetchall()
    async with shop.snapshot() as snapshot:
        content = (await notice_queries.notice(snapshot, key)).told.to_plain()
    message = message_of(content | {"run": content["run"] | {"url": ""}})
    assert "paused" in message.headline and "resume production --only back" in message.lines[0]
    await order(shop, c.ResumeEnvironment(**PLACE, kinds=(PauseKind.LOST,), run_id="back"))
    assert shop.states("back") == {"ship": "queued"}


@pytest.mark.parametrize(("version", "bad"), [(6, 2), (7, 2), (7, limits.RELEASES_KEPT + 1)])
async def test_a_rollback_skips_releases_whose_tests_failed(version: int, bad: int) -> None:
    shop = DeployingCluster(version)
    for number in range(bad + 1):
        await start(shop, run_id := f"r{number}", ship(), SMOKE)
        await finish(shop, run_id)
        await finish(shop, run_id, "smoke", FAILED if number else DONE)
    await order(shop, c.RaiseVersion(command_version=7))
    assert shop.db.execute("SELECT is_kept FROM deployment WHERE run_id = 'r0'").fetchone() == (1,)
    assert await roll_back(shop, "back") == "r0"


async def test_a_release_becomes_good_when_a_retry_of_its_test_passes() -> None:
    shop = await deployed("a")
    await start(shop, "b", ship(), SMOKE)
    await finish(shop, "b")
    await finish(shop, "b", "smoke", FAILED)
    await order(shop, c.RetryRun(run_id="again", retry_of="b", owner="o", kept=("ship",)))
    await finish(shop, "again", "smoke")
    await start(shop, "c")
    await finish(shop, "c")
    assert await roll_back(shop, "back") == "b"


async def test_a_rollback_runs_beside_its_unfinished_original_in_a_full_concurrency_group() -> None:
    shop = DeployingCluster()
    plan = a_plan(ship(), ship("promote", "eu", needs=("ship", "publish")), a_task("publish"))
    for run_id in "ab":
        shop.submit(replace(plan, concurrency=Concurrency(group="g", limit=2, overflow=Overflow.REFUSE)), run_id)
        await shop.lead()
        await finish(shop, run_id)
    assert await roll_back(shop, "back") == "a"
    await finish(shop, "back")
    assert shop.states("back") == {"ship": "succeeded", "promote": "skipped", "publish": "skipped"}
    assert shop.states("a") == {"ship": "succeeded", "promote": "pending", "publish": "queued"}
    assert shop.db.execute("SELECT id FROM run WHERE priority > ?", (limits.PRIORITY_MAX,)).fetchall() == [("back",)]


@pytest.mark.parametrize("is_fixed", [False, True])
async def test_an_upgrade_pauses_only_where_a_rollback_is_in_effect(is_fixed: bool) -> None:
    shop = await deployed("a", "b", version=6)
    await roll_back(shop, "back")
    await finish(shop, "back")
    if is_fixed:
        await start(shop, "fix")
        await finish(shop, "fix")
    await order(shop, c.RaiseVersion(command_version=7))
    assert await pauses(shop) == ([] if is_fixed else ["rollback"])


@pytest.mark.parametrize("version", [versions.ENVIRONMENT_RULES_SINCE - 1, versions.PAUSES_SINCE - 1])
@pytest.mark.parametrize("starter", [UserKind.SERVICE, UserKind.LOCAL])
async def test_masters_without_pauses_ask_before_a_service_replaces_a_rollback(version: int, starter: UserKind) -> None:
    shop = await deployed("a", "b", version=version)
    await shop.propose(c.AddUser(name="o", user_kind=starter, owner="cluster"))
    await shop.propose(c.PutMember(project="default", user="o", role=Role.RUNNER, owner="cluster"))
    await roll_back(shop, "back")
    await finish(shop, "back")
    await start(shop, "next")
    questions = [message for (message,) in shop.db.execute("SELECT message FROM approval WHERE run_id = 'next'")]
    if starter is UserKind.SERVICE:
        assert len(questions) == 1
        assert "It would replace the rollback" in questions[0]
        assert shop.states("next") != {"ship": "queued"}
        await decide(shop, "next")
    else:
        assert questions == []
    await finish(shop, "next")

    await start(shop, "later")
    assert shop.states("later") == {"ship": "queued"}


@pytest.mark.parametrize(
    ("name", "state"), [("Production", "failed"), ("pro_duction", "failed"), ("production2", "queued")]
)
async def test_a_new_environment_must_not_resemble_a_protected_one(name: str, state: str) -> None:
    shop = await deployed("a")
    await freeze(shop)
    await start(shop, "b", ship(to=name))
    assert shop.states("b") == {"ship": state}


@pytest.mark.parametrize("first", [{"approval": Approval()}, {"when": When.FAILURE}])
async def test_tasks_behind_an_approval_or_a_failure_do_not_keep_a_release_from_being_good(first: dict) -> None:
    shop = DeployingCluster()
    for run_id in "ab":
        await start(shop, run_id, ship(), replace(SMOKE, **first), a_task("next", needs=("smoke",)))
        await finish(shop, run_id)
    assert await roll_back(shop, "back") == "a"


async def test_a_rollback_looks_past_a_deployment_that_has_started_no_step() -> None:
    shop = await deployed("good", "bad")
    await start(shop, "next")
    assert await roll_back(shop, "back") == "good"


async def test_the_retry_of_a_rollback_pauses_again() -> None:
    shop = await deployed("a", "b")
    await roll_back(shop, "back")
    await finish(shop, "back", result=FAILED)
    await resume(shop)
    await order(shop, c.RetryRun(run_id="again", retry_of="back", owner="o"))
    assert await pauses(shop) == ["rollback"]


async def test_a_restore_stays_paused_when_one_run_is_let_through() -> None:
    shop = await deployed("a")
    mark_history_unknown(Transaction(shop.db, shop.index, shop.now))
    await start(shop, "b")
    await order(shop, c.ResumeEnvironment(**PLACE, kinds=(PauseKind.RESTORE,), run_id="b"))
    await finish(shop, "b")
    await start(shop, "c")
    assert shop.states("c") == {"ship": "pending"}
    await order(shop, c.ResumeEnvironment(**PLACE, kinds=(PauseKind.RESTORE,)))
    assert shop.states("c") == {"ship": "queued"}


async def test_retrying_a_failed_test_that_needs_approval_does_not_make_its_release_good() -> None:
    shop = await deployed("a")
    await start(shop, "b", ship(), replace(SMOKE, approval=Approval()))
    await finish(shop, "b")
    await decide(shop, "b", task="smoke")
    await finish(shop, "b", "smoke", FAILED)
    await order(shop, c.RetryRun(run_id="again", retry_of="b", owner="o", kept=("ship",)))
    await start(shop, "c")
    await finish(shop, "c")
    assert await roll_back(shop, "back") == "a"


async def test_a_later_run_of_an_older_commit_names_the_pause_and_not_the_finished_rollback() -> None:
    shop = await deployed("a", "b")
    await roll_back(shop, "back")
    shop.submit(a_plan(ship()), "ancestor")
    [(fence,)] = shop.db.execute("SELECT fence FROM environment")
    verdict = c.DeploymentVerdict(run_id="ancestor", position=0, fence=fence, superseded="it is older")
    await order(shop, c.DecideDeployments(verdicts=(verdict,)))
    await finish(shop, "back")
    assert "resume" in reason(shop, "ancestor")
