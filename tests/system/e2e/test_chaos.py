"""Chaos test: masters and agents are killed repeatedly during submissions, and every run must execute exactly once."""

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support import nightly
from tests.support.agent.runtimes.oci import leaving_nothing, oci_flags
from tests.support.e2e.engine_events import Engine
from tests.support.e2e.processes import Processes, a_cluster, ended, has_agent, output_of, until
from tests.support.e2e.progress import attempts_of, nothing_left
from tests.support.master.fakes import Api

pytestmark = [pytest.mark.engine]

RUNS = nightly.seeds(6, 10)
KILLS = nightly.seeds(5, 8)
SLOTS = ("--slots", "12")
DEFINITION = json.dumps(
    {
        "name": "Chaos",
        "retry": 0,
        "uses": {
            "one": [
                {"run": "for i in 1 2 3 4 5 6 7 8 9 10; do echo a$i; sleep 0.2; done", "image": "busybox"},
                {"run": "for i in 1 2 3 4 5; do echo b$i; sleep 0.2; done"},
            ],
            "two": {"needs": ["one"], "steps": [{"run": "echo c; sleep 1; echo d", "image": "busybox"}]},
        },
    }
)
EXPECTED = "".join([f"a{n}\n" for n in range(1, 11)] + [f"b{n}\n" for n in range(1, 6)])


async def submit_all(api: Api) -> list[str]:
    """Submit the runs and return their IDs. A submission without a response is retried with the same idempotency
    key.
    """
    made: list[str] = []
    while len(made) < RUNS:
        key = {"Idempotency-Key": f"chaos-{len(made)}"}
        try:
            status, run = await api.call("POST", "/api/v1/runs", data=DEFINITION, headers=key)
        except aiohttp.ClientError, TimeoutError:
            status, run = 503, None
        assert status in {200, 201, 503}, run
        if status == 503:  # the master is down or is not the leader yet
            await asyncio.sleep(0.2)
        else:
            made.append(run["id"])
            await asyncio.sleep(1)
    return made


async def kill_at_random(owned: Processes, api: Api, chance: random.Random, flags: tuple[str, ...]) -> None:
    for _ in range(KILLS):
        await asyncio.sleep(chance.uniform(0.5, 3))
        victims = chance.choice([["master"], ["agent"], ["master", "agent"]])
        for victim in victims:
            owned.kill(victim)
        await asyncio.sleep(chance.uniform(0, 1.5))
        if "master" in victims:
            owned.start_master()
        if "agent" in victims:
            owned.start_agent(*flags)
        await until(lambda: has_agent(api))  # killing a process that is still importing would prove nothing


def states_of(run: dict[str, Any]) -> list[str]:
    return [attempt["state"] for attempt in attempts_of(run)]


@pytest.mark.parametrize("runtime", ["docker", *nightly.only("oci")])
@pytest.mark.parametrize("seed", [1])
@pytest.mark.nightly("tests/system/e2e/test_recovery.py")
async def test_random_kills_cause_no_lost_or_duplicate_runs(
    tmp_path: Path, engine: Engine, seed: int, runtime: str
) -> None:
    flags = (*SLOTS, *(oci_flags() if runtime == "oci" else ()))
    async with a_cluster(tmp_path, agent_flags=flags) as (owned, api), leaving_nothing(tmp_path / "agent"):
        made, _ = await asyncio.gather(submit_all(api), kill_at_random(owned, api, random.Random(seed), flags))
        assert len(set(made)) == RUNS
        for run_id in made:
            done = await ended(api, run_id)
            assert (done["state"], states_of(done)) == ("succeeded", ["succeeded", "succeeded"]), done
            assert (await output_of(api, run_id, task="one")).decode() == EXPECTED
        _, listed = await api.call("GET", "/api/v1/runs?limit=100")
        assert len(listed["items"]) == RUNS
        await nothing_left(engine)
