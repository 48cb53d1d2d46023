"""Tests of how a real master dispatches tasks to (fake) agents and tracks them across disconnects and restarts.

A session is one connection of an agent, and starts with its hello message. An attempt is one execution of a task. An
agent that is silent for longer than its lease is marked lost.
"""

import asyncio
import contextlib
from pathlib import Path

import pytest

from pistage import wire
from pistage.background import running
from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.master.consensus.members import Members
from pistage.master.consensus.replica import Replica
from tests.support.master.agents.states import until_lost
from tests.support.master.fakes import HELLO_YAML, FakeAgent, a_master, an_agent, an_info
from tests.support.virtual_time import CLOCK


async def test_run_is_assigned_to_an_agent_and_runs_to_completion(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, welcome):
        assert welcome.epoch == 1 and welcome.live_runs == ()
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        assert (assign.run_id, assign.run_number, assign.number) == (run["id"], 1, 1)
        await agent.accept(assign)
        assert (await api.run(run["id"]))["state"] == "running"
        assert (await agent.print(assign, b"hello\n")).length == 6
        assert (await agent.finish(assign, length=6)).refused == ()
        assert (await agent.receive(wire.Release)).run_id == run["id"]
        ended = await api.ended(run["id"])
        assert ended["state"] == "succeeded"
        assert ended["tasks"][0]["attempts"][0]["steps"][0]["stdout_bytes"] == 6
        assert await api.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, "hello\n")


async def test_a_run_submitted_without_agents_starts_when_one_connects(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await api.submit()
        async with an_agent(api) as (agent, _):
            assert (await agent.receive(wire.Assign)).run_id == run["id"]


async def test_tasks_that_no_agent_can_run_do_not_block_the_queue(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        hopeless = [await api.submit(HELLO_YAML + "agent: gpu=true\n") for _ in range(5)]
        run = await api.submit()
        assert (await agent.receive(wire.Assign)).run_id == run["id"]
        for one in hopeless:
            assert (await api.run(one["id"]))["tasks"][0]["waiting"] == "fake: label gpu=true is missing"


async def test_first_release_agent_gets_no_shared_workspace_task(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api):
        run = await api.submit(HELLO_YAML + "workspace: shared\n")
        waiting = (await api.run(run["id"]))["tasks"][0]["waiting"]
        assert waiting == "fake: runs version 0, which lacks shared workspaces: upgrade it"
        async with an_agent(api, features=("workspace", "telepathy")) as (agent, _):
            assert (await agent.receive(wire.Assign)).task.shares_workspace


async def test_agent_registers_again_after_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api:
        with monkeypatch.context() as upgrading:
            upgrading.setattr(Replica, "command_version", 1)
            async with an_agent(api, features=("workspace",)) as (agent, _):
                await agent.send(wire.AgentHeartbeat(number=1))
                await agent.receive(wire.HeartbeatAck)
                upgrading.undo()
                await agent.send(wire.AgentHeartbeat(number=2))
                async for _ in agent.socket:
                    pass  # until the master closes it
        run = await api.submit(HELLO_YAML + "workspace: shared\n")
        async with an_agent(api, agent.id, features=("workspace",)) as (agent, welcome):
            assert (await agent.receive(wire.Assign)).run_id == run["id"]
            assert welcome.epoch == 1


async def test_heartbeats_are_acknowledged(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await agent.send(wire.AgentHeartbeat(number=3))
        assert (await agent.receive(wire.HeartbeatAck)).number == 3


async def test_an_agent_gets_the_time_and_reports_its_clock_offset(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, welcome):
        await agent.send(wire.AgentHeartbeat(number=1, clock_offset_ms=-7_200_000))
        ack = await agent.receive(wire.HeartbeatAck)
        for answer in (welcome, ack):
            assert answer.heard_at <= answer.answered_at <= wire.now_ms()
        ((shown,),) = [(await api.call("GET", "/api/v1/agents"))[1]["items"]]
        assert shown["clock_offset_ms"] == -7_200_000
        _, metrics = await api.call("GET", "/metrics")
        assert "pistage_agents_clock_offset_max_seconds 7200.0\n" in metrics
        assert "pistage_clock_offset_seconds " in metrics
        assert "pistage_leading 1\n" in metrics
        assert int(metrics.partition("\npistage_disk_free_bytes ")[2].partition("\n")[0]) > 0


async def test_duplicate_agent_id_is_rejected_while_the_first_is_alive(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _), asyncio.TaskGroup() as group:
        answering = group.create_task(agent.socket.receive())  # responds to pings, like a live process
        async with api.session.ws_connect(api.url + "/agent/v1/session") as socket:
            twin = FakeAgent(socket, agent.id)
            await twin.send(wire.Hello(info=an_info(agent.id, "i2")))
            goodbye = await twin.receive(wire.Goodbye)
        assert goodbye.is_taken and "a copy of its data_dir" in goodbye.reason
        answering.cancel()
        ((shown,),) = [(await api.call("GET", "/api/v1/agents"))[1]["items"]]
        assert (shown["epoch"], shown["is_connected"]) == (1, True)


async def test_an_agent_that_does_not_answer_a_ping_is_replaced(tmp_path: Path) -> None:
    async with (
        a_master(tmp_path) as api,
        an_agent(api) as (agent, _),  # as if killed: only its connection remains
        an_agent(api, agent.id, incarnation="i2") as (_, welcome),
    ):
        assert welcome.epoch == 2


async def test_reconnecting_agent_keeps_its_assigned_attempts(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
        held = (
            wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),
            wire.HeldAttempt(attempt_id=wire.new_id(), run_id=run["id"], fence=1),
        )
        async with an_agent(api, agent.id, incarnation="i2", held=held) as (again, welcome):
            assert [verdict.is_kept for verdict in welcome.verdicts] == [True, False]
            assert (welcome.epoch, welcome.live_runs) == (2, (run["id"],))
            await again.finish(assign)
            assert (await api.ended(run["id"]))["state"] == "succeeded"


async def test_an_assignment_that_never_arrived_is_sent_again(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api) as (agent, _):
            await api.submit()
            first = await agent.receive(wire.Assign)
        async with an_agent(api, agent.id) as (again, _):
            assert await again.receive(wire.Assign) == first


async def test_accepted_attempt_missing_after_reconnect_is_retried(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit(HELLO_YAML + "priority: 1\n")
            first = await agent.receive(wire.Assign)
            await agent.accept(first)
        async with an_agent(api, agent.id, incarnation="i2") as (again, _):
            second = await again.receive(wire.Assign)
            assert second.attempt_id != first.attempt_id and second.fence > first.fence
            assert (await again.finish(first)).refused == (first.attempt_id,)
            await again.finish(second)
            ended = await api.ended(run["id"])
            assert [attempt["state"] for attempt in ended["tasks"][0]["attempts"]] == ["lost", "succeeded"]


@pytest.mark.parametrize("features", [(), tuple(Feature)], ids=["older agent", "current agent"])
async def test_accepted_attempt_missing_after_reconnect_is_not_repeated_with_retry_0(
    tmp_path: Path, features: tuple[Feature, ...]
) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api, features=features) as (agent, _):
            run = await api.submit("name: Pay\nimage: busybox\nretry: 0\nrun: pay")
            assign = await agent.receive(wire.Assign)
            assert assign.task.limits_repeats is bool(features)  # an older agent would reject the field
            await agent.report(c.Accepted(at=wire.now_ms(), attempt_id=assign.attempt_id, fence=assign.fence))
        async with an_agent(api, agent.id, incarnation="i2", features=features):
            ended = await api.ended(run["id"])
    assert [attempt["state"] for attempt in ended["tasks"][0]["attempts"]] == ["lost"]


async def test_a_silent_agent_is_lost_after_its_lease(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=3.0, heartbeat=0.1) as api:
        async with an_agent(api) as (agent, _):
            await api.submit()
            await agent.receive(wire.Assign)
        async with an_agent(api) as (other, _), running(other.beat(0.1)):
            assign = await other.receive(wire.Assign)
            assert assign.number == 2
        _, agents = await api.call("GET", "/api/v1/agents")
        assert {item["id"]: item["state"] for item in agents["items"]}[agent.id] == "lost"


async def test_silent_agent_is_lost_even_if_the_master_is_busy(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=0.5, heartbeat=0.1) as api, an_agent(api) as (agent, _):

        async def change_something() -> None:
            while True:
                await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
                CLOCK.jump(0.02)  # time passes, but the master is never idle

        async with running(change_something()):
            assert (await agent.socket.receive(timeout=60)).type.name in {"CLOSE", "CLOSED", "CLOSING"}
            await until_lost(api, 1)


async def test_an_agent_declared_lost_is_disconnected_so_that_it_reconnects(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=0.5, heartbeat=0.1) as api:
        async with an_agent(api) as (agent, _):
            assert (await agent.socket.receive(timeout=60)).type.name in {"CLOSE", "CLOSED", "CLOSING"}
        async with an_agent(api, agent.id) as (again, welcome):
            assert welcome.epoch == 2
            run = await api.submit()
            assert (await again.receive(wire.Assign)).run_id == run["id"]


async def test_master_renews_all_leases_after_it_was_stalled(tmp_path: Path) -> None:
    async with a_master(tmp_path, lease=2.0, heartbeat=0.1) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
        CLOCK.jump(2.5)  # a stall for longer than the lease
        await asyncio.sleep(0.5)  # enough time to declare the agent lost; there is no event to wait for
        held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
        async with an_agent(api, agent.id, held=held) as (_, welcome):
            assert [verdict.is_kept for verdict in welcome.verdicts] == [True]


async def test_cancelled_run_finishes_when_the_agent_confirms(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        status, cancelled = await api.call("POST", f"/api/v1/runs/{run['id']}/cancel?reason=enough")
        assert (status, cancelled["state"], cancelled["is_cancelling"]) == (202, "running", True)
        cancel = await agent.receive(wire.Cancel)
        assert (cancel.attempt_id, cancel.reason) == (assign.attempt_id, "enough")
        result = Result(state=State.CANCELLED, reason="enough")
        await agent.report(
            c.Finished(at=wire.now_ms(), attempt_id=assign.attempt_id, fence=assign.fence, result=result)
        )
        ended = await api.ended(run["id"])
        assert (ended["state"], ended["reason"]) == ("cancelled", "enough")


async def test_a_missed_cancellation_is_sent_when_the_agent_reconnects(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
        async with an_agent(api, agent.id, held=held) as (again, _):
            assert (await again.receive(wire.Cancel)).attempt_id == assign.attempt_id


async def test_agent_cannot_report_on_another_agents_attempt(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        async with an_agent(api) as (thief, _):
            assert (await thief.finish(assign)).refused == (assign.attempt_id,)
            frame = wire.OutputFrame(attempt_id=assign.attempt_id, step="1", stream=1, offset=0, at=1, data=b"forged")
            await thief.send(frame)
            refused = await thief.receive(wire.OutputRefused)
            assert refused.is_final
        assert (await api.run(run["id"]))["state"] == "running"
        assert await api.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, "")


async def test_log_output_of_a_finished_attempt_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"all of it\n")
        await agent.finish(assign, length=10)
        async with an_agent(api, agent.id) as (again, _):
            for one in (agent, again):
                frame = wire.OutputFrame(
                    attempt_id=assign.attempt_id, step="1", stream=1, offset=10, at=1, data=b"and more"
                )
                with contextlib.suppress(ConnectionError):  # the older session is closed
                    await one.send(frame)
            assert (await again.receive(wire.OutputRefused)).is_final
            assert (await again.finish(assign, length=10)).refused == ()  # a repeated report is accepted
        assert await api.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, "all of it\n")


async def test_new_agent_session_replaces_the_old_session(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (old, _), an_agent(api, old.id) as (new, _):
        closed = await old.socket.receive(timeout=60)
        assert closed.type.name in {"CLOSE", "CLOSED", "CLOSING"}
        run = await api.submit()
        assert (await new.receive(wire.Assign)).run_id == run["id"]


async def test_running_and_queued_runs_survive_a_master_restart(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        waiting = await api.submit("name: Later\nimage: busybox\nrun: 'true'\nagent: gpu=true\n")
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"one\n")
    async with a_master(tmp_path) as api:
        held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
        async with an_agent(api, agent.id, held=held) as (again, welcome):
            assert [verdict.is_kept for verdict in welcome.verdicts] == [True]
            assert (await again.print(assign, b"", 0)).length == 4
            await again.print(assign, b"two\n", 4)
            await again.finish(assign, length=8)
            assert (await api.ended(run["id"]))["state"] == "succeeded"
            assert await api.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, "one\ntwo\n")
            still = await api.run(waiting["id"])
            assert (still["state"], still["tasks"][0]["waiting"]) == ("queued", "fake: label gpu=true is missing")


@pytest.mark.parametrize("raw", [b"", b"\xc1", wire.pack_value([1]), wire.pack_value(["hello", {}])])
async def test_invalid_hello_is_rejected_with_a_reason(tmp_path: Path, raw: bytes) -> None:
    async with a_master(tmp_path) as api, api.session.ws_connect(api.url + "/agent/v1/session") as socket:
        await socket.send_bytes(raw)
        goodbye = wire.unpack_message(await socket.receive_bytes(timeout=60))
        assert isinstance(goodbye, wire.Goodbye) and goodbye.reason


async def test_cancellation_right_after_a_leader_change_reaches_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api, an_agent(api, "a" * 26) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
    may_decide, found, calls = asyncio.Event(), Members.found_cluster, []

    async def late(members: Members) -> None:
        calls.append(members)
        if len(calls) == 2:  # the first call happens before the master accepts requests
            await may_decide.wait()
        await found(members)

    monkeypatch.setattr(Members, "found_cluster", late)
    held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
    async with a_master(tmp_path) as api, an_agent(api, "a" * 26, held=held) as (agent, welcome):
        assert welcome.verdicts[0].is_kept and len(calls) == 2
        assert (await api.call("POST", f"/api/v1/runs/{run['id']}/cancel"))[0] == 202
        may_decide.set()
        assert (await agent.receive(wire.Cancel)).attempt_id == assign.attempt_id
