"""Tests of when the master retires (removes and shuts down) the ephemeral agents used for autoscaling.

A one-task agent is retired after a single task, and others after their `exit_when_idle` time, but only when no task
needs them. The tests use real and fake agents.
"""

import asyncio

import pytest

from pistage import wire
from pistage.agent import idleness
from pistage.agent.service import AgentService
from pistage.agent.session.credential import join_cluster
from pistage.config.services import AgentConfig
from tests.support.e2e.fleets import agents_of, attempts_of
from tests.support.master.backup.clusters import restore, save_snapshot
from tests.support.master.fakes import TOKEN, a_master, an_agent
from tests.support.master.join_tokens import a_line, connected, join, shown

GANG = """
name: Gang
image: busybox
volumes: ['data:/data']
uses: {a: {run: x}, b: {needs: a, approve: true, run: x}}
"""


async def run_agent(directory, token=None, **keys):
    """Run a real agent until it exits by itself."""
    keys |= {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "data_dir": directory}
    async with asyncio.timeout(120):
        settings, token = await join_cluster(AgentConfig.model_validate(keys), token)
        await AgentService(settings, token=token).run()


async def until_checked(api):
    """Wait until the leader has checked once more for agents to retire."""
    async with an_agent(api, runtimes=()) as (agent, _):
        await agent.send(wire.AgentHeartbeat(number=1, is_idle=True))
        assert (await agent.receive(wire.Goodbye)).is_final


@pytest.mark.parametrize("token", [TOKEN, None])
@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_one_task_agent_gets_no_second_task_after_a_restart(tmp_path, token):
    async with a_master(tmp_path / "m", token=token) as api:
        runs = [(await api.submit())["id"] for _ in range(3)]
        line = (await a_line(api, is_once=True, name="one"))["line"]
        for _ in range(2):
            await run_agent(tmp_path / "a", join=line)
            assert sorted([(await api.run(one))["state"] for one in runs]) == ["queued", "queued", "succeeded"]
            assert await agents_of(api) == []
        assert [one["agent_name"] for run_id in runs for one in attempts_of(await api.run(run_id))] == ["one"]


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_retry_needs_another_one_task_agent(tmp_path):
    async with a_master(tmp_path / "m") as api:
        run_id = (await api.submit("name: X\nretry: 1\nrun: test $PISTAGE_ATTEMPT = 2"))["id"]
        line = (await a_line(api, is_once=True, agents=2))["line"]
        for name, state in (("a", "running"), ("b", "succeeded")):
            await run_agent(tmp_path / name, join=line)
            assert (await api.run(run_id))["state"] == state


@pytest.mark.parametrize("is_once", [True, False])
async def test_agent_is_not_retired_while_a_task_needs_its_volumes(tmp_path, is_once):
    agent_id, idle = wire.new_id(), wire.AgentHeartbeat(number=1, is_idle=not is_once)
    async with a_master(tmp_path, lease=600) as api, shown(api, agent_id) as own:
        assert await join(api, await a_line(api, is_once=is_once), agent_id) == 204
        async with connected(own, agent_id) as (agent, _):
            run_id = (await api.submit(GANG))["id"]
            await agent.finish(await agent.receive(wire.Assign))
            if is_once:
                await api.submit()  # for another agent
            await agent.send(idle)
            await until_checked(api)
            assert [one["id"] for one in await agents_of(api)] == [agent_id]
            status, answer = await api.call("POST", f"/api/v1/runs/{run_id}/approve", json={"task": "b"})
            assert status == 200, answer
            await agent.finish(await agent.receive(wire.Assign))
            await agent.send(idle)
            assert (await agent.receive(wire.Goodbye)).is_final
        assert (await api.run(run_id))["state"] == "succeeded"
        assert (await own.call("GET", "/agent/v1/session"))[0] == (410 if is_once else 400)


async def test_restore_retires_a_one_task_agent_that_the_backup_shows_as_unused(tmp_path):
    agent_id = wire.new_id()
    async with a_master(tmp_path / "old", lease=600) as api:
        await join(api, await a_line(api, is_once=True), agent_id)
        await save_snapshot(api, tmp_path / "snapshot")
    restore(tmp_path / "new", tmp_path / "snapshot")
    async with a_master(tmp_path / "new", lease=600) as api, shown(api, agent_id) as own:
        run_id = (await api.submit())["id"]
        async with connected(own, agent_id) as (agent, _):
            assert (await agent.receive(wire.Goodbye)).is_final
        assert not attempts_of(await api.run(run_id))
        assert await agents_of(api) == []


async def test_restore_does_not_revive_a_one_task_join_token(tmp_path):
    async with a_master(tmp_path / "old") as api:
        once, *others = [
            await a_line(api, **grant) for grant in ({"is_once": True}, {"is_once": True, "agents": 9}, {})
        ]
        await save_snapshot(api, tmp_path / "snapshot")
        assert await join(api, once, wire.new_id()) == 204
    restore(tmp_path / "new", tmp_path / "snapshot")
    async with a_master(tmp_path / "new") as api:
        assert [await join(api, line, wire.new_id()) for line in (once, *others)] == [401, 204, 204]


async def test_agent_that_temporarily_refuses_work_is_not_retired(tmp_path):
    agent_id = wire.new_id()
    async with a_master(tmp_path, lease=600) as api, shown(api, agent_id) as own:
        await join(api, await a_line(api, is_once=True), agent_id)
        async with connected(own, agent_id) as (agent, _):
            await agent.send(wire.Leaving(reason="the disk is full"))
        await until_checked(api)
        assert [one["once"] for one in await agents_of(api)] == ["fresh"]


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_exit_when_idle_waits_for_the_running_task(tmp_path):
    async with a_master(tmp_path / "m") as api:
        line = (await a_line(api))["line"]
        for script in ("sleep 4", "true"):
            run_id = (await api.submit(f"name: X\nrun: '{script}'"))["id"]
            await run_agent(tmp_path / "a", join=line, exit_when_idle=0.1)
            assert [one["state"] for one in attempts_of(await api.run(run_id))] == ["succeeded"]
            assert await agents_of(api) == []


async def test_exit_when_idle_also_applies_to_a_rejected_agent(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(idleness, "_ALONE_MIN_S", 0)
    async with a_master(tmp_path / "m") as api:
        await run_agent(tmp_path / "a", "wrong", masters=[api.url], exit_when_idle=0.1)
    assert "no master admitted it" in caplog.text
