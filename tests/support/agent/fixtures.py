"""Fixtures that start in-process agents connected to a fake master."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.config.services import AgentConfig
from tests.support.agent.fake_master import TOKEN, FakeMaster, fake_master
from tests.support.engine import leftovers, require_engine
from tests.support.suite.needs import require

StartAgent = Callable[..., Awaitable[AgentService]]
StopAgent = Callable[[AgentService], Awaitable[None]]


async def nothing_left(engine: str, agent_id: str) -> None:
    async with asyncio.timeout(60):
        while left := await leftovers(engine, agent_id):
            try:
                await asyncio.sleep(0.1)
            except asyncio.CancelledError:
                raise AssertionError(f"left in the engine: {left}") from None


@pytest.fixture(scope="session")
def engine() -> str:
    return require_engine()


@pytest.fixture
def podman_engine() -> str:
    return require("podman")


@pytest.fixture
async def master() -> AsyncIterator[FakeMaster]:
    async with fake_master() as fake:
        yield fake


@pytest.fixture
def running() -> dict[AgentService, asyncio.Task[None]]:
    return {}


@pytest.fixture
def stop_agent(running: dict[AgentService, asyncio.Task[None]]) -> StopAgent:
    async def stop(agent: AgentService) -> None:
        agent.request_stop()
        await running[agent]

    return stop


@pytest.fixture
async def start_agent(
    master: FakeMaster, tmp_path: Path, running: dict[AgentService, asyncio.Task[None]]
) -> AsyncIterator[StartAgent]:
    """Yield a function that starts an in-process agent and waits until it connects. Agents are stopped after the
    test.
    """
    async with AsyncExitStack() as stack:

        async def start(runtime: str = "host", **settings: object) -> AgentService:
            values: dict[str, object] = {
                "data_dir": tmp_path / "agent",
                "masters": (master.url,),
                "runtime": runtime,
                "stop_grace": 5.0,
                "allow_host_runtime": True,
                "ignore_images": runtime not in {"docker", "oci"},
                "pull": os.environ.get("PISTAGE_TEST_PULL"),
            } | settings
            agent = AgentService(AgentConfig.model_validate(values), token=TOKEN)
            group = await stack.enter_async_context(asyncio.TaskGroup())
            running[agent] = group.create_task(agent.run())
            stack.callback(agent.request_stop)
            before = len(master.hellos)
            await master.until(lambda: len(master.hellos) > before and bool(master.sockets))
            return agent

        yield start


@pytest.fixture
async def docker_agent(start_agent: StartAgent, engine: str) -> AsyncIterator[AgentService]:
    """Yield a Docker agent, and assert after the test that it left nothing in the engine."""
    agent = await start_agent("docker", engine=engine)
    yield agent
    await nothing_left(engine, agent.agent_id)


@pytest.fixture(autouse=True)
def no_wait_for_a_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a stopping agent skip the wait for run releases, which the fake master never sends."""
    monkeypatch.setattr("pistage.agent.service._TIDY_S", 0.0)
