"""Tests of tasks that start while GitHub has trouble, with a real master and agent."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage import wire
from pistage.agent.service import AgentService
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.core.attempt_events import Finished
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.agent_remotes import AgentRemotes
from pistage.master.repositories.remotes import asking_for_agent
from pistage.master.state.queries.repositories import repository_queries
from pistage.wire.git import CHECKOUT_PATH, PROVIDER_OUTAGE, CheckoutRequest
from pistage.wire.secrets import SECRETS_PATH, SecretsRequest
from pistage.wire.stored_files import pack_fields
from tests.support import program
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp, refusal
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import FakeForge
from tests.support.master.fakes import TOKEN, Api, an_agent
from tests.support.master.repositories import NAME, a_push, a_run_of
from tests.support.nightly import only
from tests.support.virtual_time import CLOCK

CI = "name: CI\non: push\nimage: alpine\nrun: test -e README\nretry: 0\n"
WITH_TOKEN = "name: CI\non: push\nimage: alpine\nrun: test $PROVIDER_TOKEN\nretry: 0\nprovider_token: true\n"


class TroubledGitHub(FakeGitHubForApp):
    """Fails the requests of one kind. Its API reports whether the repository `is_private`."""

    fails, status, is_private = "", 503, True

    async def answer(self, request: web.Request) -> web.Response:
        is_api, has_login = request.path.startswith("/api/"), "Authorization" in request.headers
        if self.fails == ("api" if is_api else "git") or (self.fails == "anonymous" and not has_login):
            return refusal(self.status, "Trouble") if self.status else await self._late()
        answer = await super().answer(request)
        if request.path == f"/api/v3/repos/{NAME}" and answer.status == 200:
            flags = {"private": self.is_private, "visibility": "private" if self.is_private else "public"}
            return web.json_response(json.loads(answer.text) | flags)
        return answer

    async def _late(self) -> web.Response:
        await asyncio.sleep(30)
        return refusal(504, "Gateway Timeout")

    def may_clone(self, path: str, password: str) -> bool:
        return not self.is_private or super().may_clone(path, password)


class Scene:
    def __init__(self, api: Api, github: TroubledGitHub, commit: str) -> None:
        self.api, self.github, self.commit = api, github, commit

    async def start(self, text: str) -> str:
        return await a_run_of(self.api, a_push("topic", commit=self.commit), text, is_file=True)

    async def password(self, *, is_untrusted: bool) -> str:
        context = self.api.master.context
        async with context.replica.reader.snapshot() as snapshot:
            repository = await repository_queries.named(snapshot, "default", NAME)
        remotes = AgentRemotes(context.remotes)
        return (await remotes.remote_of(repository, is_strict=True, is_untrusted=is_untrusted)).password


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    async with a_forge(TroubledGitHub, tmp_path / "forge") as github, a_master_of(github, tmp_path, lease=600) as api:
        await github.add_repository(NAME)
        commit = await github.push(NAME, {"README": "1"})
        await add_repository(api, NAME, poll_s=86_400)
        yield Scene(api, github, commit)


@asynccontextmanager
async def a_real_agent(api: Api, directory: Path, **more: Any) -> AsyncIterator[None]:
    settings = {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "masters": (api.url,), "slots": 1}
    config = AgentConfig.model_validate(settings | {"data_dir": directory / "agent"} | more)
    async with running(AgentService(config, token=TOKEN).run()):
        yield


async def until_postponed(api: Api, run_id: str, seconds: float) -> None:
    """Wait for this long, and then until the task is between two tries."""

    async def is_postponed() -> bool:
        task = (await api.run(run_id))["tasks"][0]
        return bool(task["attempts"]) and task["state"] == "queued"

    await asyncio.sleep(seconds)
    await until(is_postponed, 120)


@pytest.mark.parametrize(
    ("fails", "text", "seconds"),
    [
        ("git", CI, 10),
        ("api", WITH_TOKEN, 10),
        pytest.param("git", CI, 1200, marks=pytest.mark.nightly("tests/unit/core/machine/test_provider_waits.py")),
    ],
    ids=["checkout", "token", "twenty minutes"],
)
async def test_outage_only_delays_a_task(scene: Scene, tmp_path: Path, fails: str, text: str, seconds: int) -> None:
    api, scene.github.fails = scene.api, fails
    async with a_real_agent(api, tmp_path):
        await until_postponed(api, run_id := await scene.start(text), seconds)
        task = (await api.call("GET", f"/api/v1/runs/{run_id}/why"))[1]["tasks"][0]
        assert (task["cause"]["code"], task["waiting"]["holds"][0]) == ("waits_for_provider", task["reason"])
        assert [agent["reasons"] for agent in task["waiting"]["agents"]] == [[]]  # its only slot is free
        assert "503" in task["reason"] and (await api.run(run_id))["tasks"][0]["waiting"].startswith(task["reason"])
        scene.github.fails = ""
        await asyncio.sleep(0 if seconds < 60 else 150)
        assert (await api.ended(run_id))["state"] == "succeeded"
    _, out, _ = await program.call(
        ["why", f"{run_id}/main"], os.environ | {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
    )
    assert ": postponed" in out.decode()


@pytest.mark.nightly("tests/unit/core/machine/test_provider_waits.py")
@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitHubForApp, FakeGitLab])
async def test_a_20_minute_outage_turns_no_check_red_and_loses_no_push(tmp_path: Path, kind: type[FakeForge]) -> None:
    """In each repository, a run exists before the outage, and webhooks arrive during it, late or never."""
    paths, pushed = ("shop/prompt", "shop/late", "shop/lost"), list[tuple[str, str]]()

    def states() -> list[list[str]]:
        return [[one["state"] for one in forge.repositories[path].statuses.get(commit, ())] for path, commit in pushed]

    async with a_forge(kind, tmp_path / "forge") as forge, a_master_of(forge, tmp_path, lease=3600) as api:
        for path in paths:
            await forge.add_repository(path)
            await add_repository(api, path)
            pushed.append((path, await forge.push(path, {".pistage/ci.yaml": CI, "README": path})))
        await until(lambda: all(states()), 10)
        forge.is_down, late = True, []
        async with a_real_agent(api, tmp_path):
            for branch in ("main", "topic"):
                for path in paths:
                    forge.delivers, forge.late = path != "shop/lost", late if path == "shop/late" else None
                    pushed.append((path, await forge.push(path, {branch: ""}, branch)))
                await asyncio.sleep(600)
            forge.is_down, forge.delivers, forge.late = False, True, None
            assert [await deliver() for deliver in reversed(late)] == [202, 202]
            await until(lambda: all(one[-1:] == ["success"] for one in states()), 300)
        assert {state for one in states() for state in one} <= {"pending", "running", "success"}
        assert len((await api.call("GET", "/api/v1/runs"))[1]["items"]) == len(pushed)


async def test_task_fails_after_the_agents_provider_wait(scene: Scene, tmp_path: Path) -> None:
    scene.github.fails = "api"
    CLOCK.jump(3600)  # the token for Git expires
    async with a_real_agent(scene.api, tmp_path, provider_wait="3s"):
        run = await scene.api.ended(await scene.start(CI))
    assert (run["state"], run["tasks"][0]["cause"]["code"]) == ("failed", "provider_timeout")
    assert "provider_wait of 3 s: the checkout of" in run["reason"] and "answered 503" in run["reason"]


@pytest.mark.nightly("tests/integration/agent/attempt/test_provider_tokens.py")
async def test_final_reason_has_the_hint_of_a_lasting_api_error(scene: Scene, tmp_path: Path) -> None:
    scene.github.fails, scene.github.status = "api", 200  # not the answer of a Git provider
    CLOCK.jump(3600)
    async with a_real_agent(scene.api, tmp_path, provider_wait="3s"):
        run = await scene.api.ended(await scene.start(CI))
    assert "no login page is in front of it" in run["tasks"][0]["reason"]


@pytest.mark.parametrize(
    ("status", "version", "is_outage"),
    [(503, versions.PROVIDER_WAITS_SINCE - 1, False), *only((0, versions.NEWEST, True), (401, versions.NEWEST, False))],
)
async def test_agent_hears_of_an_outage_only_if_its_task_can_wait(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, status: int, version: int, is_outage: bool
) -> None:
    CLOCK.jump(3600)
    async with an_agent(scene.api, features=tuple(Feature)) as (agent, _):
        await scene.start(WITH_TOKEN)
        assign = await agent.receive(wire.Assign)
        scene.github.fails, scene.github.status = "api", status
        monkeypatch.setattr(Replica, "command_version", version)
        key = {"attempt_id": assign.attempt_id, "fence": assign.fence}
        for path, kind in ((CHECKOUT_PATH, CheckoutRequest), (SECRETS_PATH, SecretsRequest)):
            async with asyncio.timeout(20):
                _, problem = await scene.api.call("POST", path, data=pack_fields(kind(**key, incarnation="i1")))
            assert problem.get(PROVIDER_OUTAGE, False) is is_outage


async def test_task_uses_its_retries_until_every_master_supports_the_wait(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with an_agent(scene.api, features=tuple(Feature)) as (agent, _):
        run_id = await scene.start(CI.replace("retry: 0\n", ""))
        assign = await agent.receive(wire.Assign)
        monkeypatch.setattr(Replica, "command_version", versions.PROVIDER_WAITS_SINCE - 1)
        down = Result(state=State.FAILED, failure=FailureClass.PULL, reason="503")
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        await agent.report(Finished(**key, result=down, provider_wait_ms=60_000))
        assert not (await scene.api.run(run_id))["tasks"][0]["attempts"][0]["is_returned"]


@pytest.mark.parametrize("status", [403, *only(429)])
async def test_providers_flag_decides_if_anonymous_requests_are_throttled(scene: Scene, status: int) -> None:
    github = scene.github
    github.fails, github.status = "anonymous", status
    assert await scene.password(is_untrusted=True) in github.issued
    github.is_private = False
    assert await scene.password(is_untrusted=True) == ""
    assert github.issued[await scene.password(is_untrusted=False)]["permissions"] == {"contents": "read"}
    github.status = 401  # the server requires a login for public repositories too
    assert await scene.password(is_untrusted=True) in github.issued


async def test_only_a_public_repository_is_fetched_anonymously_while_the_app_gets_no_token(scene: Scene) -> None:
    scene.github.fails = "api"
    CLOCK.jump(3600)
    with pytest.raises(PistageError) as raised:
        await scene.password(is_untrusted=False)
    scene.github.is_private = False
    assert (raised.value.code, await scene.password(is_untrusted=False)) == (Code.UNAVAILABLE, "")


@pytest.mark.nightly("tests/integration/master/repositories/test_provider_outages.py")
async def test_public_repository_is_fetched_anonymously_while_the_api_hangs(scene: Scene) -> None:
    scene.github.fails, scene.github.status, scene.github.is_private = "api", 0, False
    CLOCK.jump(3600)
    async with asking_for_agent():
        assert await scene.password(is_untrusted=False) == ""


@pytest.mark.nightly("tests/integration/master/repositories/forges/test_github_app.py")
async def test_valid_token_is_used_while_its_renewal_hangs(scene: Scene) -> None:
    scene.github.is_private = False
    token = await scene.password(is_untrusted=False)
    scene.github.fails, scene.github.status = "api", 0
    CLOCK.jump(30 * 60)
    assert token and await scene.password(is_untrusted=False) == token
