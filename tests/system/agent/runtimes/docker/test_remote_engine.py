"""Tests the channel to an engine that the agent reaches over TCP, where a connection can break or go silent."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Literal

import pytest

from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, FilesFrom
from pistage.wire import StoredFiles
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left

pytestmark = [pytest.mark.engine]

Fault = Literal["close", "silence"]
LINES = b"".join(b"%d\n" % number for number in range(1, 200_001))
FAULT_AFTER_BYTES = 300_001
OUT = (Artifact(name="out", paths=("out",)),)


class EngineRelay:
    """Relays TCP connections to an engine's socket. Each of `faults` cuts off one long response."""

    def __init__(self, engine: str) -> None:
        self._path = engine.removeprefix("unix://")
        self.faults: list[Fault] = []
        self.writers: list[asyncio.StreamWriter] = []
        self.served: list[asyncio.Task[object] | None] = []

    async def serve(self, requests: asyncio.StreamReader, agent: asyncio.StreamWriter) -> None:
        self.served.append(asyncio.current_task())
        self.writers.append(agent)
        responses, engine = await asyncio.open_unix_connection(self._path)
        self.writers.append(engine)
        async with asyncio.TaskGroup() as group:
            asking = group.create_task(self._copy(requests, engine, []))
            if await self._copy(responses, agent, self.faults) == "silence":
                asking.cancel()

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, faults: list[Fault]
    ) -> Fault | None:
        left, fault = FAULT_AFTER_BYTES, None
        with suppress(ConnectionError):
            while not fault and (data := await reader.read(left if faults and left > 0 else 65_536)):
                writer.write(data)
                await writer.drain()
                left -= len(data)
                fault = faults.pop() if faults and left <= 0 else None
        if fault != "silence":  # neither side learns that a firewall has dropped the connection
            writer.close()
        return fault


@pytest.fixture
async def relay(engine: str, start_agent: StartAgent, stop_agent: StopAgent) -> AsyncIterator[EngineRelay]:
    """Yield a relay through which an agent uses the engine."""
    relay = EngineRelay(engine)
    async with await asyncio.start_server(relay.serve, "127.0.0.1", 0) as server:
        try:
            port = server.sockets[0].getsockname()[1]
            agent = await start_agent("docker", engine=f"tcp://127.0.0.1:{port}", pull="never")
            yield relay
            await nothing_left(engine, agent.agent_id)
            await stop_agent(agent)
        finally:
            server.close()
            for writer in relay.writers:
                writer.transport.abort()
            await asyncio.gather(*filter(None, relay.served))


@pytest.mark.usefixtures("relay")
async def test_files_larger_than_the_windows_pass_in_both_directions(master: FakeMaster) -> None:
    steps = script("mkdir out"), script("seq 200000 >a; cat a a a >out/a", id="2")
    end = await master.run(task(*steps, artifacts=OUT, shares_workspace=True))
    given = StoredFiles(directory="in", bundle=master.artifacts_of(end.attempt_id)["out"].bundle)
    files = (FilesFrom(directory="in", task="a", artifact="out"),)
    end = await master.run(task(script("mv in out"), artifacts=OUT, files=files, shares_workspace=True), files=(given,))
    assert master.files.contents(master.artifacts_of(end.attempt_id)["out"].bundle) == {"a": LINES * 3}


@pytest.mark.parametrize("fault", ["close", pytest.param("silence", marks=pytest.mark.nightly(__file__))])
async def test_log_is_exact_after_connections_fail(
    master: FakeMaster, relay: EngineRelay, monkeypatch: pytest.MonkeyPatch, fault: Fault
) -> None:
    if fault == "silence":
        monkeypatch.setattr("pistage.agent.runtimes.supervisor.channel._PING_S", 1.0)
    relay.faults += fault, fault  # the first hits the wrapper's own output, the second the spool files
    steps = script("echo once >>ran; seq 200000; seq 200000 >&2"), script("cat ran", id="2")
    end = await master.run(task(*steps))
    assert (end.result.state, relay.faults) == (State.SUCCEEDED, []), end.result.reason
    assert (master.stdout(end.attempt_id), master.stderr(end.attempt_id)) == (LINES, LINES)
    assert master.stdout(end.attempt_id, "2") == b"once\n"
