"""End-to-end test that matrix jobs from a runtime expression are created exactly once while leaders are killed."""

import asyncio
import json
from collections import Counter
from pathlib import Path

from tests.support.e2e.fleets import a_fleet, connected
from tests.support.e2e.masters import asking
from tests.support.e2e.processes import ended, until
from tests.support.master.fakes import Api

RUNS, LEGS, KILLS = 12, 10, 3


def definition(number: int, record: Path) -> str:
    """Return a pipeline whose list appears after a delay that grows with `number`, so that some appear as a leader
    dies.
    """
    load = {
        "needs": ["list"],
        "matrix": {"table": "{{ .needs.list.outputs.tables }}"},
        "env": {"RECORD": str(record)},
        "steps": [{"run": f'echo "{number}:$PISTAGE_MATRIX_TABLE" >>"$RECORD"'}],
    }
    listing = f'sleep {number * 0.5}; seq {LEGS} >"$PISTAGE_OUTPUTS/tables"'
    listed = {"outputs": {"tables": {"type": "list"}}, "steps": [{"run": listing}]}
    return json.dumps({"name": "Load", "image": "none", "retry": 0, "uses": {"list": listed, "load": load}})


async def test_matrix_jobs_are_created_exactly_once_across_leader_kills(tmp_path: Path) -> None:
    record = tmp_path / "record"
    async with a_fleet(tmp_path, masters=3) as (fleet, api), asking(fleet) as ask:
        fleet.start_agent("--slots", str(RUNS + 4))
        await connected(api, "agent")
        leader = Api(ask.session, fleet.urls[await ask.leader()])
        runs = [await leader.submit(definition(number, record)) for number in range(RUNS)]
        for legs in range(1, KILLS + 1):
            await until(lambda made=legs * LEGS: record.exists() and len(record.read_text().split()) >= made)
            killed = await ask.leader()
            fleet.kill(killed)
            await ask.leader()
            fleet.serve(killed)
        leader = Api(ask.session, fleet.urls[await ask.leader()])
        done = await asyncio.gather(*(ended(leader, run["id"]) for run in runs))
    names = ["list", "load", *(f"load:{number}" for number in range(1, LEGS + 1))]
    for run in done:
        assert run["state"] == "succeeded", run
        assert sorted(task["name"] for task in run["tasks"]) == sorted(names)
    legs = Counter(record.read_text().split())
    assert legs == {f"{run}:{leg}": 1 for run in range(RUNS) for leg in range(1, LEGS + 1)}
