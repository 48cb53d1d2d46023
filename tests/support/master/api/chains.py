"""A pipeline of sequential tasks, which a fake agent executes one by one."""

from typing import Any

from pistage import wire
from tests.support.master.fakes import Api, FakeAgent

CHAIN = """
name: Chain
image: busybox
retry: 0
uses:
  fetch: [{run: echo fetch, image: busybox}]
  build: {needs: [fetch], steps: [{run: echo build, image: busybox}]}
  ship: {needs: [build], steps: [{run: echo ship, image: busybox}]}
"""


async def work(agent: FakeAgent, data: bytes, *, exit_code: int = 0) -> wire.Assign:
    """Execute the next task: print `data` and finish."""
    assign: wire.Assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.print(assign, data)
    await agent.finish(assign, length=len(data), exit_code=exit_code)
    return assign


async def failed_chain(api: Api, agent: FakeAgent) -> dict[str, Any]:
    """Return a run whose second task has failed."""
    run = await api.submit(CHAIN)
    await work(agent, b"fetched\n")
    await work(agent, b"broken\n", exit_code=1)
    return await api.ended(run["id"])


async def retry(api: Api, run: str, body: object = None, **given: Any) -> tuple[int, Any]:
    return await api.call("POST", f"/api/v1/runs/{run.replace('#', '%23')}/retry", json=body or {}, **given)
