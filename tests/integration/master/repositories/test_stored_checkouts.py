"""Tests of which tasks store their checkout for rollbacks, who can read it, and how long it is kept."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from pistage import wire
from pistage.background import running
from pistage.core.attempt_events import ImageResolved
from pistage.core.commands import ArtifactStored, versions
from pistage.core.features import Feature
from pistage.wire.stored_files import UploadRequest, pack_fields
from tests.support.git.watched import Watched, a_watched
from tests.support.master.fakes import Api, FakeAgent, an_agent
from tests.support.master.files.bundles import store_bundle
from tests.support.master.history import compact_history
from tests.support.master.join_tokens import a_line, connected, join, shown

HEAD = "on: push\nimage: alpine\ntasks:\n"
SHIP = HEAD + "  ship: {deploys: production, run: x}\n"
TESTED = f"""{HEAD}
  build: {{run: x}}
  ship: {{needs: build, deploys: production, run: x}}
  smoke: {{needs: ship, run: x}}
  deep: {{needs: smoke, checkout: {{depth: 0}}, matrix: {{zone: [a]}}, run: x}}
"""


@dataclass
class Releases:
    """A repository, and a fake agent with a join token, whose requests `own` sends."""

    watched: Watched
    own: Api
    agent: FakeAgent
    run_id: str = ""

    async def push(self) -> None:
        self.watched.tree.commit({"version": wire.new_id()})
        await self.watched.look()

    async def work(self, count: int = 1, exit_code: int = 0) -> list[str]:
        """Finish a run's tasks, and return the bundle that each stored or restored."""
        bundles = []
        for _ in range(count):
            await self.agent.accept(assign := await self.agent.receive(wire.Assign))
            if bundle := assign.stored_checkout:
                assert await self.may_read(bundle)
            if name := assign.stores_checkout_as:
                bundle, root = await store_bundle(self.own, {"a": assign.attempt_id.encode()})
                key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
                await self.agent.report(
                    ArtifactStored(**key, name=name, bundle=bundle, files=1, size=root.size, keep_ms=0)
                )
            await self.agent.finish(assign, exit_code=exit_code)
            bundles.append(bundle)
        self.run_id = (await self.watched.api.ended(assign.run_id))["id"]
        return bundles

    async def may_read(self, bundle: str) -> bool:
        async with self.own.session.get(f"{self.own.url}/agent/v1/blocks/{bundle}") as answer:
            return answer.ok

    async def roll_back(self) -> None:
        status, answer = await self.watched.api.call("POST", "/api/v1/environments/production/rollback")
        assert status == 201, answer

    async def kept(self) -> list[str]:
        await asyncio.sleep(130)  # retention runs once a minute
        return [one for (one,) in await self.watched.rows("SELECT bundle FROM artifact ORDER BY bundle")]


@asynccontextmanager
async def some_releases(directory: Path, text: str) -> AsyncIterator[Releases]:
    async with a_watched(directory, text) as watched:
        assert await join(watched.api, await a_line(watched.api), "a") == 204
        async with shown(watched.api, "a") as own, connected(own, "a") as (agent, _), running(agent.beat(2)):
            await (releases := Releases(watched, own, agent)).push()
            yield releases


async def test_a_rollback_and_its_tests_get_the_checkouts_of_their_release(tmp_path: Path) -> None:
    async with some_releases(tmp_path, TESTED) as ci:
        build, ship, smoke, deep = await ci.work(4)
        assert [bool(one) for one in (build, ship, smoke, deep)] == [False, True, False, True]
        await ci.push()
        await ci.work(4)
        await ci.roll_back()
        assert await ci.work(1, exit_code=1) == [ship]
        assert (await ci.watched.api.call("POST", f"/api/v1/runs/{ci.run_id}/retry", json={}))[0] == 201
        assert await ci.work(3) == [ship, ship, deep]
        assert {ship, deep} <= set(await ci.kept())


async def test_only_the_checkout_of_a_release_is_kept(tmp_path: Path) -> None:
    async with some_releases(tmp_path, SHIP) as ci:
        good = await ci.work()
        await ci.push()
        await ci.work(exit_code=1)
        assert await ci.kept() == good
        assert await ci.watched.rows("SELECT kind FROM event WHERE kind GLOB 'artifact*'") == []


async def test_a_stored_checkout_can_be_removed_but_not_read(tmp_path: Path) -> None:
    async with some_releases(tmp_path, SHIP) as ci:
        [bundle], api, path = await ci.work(), ci.watched.api, f"/api/v1/runs/{ci.run_id}/artifacts"
        assert (await api.call("GET", path))[1]["items"] == []
        for rest in ("", "?as=tar", "?view=1", "/a"):
            assert (await api.call("GET", f"{path}/ship/.checkout-1{rest}"))[0] == 404
        assert not await ci.may_read(bundle)
        assert (await api.call("DELETE", f"{path}/ship/.checkout-1"))[0] == 204
        await ci.push()
        await ci.work()
        await ci.roll_back()
        assert await ci.work() == [""]


async def test_a_checkout_that_does_not_fit_is_refused_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def status_of(size: int) -> int:
        asked = UploadRequest(
            attempt_id=assign.attempt_id, fence=assign.fence, size=size, files=1, artifact=assign.stores_checkout_as
        )
        return (await ci.own.call("POST", "/agent/v1/uploads", data=pack_fields(asked)))[0]

    async with some_releases(tmp_path, SHIP) as ci:
        assign = await ci.agent.receive(wire.Assign)
        assert (await status_of(1), await status_of(1 << 50)) == (204, 413)
        full = shutil.disk_usage(tmp_path)._replace(free=0)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
        assert await status_of(1) == 413


@pytest.mark.parametrize("old", ["agent", "master"])
async def test_older_programs_store_no_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str) -> None:
    monkeypatch.setattr(versions, "STORED_CHECKOUTS_SINCE", versions.NEWEST + (old == "master"))
    features = tuple(one for one in Feature if old != "agent" or one is not Feature.STORED_CHECKOUTS)
    async with a_watched(tmp_path, SHIP) as watched, an_agent(watched.api, features=features) as (agent, _):
        await (ci := Releases(watched, watched.api, agent)).push()
        assert await ci.work() == [""]


async def test_only_a_rollback_and_its_retry_get_the_image_digests_of_their_release(tmp_path: Path) -> None:
    async def deploy(digit: str, exit_code: int = 0) -> dict[str, str]:
        await ci.agent.accept(assign := await ci.agent.receive(wire.Assign))
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        await ci.agent.report(ImageResolved(**key, name="alpine", digest=f"sha256:{digit * 64}", is_shared=False))
        await ci.agent.finish(assign, exit_code=exit_code)
        ci.run_id = (await ci.watched.api.ended(assign.run_id))["id"]
        return dict(assign.earlier_digests)

    async def retry() -> None:
        status, answer = await ci.watched.api.call("POST", f"/api/v1/runs/{ci.run_id}/retry", json={})
        assert status == 201, answer

    async with some_releases(tmp_path, SHIP) as ci:
        assert await deploy("1") == {}
        await ci.push()
        await deploy("2")
        await retry()
        assert await deploy("2") == {}
        assert await compact_history(ci.watched.api.master.context.replica) == 3
        await ci.roll_back()
        assert await deploy("3", exit_code=1) == {"alpine": f"sha256:{'1' * 64}"}
        await retry()
        assert await deploy("1") == {"alpine": f"sha256:{'1' * 64}"}
