"""Tests of how a real master detects unresponsive (fake) agents and takes their tasks away.

An agent that sends no heartbeats is marked lost. If many are silent at once, the leading master first pauses, in case
the fault is its own. Tasks also have deadlines for being accepted and for leaving a drained agent.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.config.services import AgentConfig, MasterConfig
from pistage.core.commands import Accepted, SetAgentDrain, versions
from pistage.core.features import Feature
from pistage.master.agents.failure_detector import patience_s
from pistage.master.consensus.replica import Replica
from tests.support.master.agents.states import states, until_lost
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.virtual_time import CLOCK

CURRENT: dict[str, Any] = {"features": tuple(Feature)}
SHORT = {"lease": 0.5, "heartbeat": 0.1}


def test_loss_timeout_covers_lease_clock_drift_and_kill_time() -> None:
    for lease_s in (0.5, 20.0, 300.0):
        assert patience_s(lease_s) > 1.1 * lease_s + lease_s / 4


async def test_two_silent_agents_are_declared_lost_without_a_pause(tmp_path: Path) -> None:
    async with a_master(tmp_path, **SHORT) as api:
        async with an_agent(api), an_agent(api):
            pass
        assert await until_lost(api, 2) < 2 * patience_s(0.5)


async def test_many_silent_agents_are_declared_lost_only_after_a_pause(tmp_path: Path) -> None:
    async with a_master(tmp_path, **SHORT) as api:
        async with AsyncExitStack() as stack:
            for _ in range(4):
                await stack.enter_async_context(an_agent(api))
        taken = await until_lost(api, 4)
        assert taken > 2 * patience_s(0.5) - 1.0
        replica = api.master.context.replica  # type: ignore[attr-defined]
        async with replica.reader.snapshot() as snapshot:
            assert await snapshot.value("SELECT value FROM meta WHERE key = 'losses_paused_until'") is not None


async def test_agents_that_reconnect_during_the_pause_are_not_lost(tmp_path: Path) -> None:
    async with a_master(tmp_path, **SHORT) as api:
        names = [wire.new_id() for _ in range(4)]
        async with AsyncExitStack() as stack:
            for name in names:
                await stack.enter_async_context(an_agent(api, name))
        await paused(api)
        async with AsyncExitStack() as stack:
            agents = [(await stack.enter_async_context(an_agent(api, name)))[0] for name in names]
            async with asyncio.TaskGroup() as group:
                beats = [group.create_task(agent.beat(0.1)) for agent in agents]
                # Until the pause has ended and the detector has checked again.
                await asyncio.sleep(patience_s(0.5) + 1.5)
                assert await states(api) == ["up"] * 4
                for beat in beats:
                    beat.cancel()


async def paused(api: Api) -> None:
    replica = api.master.context.replica  # type: ignore[attr-defined]
    async with asyncio.timeout(60):
        while True:
            async with replica.reader.snapshot() as snapshot:
                if await snapshot.value("SELECT value FROM meta WHERE key = 'losses_paused_until'"):
                    return
            await asyncio.sleep(0.05)


async def test_tasks_of_a_drained_agent_are_stopped_after_the_grace_period(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await api.submit()
        assign: Any = await agent.receive(wire.Assign)
        await agent.accept(assign)
        replica = api.master.context.replica  # type: ignore[attr-defined]
        command = SetAgentDrain(at=0, agent_id=agent.id, is_draining=True, until=wire.now_ms() - 1)
        await replica.propose(command)
        evict = await agent.receive(wire.Evict)
        assert evict == wire.Evict(attempt_id=assign.attempt_id, reason="its agent was drained")


async def test_attempt_not_accepted_in_time_is_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.agents.failure_detector._ACCEPT_MS", 500)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await api.submit()
        taken: Any = await agent.receive(wire.Assign)
        await agent.accept(taken)
        await api.submit()
        left: Any = await agent.receive(wire.Assign)
        evict = await agent.receive(wire.Evict)
        assert evict == wire.Evict(attempt_id=left.attempt_id, reason="its agent did not accept it in time")


async def running_of(api: Api, run_id: str) -> Any:
    return (await api.call("GET", f"/api/v1/runs/{run_id}/why"))[1]["tasks"][0]["running"]


async def test_silent_agent_gets_no_work_after_20_seconds_but_keeps_what_it_has_accepted(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=None) as api, an_agent(api, is_silent=True, **CURRENT) as (silent, welcome):
        assert welcome.lease_s == 300
        begun = await api.submit()
        await silent.accept(await silent.receive(wire.Assign))
        assert (await running_of(api, begun["id"]))["waits_until"] is None
        heard_at = time.time()
        unbegun = [await api.submit(), await api.submit()]
        first = await silent.receive(wire.Assign)
        await asyncio.sleep(1)
        async with an_agent(api, **CURRENT) as (other, _):
            moved = [await other.receive(wire.Assign), await other.receive(wire.Assign)]
            assert 20 < time.time() - heard_at < 30
            assert {one.run_id for one in moved} == {run["id"] for run in unbegun}  # although they have `retry: 0`
            later = await api.submit()
            assert (await other.receive(wire.Assign)).run_id == later["id"]
        running = await running_of(api, begun["id"])
        waits_s = datetime.fromisoformat(running["waits_until"]).timestamp() - heard_at
        assert (running["attempt"], waits_s) == (1, pytest.approx(patience_s(300), abs=2))
        held = (wire.HeldAttempt(attempt_id=first.attempt_id, run_id=first.run_id, fence=first.fence),)
        async with an_agent(api, silent.id, held=held, **CURRENT) as (back, greeting):
            assert [one.is_kept for one in greeting.verdicts] == [False]
            accepted = Accepted(at=wire.now_ms(), attempt_id=first.attempt_id, fence=first.fence, runtime="docker")
            assert (await back.report(accepted)).refused == (first.attempt_id,)


@pytest.mark.parametrize("older", ["agent", "master"])
async def test_unaccepted_attempt_waits_for_the_lease_during_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, older: str
) -> None:
    async with a_master(tmp_path, lease=60) as api:
        if older == "master":
            monkeypatch.setattr(Replica, "command_version", versions.LONG_LEASE_SINCE - 1)
        features = tuple(one for one in Feature if older == "master" or one is not Feature.RELEASE_0_8)
        async with an_agent(api, features=features) as (agent, welcome):
            assert welcome.lease_s == 60, "a configured lease applies during an upgrade too"
            run = await api.submit()
            await agent.receive(wire.Assign)
        await asyncio.sleep(30)
        running = await running_of(api, run["id"])
        waits_s = datetime.fromisoformat(running["waits_until"]).timestamp() - time.time()
        assert (running["attempt"], waits_s) == (1, pytest.approx(patience_s(60) - 30, abs=3))


async def test_default_lease_grows_once_every_master_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path, lease=None) as api:
        monkeypatch.setattr(Replica, "command_version", versions.LONG_LEASE_SINCE - 1)
        async with an_agent(api) as (agent, welcome):
            assert welcome.lease_s == 20
            monkeypatch.undo()
            began = time.monotonic()
            await agent.send(wire.AgentHeartbeat(number=1))
            await agent.socket.receive()
            assert agent.socket.closed
            assert time.monotonic() - began < 5
        async with an_agent(api, agent.id) as (_, welcome):
            assert welcome.lease_s == 300


async def test_leader_suspects_itself_long_before_the_leases_of_many_silent_agents_end(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=None) as api:
        async with an_agent(api), an_agent(api), an_agent(api):
            pass
        await asyncio.sleep(19)
        await paused(api)  # waits for at most a minute
        assert await states(api) == ["up"] * 3


def test_pods_survive_as_long_as_other_tasks_by_default() -> None:
    assert AgentConfig().kubernetes_lease == MasterConfig().lease


async def test_silent_agent_with_a_long_lease_of_its_own_gets_no_work_after_20_seconds(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=20) as api:
        async with an_agent(api, is_silent=True, lease_s=300, **CURRENT) as (silent, _):
            run = await api.submit()
            await silent.receive(wire.Assign)
            await asyncio.sleep(25)
            async with an_agent(api, **CURRENT) as (other, _):
                assert (await other.receive(wire.Assign)).run_id == run["id"]
        assert await states(api) == ["up"] * 2


async def test_suspensions_of_the_master_neither_count_as_silence_nor_restart_the_wait(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api), an_agent(api):
            pass
        for _ in range(4):
            await asyncio.sleep(patience_s(20) / 5)
            assert await states(api) == ["up"] * 2
            CLOCK.jump(60)
        assert await until_lost(api, 2) < patience_s(20) / 2
