"""Helpers that make triggers start runs and wait for the outcomes."""

import asyncio
from collections.abc import Callable
from typing import Any

from pistage import wire
from tests.support.master.fakes import Api, FakeAgent

BUILD = "name: Build\nimage: busybox\nrun: echo\nretry: 0\n"


async def run_one(api: Api, agent: FakeAgent, text: str = BUILD, *, exit_code: int = 0) -> dict[str, Any]:
    run = await api.submit(text)
    await see_through(agent, exit_code=exit_code)
    return await api.ended(run["id"])


async def see_through(agent: FakeAgent, *, exit_code: int = 0) -> str:
    """Execute the next assigned task, and return its run's id."""
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.finish(assign, exit_code=exit_code)
    return str(assign.run_id)


async def shown(api: Api, name: str, is_wanted: Callable[[Any], bool]) -> dict[str, Any]:
    """Wait until `is_wanted` accepts the latest outcome of an `after` rule, and return it."""
    async with asyncio.timeout(60):
        while True:
            _, after = await api.call("GET", f"/api/v1/afters/{name}")
            if after["latest"] and is_wanted(after["latest"]):
                return dict(after["latest"][0])
            await asyncio.sleep(0.02)


async def fires(api: Api, name: str) -> list[dict[str, Any]]:
    _, listed = await api.call("GET", f"/api/v1/schedules/{name}/fires")
    return list(listed["items"])


async def until_fired(
    api: Api, name: str, is_enough: Callable[[list[dict[str, Any]]], bool] = bool
) -> list[dict[str, Any]]:
    """Wait until `is_enough` accepts a schedule's occurrences, and return them oldest first.

    They update at most once a second.
    """
    async with asyncio.timeout(60):
        while not (found := await fires(api, name)) or not is_enough(found):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return found[::-1]
