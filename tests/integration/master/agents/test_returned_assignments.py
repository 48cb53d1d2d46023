"""Tests of fake agents that hand an assigned task back to the master before it has started.

The task then moves to another agent without using up a retry.
"""

import json
import os

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.scheduler import decision, recalls
from pistage.core.wording import LOW_DISK
from pistage.master.traces.spans import load_spans
from tests.support import program
from tests.support.master.backup.clusters import context_of
from tests.support.master.fakes import TOKEN, a_master, an_agent
from tests.support.master.join_tokens import a_line, connected, join, shown

NO_RETRY = "name: X\nimage: busybox\nretry: {limit: 0, on: [failure]}\n"
ONE = NO_RETRY + "run: x"
GANG = NO_RETRY + "volumes: ['data:/data']\nuses: {a: {run: x}, b: {needs: a, run: x}}"
LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="moved")
REFUSED = Result(state=State.FAILED, failure=FailureClass.REFUSED, reason="not here")


def about(assign):
    return {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}


async def give_back(agent, assign, result):
    await agent.report(c.Finished(**about(assign), result=result, is_returned=True))


@pytest.mark.parametrize(("text", "tasks"), [(ONE, 1), (GANG, 2)])
async def test_waiting_task_is_moved_to_another_agent_with_capacity(tmp_path, monkeypatch, text, tasks):
    monkeypatch.setattr(recalls, "RECALL_AFTER_MS", 0)
    async with a_master(tmp_path, lease=600) as api, an_agent(api, features=tuple(Feature)) as (first, _):
        run_id = (await api.submit(text))["id"]
        assign = await first.receive(wire.Assign)
        await first.report(c.Accepted(**about(assign)), c.AttemptWaits(**about(assign), reason="no node"))
        run = await api.run(run_id)
        assert (run["tasks"][0]["state"], run["tasks"][0]["waiting"]) == ("queued", "no node")
        assert run["task_counts"]["queued"] == 1 and "running" not in run["task_counts"]
        assert (await api.call("GET", f"/api/v1/runs/{run_id}/why"))[1]["tasks"][0]["state"] == "queued"
        assert (await api.call("GET", "/api/v1/demand"))[1]["tasks"] == 1
        async with an_agent(api) as (second, _):
            assert (await first.receive(wire.Recall)).attempt_id == assign.attempt_id
            await give_back(first, assign, LOST)
            for _ in range(tasks):
                await second.finish(await second.receive(wire.Assign))
            assert (await api.ended(run_id))["state"] == "succeeded"


async def test_task_fails_once_every_matching_agent_has_refused_it(tmp_path):
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (first, _):
        run_id = (await api.submit(ONE))["id"]
        assign = await first.receive(wire.Assign)
        async with an_agent(api) as (second, _), an_agent(api, runtimes=("host",)):
            await give_back(first, assign, REFUSED)
            await give_back(second, await second.receive(wire.Assign), REFUSED)
            run = await api.ended(run_id)
    assert run["state"] == "failed" and "not here" in run["reason"]
    assert [one["agent_id"] for one in run["tasks"][0]["attempts"]] == [first.id, second.id]


async def test_refused_task_fails_if_the_only_other_agent_is_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(decision, "_KEEP_LOOK_EVERY_MS", 0)
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (first, _):
        run_id = (await api.submit(ONE))["id"]
        assign = await first.receive(wire.Assign)
        async with an_agent(api) as (second, _):
            await give_back(first, assign, REFUSED)
            assign = await second.receive(wire.Assign)
            await second.send(wire.Leaving(reason=wire.STOPPING))
            await give_back(second, assign, LOST)
        await api.call("DELETE", f"/api/v1/agents/{second.id}")
        await give_back(first, await first.receive(wire.Assign), REFUSED)
        assert (await api.ended(run_id))["state"] == "failed"


async def test_refused_task_does_not_move_away_from_its_runs_volumes(tmp_path):
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (first, _):
        run_id = (await api.submit(GANG))["id"]
        await first.finish(await first.receive(wire.Assign))
        async with an_agent(api):
            await give_back(first, await first.receive(wire.Assign), REFUSED)
            assert (await api.ended(run_id))["state"] == "failed"


async def test_returned_attempt_is_shown_as_moved_not_failed(tmp_path):
    agent_id = wire.new_id()
    async with a_master(tmp_path, lease=600) as api, shown(api, agent_id) as own:
        run_id = (await api.submit(ONE))["id"]
        await join(api, await a_line(api, is_once=True), agent_id)
        async with connected(own, agent_id, "gone") as (first, _):
            await give_back(first, await first.receive(wire.Assign), LOST)
            await first.receive(wire.Goodbye)
        async with an_agent(api) as (second, _):
            await second.finish(await second.receive(wire.Assign))
        assert [one["is_returned"] for one in (await api.ended(run_id))["tasks"][0]["attempts"]] == [True, False]
        for words, said in ((["show", run_id], "on gone  moved"), (["why", f"{run_id}/main"], "on gone: moved")):
            _, out, err = await program.call(words, os.environ | {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN})
            assert said in out.decode(), err
        reader = context_of(api).replica.reader
        spans = {one.name: one.attributes async for one in load_spans(reader, run_id, lambda *_: api.url)}
    assert not any("error.type" in one for one in spans.values())
    assert (spans["attempt 1"]["pistage.attempt.result"], spans["attempt 1"]["cicd.worker.name"]) == ("moved", "gone")


@pytest.mark.parametrize("are_both_refused", [True, False])
async def test_parallel_tasks_sharing_a_volume_move_only_if_the_agent_refuses_all(tmp_path, are_both_refused):
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (first, _):
        run_id = (await api.submit(GANG.replace("needs: a, ", "")))["id"]
        one, other = [await first.receive(wire.Assign) for _ in range(2)]
        async with an_agent(api) as (second, _):
            if are_both_refused:
                await first.report(*(c.Finished(**about(it), result=REFUSED, is_returned=True) for it in (one, other)))
                for _ in range(2):
                    await second.finish(await second.receive(wire.Assign))
            else:
                await give_back(first, one, REFUSED)
                await first.finish(other)
                await give_back(first, await first.receive(wire.Assign), REFUSED)
            assert (await api.ended(run_id))["state"] == ("succeeded" if are_both_refused else "failed")


async def test_started_task_cannot_be_handed_back(tmp_path):
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (agent, _):
        run_id = (await api.submit(ONE))["id"]
        await agent.accept(assign := await agent.receive(wire.Assign))
        await give_back(agent, assign, LOST)
        assert (await api.ended(run_id))["state"] == "lost"


async def test_task_handed_back_too_often_is_marked_lost(tmp_path):
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (agent, _):
        run_id = (await api.submit(ONE))["id"]
        for _ in range(21):
            await give_back(agent, await agent.receive(wire.Assign), LOST)
        assert (await api.ended(run_id))["state"] == "lost"


FILL, USE = {"run": "x", "volumes": ["data:/data"]}, {"run": "x", "needs": "a"}


@pytest.mark.parametrize("tasks", [{"a": FILL}, {"a": FILL, "b": USE}], ids=["its retry", "a task without volumes"])
async def test_agent_low_on_disk_finishes_the_run_whose_volume_it_holds(tmp_path, monkeypatch, tasks):
    monkeypatch.setattr(decision, "_KEEP_LOOK_EVERY_MS", 0)
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (agent, _):
        run_id = (await api.submit(json.dumps({"name": "X", "image": "busybox", "uses": tasks})))["id"]
        assign = await agent.receive(wire.Assign)
        await agent.send(wire.Leaving(reason=LOW_DISK))
        await (agent.finish(assign) if "b" in tasks else agent.report(c.Finished(**about(assign), result=LOST)))
        await agent.finish(await agent.receive(wire.Assign))
        assert (await api.ended(run_id))["state"] == "succeeded"


async def test_agent_low_on_disk_gets_no_task_that_can_run_elsewhere(tmp_path, monkeypatch):
    monkeypatch.setattr(decision, "_KEEP_LOOK_EVERY_MS", 0)
    async with a_master(tmp_path, lease=600) as api, an_agent(api) as (short, _):
        runs = [await api.submit(json.dumps({"name": name, "image": "busybox", "uses": {"a": FILL}})) for name in "XY"]
        assigns = {one.run_id: one for one in [await short.receive(wire.Assign) for _ in runs]}
        returned, begun = (assigns[run["id"]] for run in runs)
        await short.send(wire.Leaving(reason=LOW_DISK))
        await give_back(short, returned, LOST)
        async with an_agent(api) as (other, _):
            await other.finish(await other.receive(wire.Assign))
            await short.report(c.Finished(**about(begun), result=LOST))
            await other.finish(await other.receive(wire.Assign))
            for run in runs:
                attempts = (await api.ended(run["id"]))["tasks"][0]["attempts"]
                assert [one["agent_id"] for one in attempts] == [short.id, other.id]
