"""Tests that a step's summary, outputs and variables are not downloaded while it could replace them with links."""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.plans.runtime_expressions import Output
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.channels import replace_subcommand

pytestmark = [pytest.mark.engine]

WRITE = 'echo text >"$PISTAGE_SUMMARY"; echo value >"$PISTAGE_OUTPUTS/value"; echo exported >"$PISTAGE_ENV/NAME"'


def writing(*users: str, first: str = "true") -> Task:
    """Return a task whose first step writes all kinds of files, and whose later steps check the exported variable."""
    later = [script('test "$NAME" = exported', id=str(at), user=user) for at, user in enumerate(users[1:], 2)]
    outputs = (Output(name="value", declared="{}"),)
    return task(script(f"{WRITE}; {first}", user=users[0]), *later, outputs=outputs, names_env=True)


@pytest.fixture(params=["engine", pytest.param("podman_engine", marks=pytest.mark.podman)], autouse=True)
async def agent(request: pytest.FixtureRequest, start_agent: StartAgent) -> AsyncIterator[None]:
    engine = request.getfixturevalue(request.param)
    agent = await start_agent("docker", engine=engine, pull="missing")
    yield
    await nothing_left(engine, agent.agent_id)


@pytest.fixture
def downloads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the paths that are requested from the engine's archive API."""
    packed, paths = Engine.packed, []

    def recorded(client: Engine, container: str, path: str, **options: Any) -> Any:
        paths.append(path)
        return packed(client, container, path, **options)

    monkeypatch.setattr(Engine, "packed", recorded)
    return paths


async def check_files_arrive(master: FakeMaster, body: Task) -> None:
    end = await master.run(body)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert (end.summary.markdown, json.loads(end.outputs)) == ("text\n", {"value": "value"})


@pytest.mark.parametrize("users", [("1001",), ("1001", "1001"), ("0", "1001"), ("0", "root")], ids="+".join)
async def test_running_container_is_not_downloaded_from(
    master: FakeMaster, downloads: list[str], users: Sequence[str]
) -> None:
    await check_files_arrive(master, writing(*users))
    assert not downloads


async def test_files_of_root_are_downloaded_if_the_supervisor_is_gone(master: FakeMaster, downloads: list[str]) -> None:
    await check_files_arrive(master, replace(writing("0", first="rm /.pistage/supervisor"), hold_s=60))
    assert downloads


@pytest.mark.parametrize("event", ["connection breaks", "exec is refused", "container stops"])
async def test_interrupted_read_is_repeated(
    master: FakeMaster, downloads: list[str], monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    listing, calls = ContainerTree.listing, []

    @asynccontextmanager
    async def interrupted(tree: ContainerTree, words: Sequence[str]) -> AsyncIterator[Any]:
        calls.append(words)
        if len(calls) == 1 and event == "connection breaks":
            raise EngineGoneError("the connection was reset")
        if len(calls) == 1 and event == "exec is refused":
            with translated_errors():
                raise EngineError(500, "OCI runtime exec failed")
        if event == "container stops":
            await tree._endpoint._engine.kill(await tree._endpoint._opened(), "SIGKILL")
            await tree._endpoint._engine.wait(await tree._endpoint._opened())
        async with listing(tree, words) as stream:
            yield stream

    monkeypatch.setattr(ContainerTree, "listing", interrupted)
    await check_files_arrive(master, writing("1001"))
    assert calls
    assert bool(downloads) == (event == "container stops")


@pytest.mark.by_day("engine", "kill -9 $$")
@pytest.mark.parametrize("text", ["kill -9 $$", "sleep 600"], ids=["killed", "stalled"])
async def test_files_are_not_downloaded_if_the_supervisor_does_not_respond(
    master: FakeMaster, downloads: list[str], monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    """Otherwise a step could force a download by filling its container's memory."""
    replace_subcommand(monkeypatch, lambda words: text if words[0] == "respond" else "")
    monkeypatch.setattr("pistage.agent.runtimes.docker.step_files._DELAYS_S", (0.0,))
    monkeypatch.setattr("pistage.agent.runtimes.docker.step_files._READ_S", 1.0)
    end = await master.run(writing("1001"))
    assert (end.result.failure, end.summary, downloads) == (FailureClass.LOST, None, [])
    assert "its files could not be read" in end.result.reason


@pytest.mark.by_day("engine")
async def test_too_many_files_fail_the_task(master: FakeMaster) -> None:
    end = await master.run(writing("1001", first='cd "$PISTAGE_OUTPUTS"; touch $(seq 1000)'))
    assert end.result.failure is FailureClass.FAILURE and "more than 1000 files" in end.result.reason
