"""Tests of who answers a tag check on the `docker` runtime: the agent itself, or the engine."""

import asyncio
import platform
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.agent.runtimes.common.registry import kept_connections
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.docker import direct_checks
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.runtimes.docker.image_source import EngineSource
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.agent.runtimes.docker.registry_routes import RegistryRoutes
from pistage.agent.runtimes.docker.resources import EngineImages
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in
from tests.support.agent.runtimes.registries import PASSWORD, USER
from tests.support.agent.runtimes.token_registry import FIRST, SECOND, TokenRegistry

LOGIN = RegistryAuth(username=USER, password=PASSWORD)
NATIVE: dict[str, Any] = {"Id": "sha256:native", "Architecture": "amd64"}
FACTS = EngineFacts(info={"Name": platform.node(), "RegistryConfig": {"Mirrors": []}})


class Everything(set[Any]):
    def __contains__(self, _: object) -> bool:
        return True


class Scene:
    """An image source with a fake engine, which has the registry's images unless `engine_sees` another digest."""

    def __init__(self, registry: TokenRegistry, home: Path) -> None:
        self.registry = registry
        self.engine_sees = ""
        self.refuses = False
        self.pulls = 0
        self.moves = 0
        self.described = NATIVE
        self._digests = [FIRST]
        engine: Any = self
        settings = AgentConfig(data_dir=home)
        self.source = EngineSource(EngineImages(engine, timeout_s=1), OwnImages(engine, home / "own"), settings)
        self.source.direct.routes = RegistryRoutes(facts=FACTS, has_socket=True)

    async def image(self, name: str) -> dict[str, Any]:
        return self.described | {"RepoDigests": [f"{name}@{digest}" for digest in self._digests]}

    async def pull(self, *_: object, timeout_s: float, on_line: Callable[[Any], None]) -> None:
        self.pulls += 1
        if self.refuses:
            raise EngineError(500, "denied")
        self._digests = [self.engine_sees or self.registry.digest]
        self.described = NATIVE
        on_line({"status": f"Digest: {self._digests[0]}"})

    async def look_up(self, repository: str = "public", auth: RegistryAuth | None = None) -> tuple[str, str]:
        """Look up a tag and wait for the trial, if one starts. Return who answered, and the digest."""
        name = f"{self.registry.address}/{repository}"
        pulls = self.pulls
        async with asyncio.TaskGroup() as self.source.direct.background:
            pin = await self.source.look_up(name, auth, await self.source.find_local(name), self._note_move)
        return "engine" if self.pulls > pulls else "agent", digest_in(pin)

    def _note_move(self) -> None:
        self.moves += 1


@pytest.fixture
async def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setattr(kept_connections, "_HEAD_START_S", 600.0)  # a busy machine must not start the engine
    async with TokenRegistry.serving() as registry:
        yield (made := Scene(registry, tmp_path))
        await made.source.close()


async def test_the_engine_answers_first_and_whenever_the_tag_has_moved(scene: Scene) -> None:
    for digest in (FIRST, SECOND, FIRST):
        scene.registry.digest = digest
        assert await scene.look_up() == ("engine", digest)
        scene.registry.requests.clear()
        assert [await scene.look_up() for _ in range(2)] == [("agent", digest)] * 2
        assert scene.registry.requests == ["200", "200"]
    assert scene.moves == 2  # so the engine's pull is not mistaken for a slow registry


@pytest.mark.parametrize(("awaited_s", "is_reachable", "pulls"), [(600.0, True, 1), (0.0, False, 2)])
async def test_a_check_waits_for_a_running_trial_only_while_that_is_young(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, awaited_s: float, is_reachable: bool, pulls: int
) -> None:
    monkeypatch.setattr(direct_checks, "_AWAITED_S", awaited_s)
    monkeypatch.setattr(direct_checks, "_TRIAL_S", 600.0)
    if not is_reachable:
        scene.registry.dropped = Everything()
    name = f"{scene.registry.address}/public"
    async with asyncio.timeout(20), asyncio.TaskGroup() as scene.source.direct.background:
        for _ in range(2):
            await scene.source.look_up(name, None, await scene.source.find_local(name), lambda: None)
        scene.registry.dropped = set()  # the trial may not have connected yet
        await scene.source.close()  # ends a trial that hangs
    assert scene.pulls == pulls


async def test_the_agent_does_not_answer_after_it_disagreed_with_the_engine(scene: Scene) -> None:
    scene.engine_sees = SECOND
    assert await scene.look_up() == ("engine", SECOND)
    scene.registry.digest = SECOND
    assert await scene.look_up() == ("engine", SECOND)


async def test_a_failed_trial_is_repeated_only_after_a_pause(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await scene.look_up("private") == ("engine", FIRST)  # the engine has a login of its own
    assert scene.registry.take_requests()
    assert (await scene.look_up("private"), scene.registry.requests) == (("engine", FIRST), [])

    monkeypatch.setattr(direct_checks, "_RETRY_S", 0.0)
    scene.registry.is_revoked = True
    await scene.look_up("private", LOGIN)
    scene.registry.is_revoked = False
    assert [(await scene.look_up("private", LOGIN))[0] for _ in range(2)] == ["engine", "agent"]


async def test_a_registry_that_the_engine_refuses_is_not_contacted(scene: Scene) -> None:
    scene.refuses = True
    with pytest.RaisesGroup(pytest.RaisesExc(RegistryError, match="denied")):
        await scene.look_up()
    assert not scene.registry.connections


async def test_the_engine_answers_once_the_agent_is_cut_off(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    await scene.look_up()
    scene.registry.dropped = Everything()
    monkeypatch.setattr(direct_checks, "_TRIAL_S", 0.05)
    with monkeypatch.context() as patch:
        patch.setattr(kept_connections, "_HEAD_START_S", 0.01)
        assert await scene.look_up() == ("engine", FIRST)
    async with asyncio.timeout(20):  # less than a request's own timeout
        assert await scene.look_up() == ("engine", FIRST)


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        (200, {}),
        (200, {"ETag": f'"{FIRST}"'}),
        (304, {"Docker-Content-Digest": FIRST}),
        (404, {"Docker-Content-Digest": FIRST}),
        (405, {}),
        (429, {"Docker-Content-Digest": FIRST}),
        (307, {"Location": "/v2/public/manifests/latest"}),
    ],
)
async def test_the_engine_answers_if_head_confirms_no_digest(
    scene: Scene, status: int, headers: dict[str, str]
) -> None:
    await scene.look_up()
    scene.registry.digest = SECOND
    scene.registry.instead = lambda _: web.Response(status=status, headers=headers)
    assert [await scene.look_up() for _ in range(2)] == [("engine", SECOND)] * 2


async def test_certificates_are_loaded_only_for_a_trial_and_off_the_event_loop(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load() -> ssl.SSLContext:
        threads.append(threading.current_thread())
        return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    threads: list[threading.Thread] = []
    monkeypatch.setattr(ssl, "create_default_context", load)
    scene.source.direct.routes = RegistryRoutes(facts=FACTS, has_socket=False)
    await scene.look_up()
    assert not threads
    scene.source.direct.routes = RegistryRoutes(facts=FACTS, has_socket=True)
    assert [(await scene.look_up())[0] for _ in range(2)] == ["engine", "agent"]
    assert [thread is threading.current_thread() for thread in threads] == [False]


@pytest.mark.parametrize(
    "change", [{"Id": "sha256:other"}, {"Architecture": "arm64"}, {"Architecture": ""}, {"Variant": "v2"}]
)
async def test_the_engine_answers_after_another_platform_was_pulled(scene: Scene, change: dict[str, str]) -> None:
    await scene.look_up()
    scene.described = NATIVE | change
    assert [(await scene.look_up())[0] for _ in range(2)] == ["engine", "agent"]


async def test_the_engine_answers_after_its_settings_have_changed(scene: Scene) -> None:
    await scene.look_up()
    scene.source.direct.routes = RegistryRoutes(facts=FACTS, has_socket=False)
    scene.registry.requests.clear()
    assert (await scene.look_up(), scene.registry.requests) == (("engine", FIRST), [])
