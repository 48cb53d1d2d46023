"""The master assigns a task only to agents that support its features, regardless of the order in which tasks and old or
new (fake) agents arrive.
"""

import asyncio
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.features import Feature
from pistage.master.consensus.members import Members
from tests.support.master.fakes import HELLO_YAML, a_master, an_agent

#: For each feature that the first release lacks, the task keys that require it.
NEWER = {
    "secrets": "secrets: {KEY: key}, run: x",
    "artifacts": "artifacts: {a: a}, run: x",
    "outputs": "outputs: [a], run: x",
    "matrix": "matrix: {a: [1]}, run: x",
    "may_fail": "steps: [{run: x, may_fail: true}]",
    "retry.on": "steps: [{run: x, retry: {limit: 1, on: [oom]}}]",
    "cleanup_timeout": "cleanup_timeout: 1h, run: x",
}


def asking_for(what: str) -> str:
    return f"name: Newer\nimage: busybox\nuses: {{main: {{{NEWER[what]}}}}}\n"


@pytest.mark.parametrize("is_plain_first", [True, False])
async def test_old_agent_gets_only_tasks_without_newer_features(tmp_path: Path, is_plain_first: bool) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (old, _):
        if is_plain_first:
            await api.submit(HELLO_YAML)
            assert (await old.receive(wire.Assign)).run_name == "Hello"
        newer = [await api.submit(asking_for(what)) for what in NEWER]
        await api.submit(HELLO_YAML)
        assert (await old.receive(wire.Assign)).run_name == "Hello"
        async with an_agent(api, features=tuple(Feature)) as (new, _):
            assert {(await new.receive(wire.Assign)).run_id for _ in newer} == {run["id"] for run in newer}


async def test_downgraded_agent_is_not_sent_an_unsupported_assignment(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            run = await api.submit(asking_for("artifacts"))
            await agent.receive(wire.Assign)
        async with an_agent(api, agent.id, incarnation="i2") as (older, _):
            await api.submit(HELLO_YAML)
            assert (await older.receive(wire.Assign)).run_name == "Hello"
        [attempt] = (await api.run(run["id"]))["tasks"][0]["attempts"]
        assert (attempt["state"], "lacks artifacts and caches" in attempt["reason"]) == ("lost", True)


async def test_agent_connecting_during_bootstrap_keeps_its_features(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead = Members.lead

    async def lead_slowly(members: Members) -> None:
        await asyncio.sleep(0.3)  # as if the other masters had not reported their versions yet
        await lead(members)

    monkeypatch.setattr(Members, "found_cluster", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(Members, "lead", lead_slowly)
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(asking_for("outputs"))
        assert (await agent.receive(wire.Assign)).run_id == run["id"]
