"""The basic helpers of master tests: an in-process master, a plain HTTP client and a scripted fake agent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from pistage import raft, wire
from pistage.config.services import MasterConfig
from pistage.core import commands as c
from pistage.core.limits import SILENCE_MAX_S
from pistage.core.model import AgentInfo, Capacity, Result, State, StreamEnd
from pistage.core.plans.plan import FailureClass
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.consensus.replica import Replica
from pistage.master.service import Master

TOKEN = "a-token-of-tests"
HELLO_YAML = "name: Hello\nimage: busybox\nrun: echo hello\nretry: {limit: 3, on: [lost, pull]}\n"


def a_log(data_dir: Path) -> RaftLog:
    """Open the Raft log in the directory, creating one for a single master if there is none."""
    path = data_dir / "raft.db"
    if not path.exists():
        identity = Identity(node_id="m1", group_id="g", founders={"m1": "http://m1"})
        RaftLog.create(path, identity, raft.Base(config=raft.Membership(voters=("m1",))))
    return RaftLog(path)


def write(store: RaftLog, entries: Sequence[raft.Entry], **changes: Any) -> None:
    """Write these entries in one durable write."""
    last_index = entries[-1].index if entries else store.last_index
    store.write([raft.Persist(seq=1, term=1, last_index=last_index, entries=tuple(entries), **changes)])


@asynccontextmanager
async def a_replica(data_dir: Path, *, entries_kept: int = 10_000) -> AsyncIterator[Replica]:
    """Yield a single-member replica once it is the leader."""
    async with Replica(a_log(data_dir), data_dir, entries_kept=entries_kept).running() as replica:
        await replica.until_leading()
        yield replica


class Api:
    """An HTTP client whose calls return the status and the JSON body."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self.session = session
        self.url = url

    async def call(self, method: str, path: str, **given: Any) -> tuple[int, Any]:
        async with self.session.request(method, self.url + path, **given) as response:
            is_json = "json" in response.content_type and "ndjson" not in response.content_type
            return response.status, await (response.json() if is_json else response.text())

    async def submit(self, text: str = HELLO_YAML, **given: Any) -> dict[str, Any]:
        status, run = await self.call("POST", "/api/v1/runs", data=text.encode(), **given)
        assert status in {200, 201}, run
        return dict(run)

    async def run(self, run_id: str) -> dict[str, Any]:
        status, run = await self.call("GET", f"/api/v1/runs/{run_id}")
        assert status == 200, run
        return dict(run)

    async def ended(self, run_id: str) -> dict[str, Any]:
        """Wait until the run finishes, and return it."""
        async with asyncio.timeout(60):
            headers = {"Accept": "text/event-stream"}
            async with self.session.get(f"{self.url}/api/v1/runs/{run_id}/events", headers=headers) as events:
                await events.read()
        return await self.run(run_id)


@asynccontextmanager
async def a_master(data_dir: Path, *, token: str | None = TOKEN, **settings: Any) -> AsyncIterator[Api]:
    """Run a master. Its lease is short, because idle minutes cost CPU; `lease=None` gives it the default one."""
    given = {"data_dir": data_dir, "listen": "127.0.0.1:0", "disk_free_min": 0, "lease": SILENCE_MAX_S} | settings
    if given["lease"] is None:
        del given["lease"]
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with (
        Master(MasterConfig(**given), token=token) as master,
        aiohttp.ClientSession(headers=headers) as session,
    ):
        api = Api(session, master.url)
        api.master = master  # type: ignore[attr-defined]
        yield api


class FakeAgent:
    """A scripted agent that speaks the session protocol.

    The master's messages are queued until the test asks for their type.
    """

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, agent_id: str) -> None:
        self.socket = socket
        self.id = agent_id
        self._number = 0
        self._kept: list[Any] = []

    async def send(self, message: wire.ToMaster) -> None:
        await self.socket.send_bytes(wire.pack_message(message))

    async def receive(self, kind: type[Any]) -> Any:
        """Return the next message of this type, saving earlier messages of other types."""
        for kept in self._kept:
            if isinstance(kept, kind):
                self._kept.remove(kept)
                return kept
        async with asyncio.timeout(60):
            while not isinstance(message := wire.unpack_message(await self.socket.receive_bytes()), kind):
                self._kept.append(message)
        return message

    async def receive_sent(self, kind: type[Any]) -> list[Any]:
        """Return the messages of this type that the master has sent so far, without waiting for one."""
        await self.report()
        found = [one for one in self._kept if isinstance(one, kind)]
        self._kept = [one for one in self._kept if not isinstance(one, kind)]
        return found

    async def beat(self, every_s: float) -> None:
        """Send heartbeats until cancelled."""
        while True:
            await self.send(wire.AgentHeartbeat(number=0))
            await asyncio.sleep(every_s)

    async def stay_connected(self) -> None:
        """Send frames that need no answer until cancelled, so that the master does not find the agent silent."""
        with suppress(ConnectionError):
            while not self.socket.closed:
                await asyncio.sleep(SILENCE_MAX_S / 4)
                await self.socket.pong()

    async def report(self, *events: c.AttemptEvent) -> wire.Reported:
        self._number += 1
        await self.send(wire.EventReport(number=self._number, events=events))
        reported: wire.Reported = await self.receive(wire.Reported)
        assert reported.number == self._number
        return reported

    async def print(self, assign: wire.Assign, data: bytes, offset: int = 0) -> wire.OutputAck:
        frame = wire.OutputFrame(
            attempt_id=assign.attempt_id, step="1", stream=1, offset=offset, at=wire.now_ms(), data=data
        )
        await self.send(frame)
        ack: wire.OutputAck = await self.receive(wire.OutputAck)
        return ack

    async def accept(self, assign: wire.Assign) -> None:
        at = wire.now_ms()
        key = {"at": at, "attempt_id": assign.attempt_id, "fence": assign.fence}
        await self.report(c.Accepted(**key, runtime="docker"), c.StepStarted(**key, step="1"))

    async def finish(
        self, assign: wire.Assign, *, length: int = 0, exit_code: int = 0, sha256: str = "", **finished: Any
    ) -> wire.Reported:
        state = State.SUCCEEDED if exit_code == 0 else State.FAILED
        result = Result(state=state, exit_code=exit_code, failure=None if exit_code == 0 else FailureClass.FAILURE)
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        return await self.report(
            c.StepFinished(**key, step="1", result=result, stdout=StreamEnd(length=length, sha256=sha256)),
            c.Finished(**key, result=result, **finished),
        )


def an_info(agent_id: str, incarnation: str = "i1", **about: Any) -> AgentInfo:
    room = Capacity(cpus_milli=8000, memory_bytes=8 << 30, slots=8)
    about = {"runtimes": ("docker",), "capacity": room} | about
    return AgentInfo(id=agent_id, name="fake", incarnation=incarnation, version="0", **about)


@asynccontextmanager
async def an_agent(
    api: Api,
    agent_id: str | None = None,
    *,
    incarnation: str = "i1",
    held: tuple[wire.HeldAttempt, ...] = (),
    config_file: str = "",
    is_silent: bool = False,
    **about: Any,
) -> AsyncIterator[tuple[FakeAgent, wire.Welcome]]:
    """Connect a fake agent. It sends no heartbeats, but with a long lease it stays connected unless `is_silent`."""
    async with api.session.ws_connect(api.url + "/agent/v1/session", max_msg_size=8 << 20) as socket:
        agent = FakeAgent(socket, agent_id or wire.new_id())
        await agent.send(wire.Hello(info=an_info(agent.id, incarnation, **about), held=held, config_file=config_file))
        welcome = await agent.receive(wire.Welcome)
        staying = asyncio.create_task(agent.stay_connected())  # noqa: TID251 - a TaskGroup would wrap errors
        if is_silent or welcome.lease_s <= SILENCE_MAX_S:
            staying.cancel()
        try:
            yield agent, welcome
        finally:
            staying.cancel()
