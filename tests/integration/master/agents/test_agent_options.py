"""Tests that a real master respects the settings and status that each agent reports.

An agent can refuse tasks that need certain features, have a custom lease (how long it keeps running tasks without
contact with the masters), and report why a task is still waiting to start.
"""

import json
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.master.consensus.replica import Replica
from tests.support.e2e.processes import until
from tests.support.master.fakes import HELLO_YAML, a_master, an_agent
from tests.support.paths import SEEDS


def tasks_on_one_network() -> str:
    document = json.loads((SEEDS / "test.json").read_text())
    document["pipelineTasks"].append(document["pipelineTasks"][0] | {"name": "other"})
    return json.dumps(document)


ASKING = {
    "users": "name: U\nimage: a\nuses: {main: [{run: x, user: '5'}, {run: x, user: '6'}]}",
    "shared_gpus": "name: G\nresources: {gpus: 1}\nuses: {main: [{image: a, run: x}, {image: b, run: x}]}",
    "networks": tasks_on_one_network(),
}


async def test_agent_gets_no_task_that_needs_a_feature_it_refuses(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, refuses=tuple(ASKING)) as (agent, _):
        runs = [await api.submit(text) for text in ASKING.values()]
        await api.submit(HELLO_YAML)
        assert (await agent.receive(wire.Assign)).run_name == "Hello"
        for run, said in zip(runs, ("as one user", "cannot give a GPU", "no networks between tasks"), strict=True):
            assert said in (await api.run(run["id"]))["tasks"][0]["waiting"]
        async with an_agent(api) as (other, _):
            assert (await other.receive(wire.Assign)).run_id in {run["id"] for run in runs}


async def test_old_agent_gets_only_basic_services_without_service_logs(tmp_path: Path) -> None:
    text = "name: {}\nimage: a\nrun: x\nservices: {{db: {{image: b, {}}}}}"
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(set(Feature) - {Feature.SERVICES})) as (old, _):
        run = await api.submit(text.format("Ports", "ports: [80]"))
        await api.submit(text.format("Plain", "health: ask"))
        assign = await old.receive(wire.Assign)
        assert (assign.run_name, assign.keeps_service_logs) == ("Plain", False)
        assert "of services: upgrade it" in (await api.run(run["id"]))["tasks"][0]["waiting"]
        async with an_agent(api, features=tuple(Feature)) as (new, _):
            assign = await new.receive(wire.Assign)
            assert (assign.run_name, assign.keeps_service_logs) == ("Ports", True)


async def test_agent_with_a_longer_lease_is_not_marked_lost_after_the_default_lease(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=0.5, heartbeat=0.1) as api:
        async with an_agent(api, lease_s=3_000) as (patient, long), an_agent(api) as (_, short):
            assert (long.lease_s, short.lease_s) == (3_000, 0.5)

        async def lost() -> list[str]:
            return [
                one["id"] for one in (await api.call("GET", "/api/v1/agents"))[1]["items"] if one["state"] == "lost"
            ]

        assert patient.id not in await until(lost)


async def test_agent_with_a_custom_lease_waits_for_all_masters_to_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api:
        run = await api.submit(HELLO_YAML)
        with monkeypatch.context() as upgrading:
            upgrading.setattr(Replica, "command_version", versions.OFFERS_SINCE - 1)
            async with an_agent(api, lease_s=60) as (agent, welcome):
                assert welcome.lease_s == 20
                assert (await api.run(run["id"]))["tasks"][0]["state"] == "queued"
                upgrading.undo()
                await agent.send(wire.AgentHeartbeat(number=1))
                assert not any([isinstance(wire.unpack_message(one.data), wire.Assign) async for one in agent.socket])
        async with an_agent(api, agent.id, lease_s=60) as (agent, welcome):
            assert (welcome.lease_s, (await agent.receive(wire.Assign)).run_id) == (60, run["id"])


async def test_task_shows_its_wait_reason_until_a_step_starts(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit(HELLO_YAML)
        assign = await agent.receive(wire.Assign)
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        waits = c.AttemptWaits(**key, reason="no node can take its pod")
        assert versions.version_of(c.RecordEvents(events=(waits,))) == versions.OFFERS_SINCE
        await agent.report(c.Accepted(**key), waits)
        assert (await api.call("GET", f"/api/v1/runs/{run['id']}/why"))[1]["tasks"][0]["reason"] == waits.reason
        await agent.report(c.AttemptWaits(**key, reason=""), c.StepStarted(**key, step="1"), waits)
        assert (await api.run(run["id"]))["tasks"][0]["reason"] == ""


async def test_image_pull_is_shown_as_wait_reason_after_a_step_starts(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(HELLO_YAML)
        assign = await agent.receive(wire.Assign)
        assert assign.shows_pulls
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        await agent.report(c.Accepted(**key), c.StepStarted(**key, step="1"))
        for reason in ("pulling an image (no data yet): tool", ""):
            waits = c.AttemptWaits(**key, reason=reason, is_pull=True)
            assert versions.version_of(c.RecordEvents(events=(waits,))) == 5
            await agent.report(waits)
            assert (await api.run(run["id"]))["tasks"][0]["reason"] == reason
