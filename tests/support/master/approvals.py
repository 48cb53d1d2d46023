"""Helpers that wait for approval requests and decide them."""

import asyncio
from typing import Any

from tests.support.master.fakes import Api


async def waiting(api: Api, run_id: str, count: int = 1) -> dict[str, Any]:
    """Wait until a run has `count` pending approvals, and return the first."""
    async with asyncio.timeout(120):
        while True:
            status, page = await api.call("GET", f"/api/v1/approvals?run={run_id}")
            assert status in {200, 503}, page
            if status == 200 and len(page["items"]) >= count:
                return dict(page["items"][0])
            await asyncio.sleep(0.02)


async def decide(api: Api, run_id: str, task: str = "main", **more: Any) -> tuple[int, Any]:
    return await api.call("POST", f"/api/v1/runs/{run_id}/approve", json={"task": task} | more)
