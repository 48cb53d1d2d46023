"""Tests of rollbacks, deployment tests and scopes together with `paths`, outputs, schedules and other repositories."""

from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.reason_sentences import sentence_of
from pistage.core.repositories.settings import Repository
from tests.support.chaos.cluster import until
from tests.support.core.machine.cluster import DONE
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.master.users import a_user, propose

HEAD = "on: {push: main}\nimage: alpine\ntasks:\n"
SHIP = HEAD + "  ship: {deploys: production, run: ./deploy}\n"
PRODUCTION = "/api/v1/environments/production"
SCHEDULE = "/api/v1/schedules/shop%2Fprices%2Fci"


@pytest.fixture(autouse=True)
def _no_wait_for_the_pusher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)


async def call(ci: Checked, method: str, below: str = "", **body: Any) -> Any:
    status, answer = await ci.watched.api.call(method, PRODUCTION + below, json=body or None)
    assert status < 300, answer
    return answer


async def roll_back(ci: Checked) -> None:
    await call(ci, "POST", "/rollback")
    assert await ci.work() == ["ship"]


async def decided(ci: Checked, number: int) -> str:
    """Wait for the leader's decision on the first deployment of a run, and return its state."""
    sql = f"SELECT state FROM deployment WHERE number = {number} AND state NOT IN ('planned', 'due', 'kept')"
    return str((await until(lambda: ci.watched.rows(sql + " ORDER BY id"), 60))[0][0])


async def push_with_output(ci: Checked, files: dict[str, str], image: str) -> list[str]:
    """Push, let `build` write the output `image`, and return the other tasks that ran."""
    ci.watched.tree.commit(files, "Change")
    await ci.watched.look()
    await ci.agent.accept(build := await ci.agent.receive(wire.Assign))
    key = {"at": wire.now_ms(), "attempt_id": build.attempt_id, "fence": build.fence}
    await ci.agent.report(c.Finished(**key, result=DONE, outputs=f'{{"image": "{image}"}}'))
    return await ci.work()


async def test_a_deployment_that_reads_only_outputs_is_identified_by_them(tmp_path: Path) -> None:
    ship = "{needs: build, deploys: production, checkout: false, env: {I: '{{ .needs.build.outputs.image }}'}, run: x}"
    async with a_checked(tmp_path, HEAD + f"  build: {{outputs: [image], run: x}}\n  ship: {ship}\n") as ci:
        for files, image in (({"v": "good"}, "good"), ({"v": "bad"}, "bad"), ({"README": "words"}, "bad")):
            assert await push_with_output(ci, files, image) == ["ship"]
        assert (await call(ci, "GET"))["rollback_to"]["number"] == 1
        await roll_back(ci)
        assert await push_with_output(ci, {"README": "more words"}, "bad") == []


async def test_a_rollback_pauses_until_a_person_lets_a_run_through_or_resumes(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await ci.push({"v": "good"})
        await ci.push({"v": "bad"})
        await roll_back(ci)
        assert (await ci.status("HEAD~")).startswith("success #1 ")
        assert [await ci.push(files) for files in ({"README": "words"}, {"v": "fixed"})] == [[], []]
        shown = "pending #5 is waiting: the environment is paused by a rollback"
        await until(lambda: ci.status(context="Deploy to production: Pistage/ci"), 60, is_there=shown.__eq__)
        [task] = (await ci.on_run("GET", 5, "/why"))["tasks"]
        await call(ci, "POST", "/resume", only=task["cause"]["run_id"])
        assert (await ci.work(), await ci.push({"v": "next"})) == (["ship"], [])
        assert (await call(ci, "POST", "/resume"))["pauses"] == []
        assert await ci.work() == ["ship"]
        history = [(one["number"], one["state"]) for one in (await call(ci, "GET"))["history"][:3]]
        assert history == [(6, "succeeded"), (5, "succeeded"), (4, "superseded")]


async def test_each_pause_needs_a_person_with_its_role(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await ci.push({"v": "good"})
        await ci.push({"v": "bad"})
        await roll_back(ci)
        await call(ci, "PUT", "/freeze", reason="Incident")
        await ci.push({"v": "fixed"})
        api, only = ci.watched.api, {"only": "shop/prices/ci#4"}
        robot = await a_user(api, "robot", kind=UserKind.SERVICE, default="admin")
        runner, admin = await a_user(api, "ada", default="runner"), await a_user(api, "bob", default="admin")
        requests = ((robot, {}), (runner, only), (runner, {}), (runner, {}))
        assert [(await who.call("POST", PRODUCTION + "/resume", json=body))[0] for who, body in requests] == [
            403,
            403,
            200,
            403,
        ]
        assert await ci.work() == []
        _, shown = await admin.call("POST", PRODUCTION + "/resume", json=only)
        assert ([one["kind"] for one in shown["pauses"]], await ci.work()) == (["freeze"], ["ship"])


async def test_a_preview_follows_a_force_push(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("main", "topic").replace("production", "review/a")) as ci:
        ci.watched.tree.git("switch", "-c", "topic")
        await ci.push({"v": "good"})
        await ci.push({"v": "mistake"})
        ci.watched.tree.git("reset", "--hard", "HEAD~")
        assert await ci.work() == ["ship"]
        await ci.on_run("POST", 2, "/retry")
        assert await ci.work() == []


async def test_a_retry_of_a_rollback_does_not_build_again(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("run:", "needs: build, run:") + "  build: {run: x}\n") as ci:
        await ci.push({"v": "good"})
        await ci.push({"v": "bad"})
        await roll_back(ci)
        await ci.on_run("POST", 3, "/retry")
        assert await ci.work() == ["ship"]


async def test_retrying_a_flaky_test_does_not_undo_a_rollback(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("run:", "needs: unit, run:") + "  unit: {run: x}\n") as ci:
        await ci.push({"v": "good"})
        await ci.push({"v": "bad"})
        await roll_back(ci)
        assert await ci.push({}, fails=["unit"]) == ["unit"]
        await ci.on_run("POST", 4, "/retry")
        assert await ci.work() == ["unit"]


async def test_a_test_of_a_skipped_deployment_holds_the_lock(tmp_path: Path) -> None:
    text = HEAD + (
        "  staging: {deploys: staging, paths: [v], run: x}\n"
        "  smoke: {needs: staging, run: x}\n"
        "  ship: {needs: smoke, deploys: production, paths: [v], run: x}\n"
    )
    async with a_checked(tmp_path, text) as ci:
        assert await ci.push({"v": "broken"}, fails=["smoke"]) == ["smoke", "staging"]
        ci.watched.tree.commit({"README": "words"}, "Change")
        await ci.watched.look()
        await ci.agent.accept(smoke := await ci.agent.receive(wire.Assign))
        assert smoke.task.name == "smoke"
        ci.watched.tree.commit({"v": "fixed"}, "Fix")
        await ci.watched.look()
        assert await decided(ci, 3) == "queued"  # otherwise `smoke` passes against the fix, and promotes "broken"


async def test_a_backport_asks_even_if_its_task_has_deployed_before(tmp_path: Path) -> None:
    hotfix = SHIP.replace("{push: main}", "{tag: true}")
    async with a_checked(tmp_path, SHIP) as ci:
        tree = ci.watched.tree
        await call(ci, "PUT", repositories=["shop/prices"])
        await ci.push({"v": "1.4.0", ".pistage/hotfix.yaml": hotfix})
        tree.git("tag", "v1.4.0")
        assert await ci.work() == ["ship"]
        await ci.push({"v": "1.5.0"}, message="Add the tax")
        tree.git("checkout", "--detach", "HEAD~")
        tree.commit({"v": "1.4.1"}, "Backport a fix")
        tree.git("tag", "v1.4.1")
        await ci.watched.look()
        sql = "SELECT state FROM deployment WHERE ref = 'refs/tags/v1.4.1' AND state NOT IN ('planned', 'due')"
        assert await until(lambda: ci.watched.rows(sql), 60) == [("confirming",)]


async def replace_repository(ci: Checked, name: str) -> None:
    api, url = ci.watched.api, ci.watched.forge.remote.url
    await propose(api, c.DeleteRepository(project="default", name="shop/prices"))
    repository = Repository(url=url, forge="git", path=name)
    put = c.PutRepository(project="default", owner="cluster", id=wire.new_id(), name=name, repository=repository)
    ci.watched.id = (await propose(api, put))["id"]
    await ci.watched.look()


async def test_a_repository_takes_over_an_environment_once_an_admin_sets_its_rule(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await ci.push({"v": "1"})
        await replace_repository(ci, "shop/tariffs")
        assert await ci.push({"v": "2"}) == []
        [(reason,)] = await ci.watched.rows("SELECT reason FROM deployment WHERE state = 'refused'")
        assert sentence_of(reason).endswith("`pistage environment set production --repo shop/tariffs --branch main`")
        shown = await call(ci, "PUT", repositories=["shop/tariffs"])
        assert (shown["scope"], shown["current"]["repository"]) == ("shop/tariffs", "shop/prices")
        assert await ci.push({"v": "3"}) == ["ship"]


async def test_a_refused_deployment_does_not_take_over_an_environment(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("main", "true")) as ci:
        await ci.push({"v": "1"})
        await replace_repository(ci, "shop/other")
        ci.watched.tree.git("checkout", "-b", "topic")
        assert await ci.push({"v": "2"}) == []
        assert (await call(ci, "GET"))["scope"] == "shop/prices"


async def test_sharing_does_not_take_the_environment_of_a_third_repository(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await call(ci, "PUT", repositories=["shop/prices"])
        for name in ("blog/site", "blog/feed"):
            repository = Repository(url=f"{ci.watched.server.url}/{name}")
            about = {"project": "default", "owner": "cluster", "id": wire.new_id()}
            await propose(ci.watched.api, c.PutRepository(**about, name=name, repository=repository))
        status, _ = await ci.watched.api.call("PUT", PRODUCTION, json={"repositories": ["blog/site", "blog/feed"]})
        assert status == 409  # the environment keeps its identity, and so the secrets of shop/prices
