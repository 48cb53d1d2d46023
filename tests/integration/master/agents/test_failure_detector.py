"""Tests of how a real master detects unresponsive (fake) agents and takes their tasks away.

An agent that sends no heartbeats is marked lost. If many are silent at once, the leading master first pauses, in case
the fault is its own. Tasks also have deadlines for being accepted and for leaving a drained agent.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.commands import SetAgentDrain
from pistage.master.agents.failure_detector import patience_s
from tests.support.master.agents.states import states, until_lost
from tests.support.master.fakes import Api, a_master, an_agent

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
