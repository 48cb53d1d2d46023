"""End-to-end test that a master serves the same API when Python strips docstrings and assertions.

It runs with `PYTHONOPTIMIZE=2`.
"""

import asyncio
import sys
from pathlib import Path

from tests.support.e2e.processes import processes, until

PAIR_YAML = "name: Pair\nimage: busybox\nuses:\n  left: [{run: echo left}]\n  right: [{run: echo right}]\n"


async def test_a_master_under_pythonoptimize_cancels_a_single_task(tmp_path: Path) -> None:
    async with processes(tmp_path) as (owned, api):
        serve = ["serve", "--role", "master", "--listen", f"127.0.0.1:{owned.port}", "--data-dir", tmp_path / "master"]
        environ = owned.environ | {"PYTHONOPTIMIZE": "2", "PYTHONDONTWRITEBYTECODE": "1"}

        async def is_ready() -> bool:
            return (await api.call("GET", "/readyz"))[0] == 200

        master = await asyncio.create_subprocess_exec(sys.executable, "-m", "pistage", *serve, env=environ)
        try:
            await until(is_ready)
            run = await api.submit(PAIR_YAML)
            status, said = await api.call("POST", f"/api/v1/runs/{run['id']}/cancel?task=left")
            assert status == 202, said
            states = {task["name"]: task["state"] for task in (await api.run(run["id"]))["tasks"]}
            assert states == {"left": "cancelled", "right": "queued"}
            _, refused = await api.call("POST", f"/api/v1/runs/{run['id']}/cancel?tsak=right")
            assert refused["hint"] == "did you mean ?task=?"
            _, document = await api.call("GET", "/openapi.json")
            assert "?task=" in document["paths"]["/api/v1/runs/{id}/cancel"]["post"]["summary"]
        finally:
            master.terminate()
            await master.wait()
