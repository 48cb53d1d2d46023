"""Reads and waits for the agent states that a master reports."""

from __future__ import annotations

import asyncio

from tests.support.master.fakes import Api


async def states(api: Api) -> list[str]:
    _, agents = await api.call("GET", "/api/v1/agents")
    return sorted(agent["state"] for agent in agents["items"])


async def until_lost(api: Api, count: int) -> float:
    """Wait until `count` agents are lost, and return the elapsed seconds."""
    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(60):
        while (await states(api)).count("lost") < count:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.05)
    return asyncio.get_running_loop().time() - began


async def until_adopted(api: Api) -> None:
    replica = api.master.context.replica  # type: ignore[attr-defined]
    while True:
        index = replica.applied_index
        async with replica.reader.single() as snapshot:
            if not await snapshot.row("SELECT 1 FROM agent_credential WHERE granted_from IS NULL"):
                return
        await replica.until_applied(index + 1)
