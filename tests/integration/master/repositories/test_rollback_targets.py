"""Tests of what a rollback restores if several repositories or tasks deploy to an environment, or after a revert."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.settings import Repository
from pistage.wire.git import GitRemote
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.git.watched import FILE
from tests.support.master.users import propose

SHIP = "on: {push: main}\nimage: alpine\ntasks:\n  ship: {deploys: production, run: ./deploy}\n"
WEB = ".pistage/web.yaml"
PRODUCTION = "/api/v1/environments/production"


@pytest.fixture(autouse=True)
def _no_wait_for_the_pusher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)


async def roll_back(ci: Checked, repository: str = "", to: str | None = None) -> str:
    """Request a rollback, and return the run that it repeats, or the refusal."""
    status, answer = await ci.watched.api.call(
        "POST", f"{PRODUCTION}/rollback?repository={repository}", json={"to": to}
    )
    if status != 201:
        assert status == 409
        return f"{answer['detail']} ({answer['hint']})"
    await ci.work()
    _, target = await ci.watched.api.call("GET", f"/api/v1/runs/{answer['retry_of']}")
    return f"{target['name']}#{target['number']}"


async def shown(ci: Checked) -> Any:
    return (await ci.watched.api.call("GET", PRODUCTION))[1]


def commands_in(refusal: str) -> list[str]:
    return sorted(re.findall("`pistage environment rollback production (.*?)`", refusal))


async def share_with_orders(ci: Checked) -> Checked:
    """Connect `shop/orders`, let it share production, and return `ci` for that repository."""
    watched, url = ci.watched, f"{ci.watched.server.url}/orders"
    (tree := watched.server.repository("orders")).commit({FILE: SHIP})

    async def remote_of(repository: StoredRepository) -> GitRemote:
        return GitRemote(url=repository.settings.url)

    watched.api.master.context.remotes.remote_of = remote_of
    about = {"project": "default", "owner": "cluster", "id": wire.new_id()}
    added = await propose(watched.api, c.PutRepository(**about, name="shop/orders", repository=Repository(url=url)))
    orders = Checked(replace(watched, tree=tree, id=added["id"]), ci.agent)
    await orders.watched.look()
    await watched.api.call("PUT", PRODUCTION, json={"repositories": ["shop/prices", "shop/orders"]})
    return orders


async def test_a_rollback_restores_the_named_repository(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as prices:
        orders = await share_with_orders(prices)
        for number, one in enumerate((prices, prices, orders, prices, orders)):
            assert await one.push({"v": str(number)}) == ["ship"]
        assert commands_in(await roll_back(prices)) == ["--repo shop/orders", "--repo shop/prices"]
        assert "is not a run of shop/prices" in await roll_back(prices, "shop/prices", to="shop/orders/ci#1")
        assert "release of shop/other" in await roll_back(prices, "shop/other")
        before = await shown(prices)
        assert (before["pauses"], before["rollback_to"], len(before["rollback_choices"])) == ([], None, 2)
        restored = [await roll_back(prices, f"shop/{name}") for name in ("prices", "orders", "prices")]
        assert restored == ["shop/prices/ci#2", "shop/orders/ci#1", "shop/prices/ci#1"]
        assert "has no earlier" in await roll_back(prices, "shop/orders")


async def test_a_repository_that_may_no_longer_deploy_is_not_current(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as prices:
        orders = await share_with_orders(prices)
        for number, one in enumerate((prices, orders, prices)):
            await one.push({"v": str(number)})
        await prices.watched.api.call("PUT", PRODUCTION, json={"repositories": ["shop/prices"]})
        assert await roll_back(prices) == "shop/prices/ci#1"


async def test_a_rollback_does_not_choose_between_two_tasks(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        for version in "12":
            assert await ci.push({WEB: SHIP, "v": version}) == ["ship", "ship"]
        for repository in ("", "shop/prices"):
            assert commands_in(await roll_back(ci, repository)) == [
                f"--repo shop/prices --to 'shop/prices/{name}#1'" for name in ("ci", "web")
            ]
        assert await roll_back(ci, "shop/prices", to="shop/prices/web#1") == "shop/prices/web#1"
        assert "task 'ship' of shop/prices/web has no earlier good release" in await roll_back(ci)


@pytest.mark.parametrize(
    "change",
    [
        {FILE: SHIP.replace("ship:", "deploy:")},
        {FILE: "name: Other\n" + SHIP},
        {FILE: None, WEB: SHIP},
        {FILE: SHIP.replace("production", "production/api"), WEB: SHIP},
    ],
    ids=["task", "pipeline", "file", "environment"],
)
async def test_a_task_that_no_longer_deploys_there_is_no_choice(tmp_path: Path, change: dict[str, str | None]) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await ci.push({"v": "1"})
        await ci.push(change)
        assert await roll_back(ci) == "shop/prices/ci#1"


async def test_a_rollback_does_not_return_to_a_reverted_release(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        for version in ("one", "two", "bad", "two"):
            await ci.push({"v": version})
        assert await roll_back(ci) == "shop/prices/ci#1"
        assert await roll_back(ci, to="shop/prices/ci#3") == "shop/prices/ci#3"


async def state_of(ci: Checked, repository: str, task: str) -> str:
    """Return the state of a task in the latest run of a repository."""
    sql = f"SELECT task.state FROM task JOIN run ON id = run_id WHERE repository = '{repository}'"
    return str((await ci.watched.rows(f"{sql} AND task.name = '{task}' ORDER BY run.rowid"))[-1][0])


async def test_a_rollback_waits_for_the_test_of_another_repository(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as prices:
        orders = await share_with_orders(prices)
        for version in "12":
            await prices.push({"v": version})
        orders.watched.tree.commit({FILE: SHIP + "  soak: {needs: ship, wait: 20s}\n"})
        await orders.watched.look()
        await prices.agent.accept(assign := await prices.agent.receive(wire.Assign))
        await prices.agent.finish(assign)
        await prices.agent.send(wire.AgentHeartbeat(number=0))
        await until(lambda: state_of(prices, "shop/orders", "ship"), 10, is_there="succeeded".__eq__)
        assert await roll_back(prices, "shop/prices") == "shop/prices/ci#1"
        assert await state_of(prices, "shop/orders", "soak") == "succeeded"
        assert await state_of(prices, "shop/prices", "ship") == "succeeded"


@pytest.mark.parametrize("is_ready_first", [False, True])
@pytest.mark.parametrize(("version", "state"), [("bad", "cancelled"), ("good", "succeeded"), ("fix", "succeeded")])
async def test_a_rollback_supersedes_an_earlier_run_of_the_replaced_release(
    tmp_path: Path, version: str, state: str, is_ready_first: bool
) -> None:
    text = SHIP.replace("{deploys", "{needs: test, deploys") + "  test: {run: x}\n"
    async with a_checked(tmp_path, text) as ci:
        for one in ("good", "bad"):
            await ci.push({"v": one})
        ci.watched.tree.commit({"v": version})
        await ci.watched.look()
        await ci.agent.accept(test := await ci.agent.receive(wire.Assign))
        assert (await ci.watched.api.call("POST", f"{PRODUCTION}/rollback"))[0] == 201
        await ci.agent.accept(back := await ci.agent.receive(wire.Assign))
        await ci.agent.finish(back)
        if is_ready_first:
            await ci.agent.finish(test)
            await ci.work()
        assert (await ci.watched.api.call("POST", f"{PRODUCTION}/resume"))[0] == 200
        if not is_ready_first:
            await ci.agent.finish(test)
        await ci.agent.send(wire.AgentHeartbeat(number=0))
        await ci.work()
        assert (await ci.on_run("GET", 3))["state"] == state


async def start_deploying(ci: Checked) -> wire.Assign:
    """Push a commit, and leave its deployment running."""
    ci.watched.tree.commit({"v": "fix"})
    await ci.watched.look()
    await ci.agent.accept(assign := await ci.agent.receive(wire.Assign))
    about = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
    await ci.agent.report(c.StepStarted(**about, step=next(iter(assign.task.steps())).id))
    await until(lambda: shown(ci), 60, is_there=lambda one: one["rollback_to"] and one["rollback_to"]["number"] == 2)
    return assign


async def test_a_rollback_without_a_target_is_refused_while_its_repository_deploys(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        for release in ("good", "bad"):
            await ci.push({"v": release})
        await start_deploying(ci)
        refusal = await roll_back(ci)
        assert refusal.startswith("shop/prices/ci#3 is still deploying")
        options = ["--cancel-running", "--to 'shop/prices/ci#1'", "--to 'shop/prices/ci#2'"]
        assert commands_in(refusal) == [f"--repo shop/prices {one}" for one in options]
        assert (await shown(ci))["pauses"] == []
        assert (await ci.watched.api.call("POST", f"{PRODUCTION}/rollback", json={"to": "shop/prices/ci#1"}))[0] == 201


async def test_a_deployment_of_another_repository_refuses_no_rollback(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as prices:
        orders = await share_with_orders(prices)
        for release in ("good", "bad"):
            await prices.push({"v": release})
        await orders.watched.look()
        orders.watched.tree.commit({"v": "other"})
        await orders.watched.look()
        await orders.agent.accept(await orders.agent.receive(wire.Assign))
        assert (await prices.watched.api.call("POST", f"{PRODUCTION}/rollback?repository=shop/prices"))[0] == 201


@pytest.mark.parametrize("to", [None, "shop/prices/ci#1"])
async def test_a_rollback_of_a_removed_repository_pauses_nothing(tmp_path: Path, to: str | None) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        for release in ("good", "bad"):
            await ci.push({"v": release})
        await propose(ci.watched.api, c.DeleteRepository(project="default", name="shop/prices"))
        assert "its repository shop/prices was removed" in await roll_back(ci, to=to)
        assert (await shown(ci))["pauses"] == []
