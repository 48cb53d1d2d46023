"""End-to-end test of artifact transfers during which masters and agents are killed.

An artifact must arrive completely or not at all.
"""

import asyncio
import hashlib
from pathlib import Path

import aiohttp
import pytest

from tests.support.e2e.fleets import Fleet, a_fleet, all_ended, connected
from tests.support.e2e.masters import asking
from tests.support.e2e.processes import output_of, until
from tests.support.live_files import files_in
from tests.support.master.fakes import Api

SIZE = 100_000_000
HANDED_ON = f"""
name: Handed On
image: none
retry: {{limit: 5, on: [lost]}}
uses:
  build:
    agent: side=left
    artifacts: {{data: data}}
    steps:
      - run: head -c {SIZE} /dev/urandom >data; sha256sum <data
  use:
    agent: side=right
    needs: [build]
    files: {{in/: build.data}}
    steps:
      - run: sha256sum <in/data
"""


def held(fleet: Fleet, master: str) -> int:
    """Return the number of blocks that a master stores."""
    return sum(1 for _ in (fleet.data(master) / "files").glob("??/*"))


def arriving(fleet: Fleet, agent: str) -> bool:
    """Return whether part of the file has reached a workspace of this agent."""
    return any(path.stat().st_size for path in files_in(fleet.data(agent) / "workspaces", "in/*"))


async def read(api: Api, run_id: str) -> str | None:
    """Download the artifact and return its digest, or None if it is unavailable."""
    url = f"{api.url}/api/v1/runs/{run_id}/artifacts/build/data/data"
    digest, size = hashlib.sha256(), 0
    try:
        async with api.session.get(url, timeout=aiohttp.ClientTimeout(total=60)) as response:
            if response.status != 200:
                return None
            async for piece in response.content.iter_any():
                digest.update(piece)
                size += len(piece)
    except aiohttp.ClientError, ConnectionError, TimeoutError:
        return None  # the client can detect that the download is incomplete
    assert size == SIZE
    return digest.hexdigest()


@pytest.mark.nightly("tests/system/agent/test_crash.py")
async def test_artifact_arrives_intact_although_masters_and_agents_are_killed(tmp_path: Path) -> None:
    async with (
        a_fleet(tmp_path, masters=3, master_flags=("--lease", "6s", "--heartbeat", "500ms")) as (fleet, _),
        asking(fleet) as ask,
    ):
        for side in ("left", "right"):
            fleet.start_agent("--labels", f"side={side}", name=side)
        leader = await ask.leader()
        witness, other = sorted({*fleet.founders} - {leader})
        api = Api(ask.session, fleet.urls[witness])
        await connected(api, "left", "right")
        run_id = (await api.submit(HANDED_ON))["id"]
        seen: set[str | None] = set()

        async def keep_reading() -> None:
            while True:
                seen.add(await read(api, run_id))
                await asyncio.sleep(0.2)

        async def goes_on(held_before: int) -> bool:
            status, found = await api.call("GET", f"/api/v1/runs/{run_id}/artifacts")
            return held(fleet, witness) > held_before or (status == 200 and bool(found["items"]))

        async def is_arriving() -> bool:
            status, run = await api.call("GET", f"/api/v1/runs/{run_id}")
            return arriving(fleet, "right") or (status == 200 and bool(run["finished_at"]))

        async with asyncio.TaskGroup() as group:
            reading = group.create_task(keep_reading())
            await until(lambda: held(fleet, witness))
            held_before = held(fleet, witness)
            fleet.kill(leader)
            await until(lambda: goes_on(held_before))
            fleet.kill("left")
            fleet.again("left")
            fleet.serve(leader)
            await until(is_arriving)
            fleet.kill(other)
            fleet.kill("right")
            fleet.again("right")
            await ask.leader()
            (run,) = await all_ended(api, [run_id])
            reading.cancel()
        assert run["state"] == "succeeded", run
        sums = [(await output_of(api, run_id, task=task)).split()[-2].decode() for task in ("build", "use")]
        assert sums[0] == sums[1] == await read(api, run_id)
        assert seen <= {None, sums[0]}
