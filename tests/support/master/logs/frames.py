"""Sends log frames to a master and reads the logs back."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from pistage import wire
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.printed import BEGIN

JSON = {"Accept": "application/x-ndjson"}


async def frame(
    agent: FakeAgent, assign: wire.Assign, data: bytes, offset: int, *, stream: int = 1, at: int = 0
) -> None:
    place = {"attempt_id": assign.attempt_id, "step": "1", "stream": stream, "offset": offset}
    await agent.send(wire.OutputFrame(**place, at=BEGIN + at, data=data))
    await agent.receive(wire.OutputAck)


@asynccontextmanager
async def a_run(directory: Path) -> AsyncIterator[tuple[Api, FakeAgent, wire.Assign, str]]:
    async with a_master(directory) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        yield api, agent, assign, run["id"]


async def objects(api: Api, path: str) -> list[dict[str, Any]]:
    async with api.session.get(f"{api.url}/api/v1/{path}", headers=JSON) as response:
        assert response.status == 200, await response.text()
        return [json.loads(line) for line in (await response.read()).splitlines()]
