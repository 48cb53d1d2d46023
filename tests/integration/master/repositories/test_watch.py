"""The order of a repository's work at a slow, hanging or refusing Git provider (a fake GitHub or GitLab)."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from pistage.master.repositories import watch
from tests.support import nightly
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import CI, a_forge, a_master_of, add_repository, route_of
from tests.support.forges.site import FakeForge, Quota
from tests.support.master.fakes import Api

PATH = "shop/prices"


@asynccontextmanager
async def a_connection(directory: Path, kind: type[FakeForge] = FakeGitHub) -> AsyncIterator[tuple[FakeForge, Api]]:
    async with a_forge(kind, directory / "forge") as forge, a_master_of(forge, directory) as api:
        await forge.add_repository(PATH)
        await forge.push(PATH, {".pistage/ci.yaml": CI})
        await add_repository(api, PATH)
        yield forge, api


async def until_run(api: Api, commit: str) -> None:
    async def runs() -> object:
        return (await api.call("GET", f"/api/v1/runs?commit={commit}"))[1]["items"]

    await until(runs, 100)


async def seconds_until_run(forge: FakeForge, api: Api) -> float:
    commit = await forge.push(PATH, {"time": str(time.time())})
    began_s = time.monotonic()
    await until_run(api, commit)
    return time.monotonic() - began_s


def delay(forge: FakeForge, seconds: float) -> None:
    async def sleep(_: web.Request) -> None:
        await asyncio.sleep(seconds)

    forge.interfere = sleep


async def test_a_push_does_not_wait_behind_stalled_polls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stalled, released = list[str](), asyncio.Event()

    async def stall(request: web.Request) -> None:
        if "/slow" in request.path:
            stalled.append(request.path)
            await released.wait()

    monkeypatch.setattr(watch, "_LOOKS_AT_ONCE", 1)
    monkeypatch.setattr(watch, "_WITHOUT_POLL_S", 1.0)
    async with a_connection(tmp_path) as (forge, api):
        await forge.add_repository("shop/slow")
        await add_repository(api, "shop/slow", poll_s=1)
        forge.interfere_with_git = stall
        await until(lambda: stalled, 10)
        await asyncio.sleep(3)  # the healthy repository's own poll is queued behind the stalled one
        assert await seconds_until_run(forge, api) < 1
        released.set()


@pytest.mark.nightly("tests/integration/master/repositories/forges/test_request_queue.py")
async def test_a_push_does_not_wait_for_the_share_of_polls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_WITHOUT_POLL_S", 1.0)
    async with a_connection(tmp_path, FakeGitLab) as (forge, api):
        forge.quota = Quota(40)
        await asyncio.sleep(10)
        assert 0 < forge.quota.used[-1] <= 8
        assert await seconds_until_run(forge, api) < 1


@pytest.mark.parametrize("kind", [FakeGitHub, *nightly.only(FakeGitHubForApp, FakeGitLab)])
async def test_a_hanging_api_does_not_double_the_time_until_a_push_has_its_run(
    tmp_path: Path, kind: type[FakeForge]
) -> None:
    released = asyncio.Event()

    async def hang(_: web.Request) -> None:
        await released.wait()

    async with a_connection(tmp_path, kind) as (forge, api):
        delay(forge, 0.3)
        usual_s = await seconds_until_run(forge, api)
        forge.interfere = hang
        assert await seconds_until_run(forge, api) < 2 * usual_s
        for _ in range(3):
            await asyncio.sleep(2)  # the next push finds a poll that waits for the API
            assert await seconds_until_run(forge, api) < 2 * usual_s
        _, proposed = await forge.open_pull_request(PATH, "topic")
        await asyncio.sleep(2)
        released.set()
        await until_run(api, proposed)


async def test_a_slow_api_still_gets_a_pull_request_its_run_and_is_no_problem(tmp_path: Path) -> None:
    async with a_connection(tmp_path) as (forge, api):
        delay(forge, 1.5)
        _, proposed = await forge.open_pull_request(PATH, "topic")
        assert (await api.call("GET", route_of(PATH) + "/pipelines"))[0] == 200
        await until_run(api, proposed)
        events = (await api.call("GET", route_of(PATH) + "/deliveries"))[1]["items"]
        assert [one["cause"] for one in events if one["runs"]] == ["delivery: pull_request"]
        assert "slower" not in str([events, await api.call("GET", route_of(PATH))])


@pytest.mark.nightly("tests/integration/master/repositories/forges/test_request_queue.py")
async def test_a_periodic_poll_confirms_a_push_from_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_WITHOUT_POLL_S", 1.0)
    async with a_connection(tmp_path) as (forge, api):
        forge.quota, forge.delivers = Quota(1000, used=[950]), False
        await asyncio.sleep(10)  # polls learn the rate limit
        await until_run(api, await forge.push(PATH, {"new": "1"}))
        async with api.master.context.replica.reader.single() as snapshot:
            assert await snapshot.value("SELECT standing FROM repository") == "same"


@pytest.mark.nightly("tests/integration/master/repositories/forges/test_request_queue.py")
async def test_frequent_pushes_do_not_starve_a_pull_request_at_a_slow_api(tmp_path: Path) -> None:
    async with a_connection(tmp_path) as (forge, api):
        delay(forge, 1.5)
        _, proposed = await forge.open_pull_request(PATH, "topic", is_fork=True)
        for count in range(40):
            await forge.push(PATH, {"count": str(count)})
            await asyncio.sleep(0.9)
            if (await api.call("GET", f"/api/v1/runs?commit={proposed}"))[1]["items"]:
                return
        pytest.fail("the pull request got no run")


@pytest.mark.nightly("tests/integration/master/repositories/forges/test_request_queue.py")
async def test_a_delivery_is_rechecked_although_its_poll_was_cut_short(tmp_path: Path) -> None:
    async with a_connection(tmp_path) as (forge, api):
        await asyncio.sleep(30)  # the polls that follow the webhook's test are over
        delay(forge, 1.5)
        await forge.tell(forge.repositories[PATH], "pull_request")
        await asyncio.sleep(4)  # the delivery's poll and its follow-up find nothing
        forge.interfere, forge.delivers = None, False
        assert await seconds_until_run(forge, api) < 10


async def test_a_periodic_poll_repeats_a_failed_confirmation_from_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def down(_: web.Request) -> web.Response:
        return web.Response(status=503)

    async def is_confirmed() -> bool:
        async with api.master.context.replica.reader.single() as snapshot:
            return await snapshot.value("SELECT standing FROM repository") == "same"

    monkeypatch.setattr(watch, "_WITHOUT_POLL_S", 1.0)
    async with a_connection(tmp_path) as (forge, api):
        forge.quota, forge.delivers = Quota(1000, used=[950]), False
        await asyncio.sleep(10)  # polls learn the rate limit
        forge.interfere = down
        await until_run(api, await forge.push(PATH, {"new": "1"}))
        assert not await is_confirmed()
        forge.interfere = None
        await until(is_confirmed, 60)
