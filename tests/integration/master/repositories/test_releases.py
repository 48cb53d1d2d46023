"""Tests of releases, their tests and the scopes of environments, with a master and a real Git repository."""

from pathlib import Path
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.commands import DeleteRepository
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.master.approvals import waiting
from tests.support.master.users import propose

HEAD = "on: {push: main, tag: true}\nimage: alpine\ntasks:\n"
SHIP = HEAD + "  ship: {deploys: production, run: ./deploy}\n"
PRODUCTION = "/api/v1/environments/production"
RULE = {"repositories": ["shop/prices"]}


@pytest.fixture(autouse=True)
def _no_wait_for_the_pusher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)


async def call(ci: Checked, method: str, below: str = "", **body: Any) -> Any:
    status, answer = await ci.watched.api.call(method, PRODUCTION + below, json=body or None)
    assert status < 300, answer
    return answer


async def test_a_rollback_skips_equal_contents_and_stays_until_a_person_asks(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        for files in ({"v": "good"}, {"v": "bad"}, {}):
            assert await ci.push(files) == ["ship"]
        assert (await call(ci, "GET"))["rollback_to"]["number"] == 1
        await call(ci, "POST", "/rollback")
        assert await ci.work() == ["ship"]
        assert await ci.push({}) == []
        await call(ci, "POST", "/resume")
        assert await ci.work() == ["ship"]
        history = (await call(ci, "GET"))["history"]
        assert [one["release"] for one in history if one["begun_at"]] == [2, 1, 2, 2, 1]


@pytest.mark.parametrize("script", ["./deploy", "./deploy $PISTAGE_GIT_COMMIT"])
async def test_each_commit_is_a_release_if_the_task_receives_no_files(tmp_path: Path, script: str) -> None:
    async with a_checked(tmp_path, HEAD + f"  ship: {{deploys: production, checkout: false, run: {script}}}\n") as ci:
        for number in range(3):
            await ci.push({"v": str(number)})
        assert (await call(ci, "GET"))["rollback_to"]["number"] == 2


async def test_outputs_identify_the_release_of_a_task_that_receives_no_files(tmp_path: Path) -> None:
    text = HEAD + "  build: {run: x, outputs: {digest: {default: good}}}\n"
    text += "  ship: {needs: build, deploys: production, checkout: false, run: x,\n"
    text += "         env: {IMAGE: '{{ .needs.build.outputs.digest }}'}}\n"
    async with a_checked(tmp_path, text) as ci:
        for files in ({"v": "1"}, {".pistage/ci.yaml": text.replace("good", "bad")}, {"README": "words"}):
            assert await ci.push(files) == ["build", "ship"]
        assert [one["release"] for one in (await call(ci, "GET"))["history"]] == [2, 2, 1]


@pytest.mark.parametrize(("approve", "releases"), [("true", [1, 1]), ("{inputs: {share: {default: a}}}", [2, 1])])
async def test_only_the_inputs_of_an_approval_make_each_run_a_release(
    tmp_path: Path, approve: str, releases: list[int]
) -> None:
    async with a_checked(tmp_path, SHIP.replace("run:", f"approve: {approve}, run:")) as ci:
        for number, files in enumerate(({"v": "1"}, {}), 1):
            ci.watched.tree.commit(files, "Change")
            await ci.watched.look()
            await waiting(ci.watched.api, (await ci.on_run("GET", number))["id"])
            await ci.on_run("POST", number, "/approve", task="ship")
            assert await ci.work() == ["ship"]
        assert [one["release"] for one in (await call(ci, "GET"))["history"]] == releases


@pytest.mark.parametrize("saving", ["paths: [smoke.sh]", "reuse: {paths: [smoke.sh]}"])
async def test_indirect_tests_of_a_deployment_always_run(tmp_path: Path, saving: str) -> None:
    text = SHIP + f"  warm: {{needs: ship, run: x, {saving}}}\n  smoke: {{needs: warm, run: x, {saving}}}\n"
    async with a_checked(tmp_path, text) as ci:
        for files in ({"smoke.sh": "test"}, {"v": "broken"}):
            assert await ci.push(files) == ["ship", "smoke", "warm"]


async def test_a_backport_asks_before_it_drops_commits_of_the_default_branch(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        tree = ci.watched.tree
        await call(ci, "PUT", **RULE)
        await ci.push({"v": "1.4.0"})
        await ci.push({"v": "1.5.0"}, message="Add the tax")
        tree.git("checkout", "--detach", "HEAD~")
        tree.commit({"v": "1.4.1"}, "Backport a fix")
        tree.git("tag", "v1.4.1")
        await ci.watched.look()
        run_id = (await ci.on_run("GET", 3))["id"]
        await waiting(ci.watched.api, run_id)
        [asked] = (await ci.watched.api.call("GET", "/api/v1/approvals"))[1]["items"]
        assert asked["message"].endswith(f"has deployed: {tree.git('rev-parse', 'main')[:7]} Add the tax.")
        changes = await ci.on_run("GET", 3, "/changes?task=ship")
        assert [one["subject"] for one in changes["dropped"]] == ["Add the tax"]
        await ci.on_run("POST", 3, "/approve", task="ship")
        assert await ci.work() == ["ship"]


async def test_an_environment_can_be_shared_and_outlives_its_repository(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await ci.push({"v": "1"})
        for shared, scope in ((None, "shop/prices"), (True, ""), (None, ""), (False, "shop/prices")):
            shown = await call(ci, "PUT", **RULE, shared=shared)
            assert (shown["scope"], len(shown["history"])) == (scope, 1)
        assert (await ci.watched.api.call("GET", f"{PRODUCTION}?repository=shop/orders"))[0] == 404
        await propose(ci.watched.api, DeleteRepository(project="default", name="shop/prices"))
        assert (await call(ci, "GET"))["current"]["number"] == 1
