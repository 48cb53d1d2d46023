"""Matrix tasks in the HTTP API: each matrix job counts as a task, and the logs of a matrix task are the logs of its
jobs.
"""

from pathlib import Path
from typing import Any

from pistage import wire
from tests.support.master.fakes import Api, a_master, an_agent

TEXT = """
name: Legs
image: i
inputs: {tables: {type: list, default: [a, b]}}
uses:
  load:
    matrix: {table: '{{ .tables }}'}
    steps: [{run: x}]
  end:
    needs: load
    steps: [{run: x}]
"""


async def counted(api: Api) -> Any:
    _, page = await api.call("GET", "/api/v1/runs")
    return page["items"][0]["task_counts"]


async def test_task_counts_and_logs_of_a_matrix_come_from_its_jobs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=("outputs", "matrix", "release_0_8")) as (agent, _):
        run = await api.submit(TEXT)
        legs = [await agent.receive(wire.Assign) for _ in range(2)]
        assert await counted(api) == {"running": 2, "pending": 1}
        for leg in legs:
            await agent.accept(leg)
            await agent.print(leg, f"{leg.task.name}\n".encode())
            await agent.finish(leg, length=len(leg.task.name) + 1)
        last = await agent.receive(wire.Assign)
        await agent.accept(last)
        await agent.print(last, b"end\n")
        await agent.finish(last, length=4)
        await api.ended(run["id"])
        assert await counted(api) == {"succeeded": 3}
        path = f"/api/v1/runs/{run['id']}/logs"
        for task, printed in (("load", {"load:a", "load:b"}), ("load:b", {"load:b"}), ("end", {"end"})):
            status, text = await api.call(
                "GET", path, params={"task": task}, headers={"Accept": "application/octet-stream"}
            )
            assert (status, set(text.split())) == (200, printed)


async def test_empty_matrix_counts_as_one_skipped_task(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await api.submit(
            TEXT.replace("[a, b]", "[]").replace("  end:\n    needs: load\n    steps: [{run: x}]\n", "")
        )
        await api.ended(run["id"])
        assert await counted(api) == {"skipped": 1}
