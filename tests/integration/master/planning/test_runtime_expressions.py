"""Tests of runtime expressions: templates in a pipeline file that read the outputs of earlier tasks.

The leading master evaluates (resolves) them during the run, and the API shows the results. The tests use a real master
with a fake agent.
"""

from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine import Outcome
from pistage.core.model import Result, State
from pistage.master.consensus.replica import Replica
from pistage.master.planning import runtime_expressions
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent

TEXT = """
name: Values
image: i
uses:
  build:
    outputs: {version: , rows: {type: number}}
    steps: [{run: x}]
  use:
    needs: [build]
    image: 'app:{{ .needs.build.outputs.version }}'
    env: {ROWS: '{{ .needs.build.outputs.rows }}'}
    steps: [{run: x}]
"""
FEATURES = ("workspace", "outputs", "matrix", "release_0_8")


async def end(agent: FakeAgent, assign: wire.Assign, outputs: str = "") -> None:
    await agent.accept(assign)
    about = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
    await agent.report(c.Finished(**about, result=Result(state=State.SUCCEEDED, exit_code=0), outputs=outputs))


def task_of(run: dict[str, Any], name: str) -> dict[str, Any]:
    return next(task for task in run["tasks"] if task["name"] == name)


async def test_task_is_assigned_with_the_outputs_of_its_dependency(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        run = await api.submit(TEXT)
        await end(agent, await agent.receive(wire.Assign), '{"version": "1.0", "rows": 1.50}')
        assign = await agent.receive(wire.Assign)
        assert assign.task.contexts[0].image == "app:1.0"
        assert next(iter(assign.task.steps())).env == {"ROWS": "1.50"}
        await end(agent, assign)
        ended = await api.ended(run["id"])
        assert task_of(ended, "build")["outputs"] == {"version": "1.0", "rows": 1.5}
        assert task_of(ended, "use")["steps"][0]["image"] == "app:1.0"


async def test_next_leader_evaluates_pending_expressions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_service(_: RuntimeExpressionResolver) -> None:
        pass

    with monkeypatch.context() as idle:
        idle.setattr(RuntimeExpressionResolver, "serve", no_service)
        async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
            run = await api.submit(TEXT)
            await end(agent, await agent.receive(wire.Assign), '{"version": "1", "rows": 2}')
            assert task_of(await api.run(run["id"]), "use")["state"] == "pending"
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        assert (await agent.receive(wire.Assign)).task.contexts[0].image == "app:1"


async def test_tasks_that_read_large_outputs_are_resolved_one_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime_expressions, "_OUTPUTS_AT_ONCE", 10)
    commands = []
    propose = Replica.propose

    async def note(self: Replica, command: c.Command) -> Outcome:
        commands.append(command)
        return await propose(self, command)

    monkeypatch.setattr(Replica, "propose", note)
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        await api.submit(f"{TEXT}  too:{TEXT.partition('  use:')[2]}")
        await end(agent, await agent.receive(wire.Assign), '{"version": "1.0", "rows": 1.50}')
        assert {(await agent.receive(wire.Assign)).task.name for _ in range(2)} == {"use", "too"}
    assert [len(one.resolutions) for one in commands if isinstance(one, c.ResolveTasks)] == [1, 1]


async def test_only_the_task_that_reads_too_many_outputs_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "READ_OUTPUTS_CHARS_MAX", 30)
    only_small = """
  also:
    needs: [build, small]
    env: {SMALL: '{{ .needs.small.outputs.x }}'}
    steps: [{run: x}]
  small:
    outputs: [x]
    steps: [{run: x}]
"""
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        run = await api.submit(f"{TEXT}{only_small}")
        for _ in range(2):
            assign = await agent.receive(wire.Assign)
            is_small = assign.task.name == "small"
            await end(agent, assign, '{"x": "1"}' if is_small else '{"version": "1.0", "rows": 1.50000000}')
        last = await agent.receive(wire.Assign)
        assert (last.task.name, next(iter(last.task.steps())).env) == ("also", {"SMALL": "1"})
        await end(agent, last)
        failed = task_of(await api.ended(run["id"]), "use")
    assert failed["state"] == "failed"
    assert failed["reason"].startswith("the tasks whose outputs it reads produced ")


async def test_large_outputs_are_shown_only_when_the_task_is_selected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SHOWN_OUTPUTS_CHARS_MAX", 20)
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        run = await api.submit(TEXT)
        await end(agent, await agent.receive(wire.Assign), '{"version": "1.0", "rows": 2}')
        shown = task_of(await api.run(run["id"]), "build")
        assert (shown["outputs"], shown["has_more_outputs"]) == ({}, True)
        alone = await api.run(f"{run['id']}?task=build")
        assert [(task["name"], task["outputs"]) for task in alone["tasks"]] == [
            ("build", {"version": "1.0", "rows": 2})
        ]
        assert (await api.call("GET", f"/api/v1/runs/{run['id']}?task=none"))[0] == 404


LEGS = """
name: Legs
image: i
retry: 0
uses:
  list:
    outputs: {names: {type: list}}
    steps: [{run: x}]
  each:
    needs: list
    matrix: {name: '{{ .needs.list.outputs.names }}'}
    max_parallel: 1
    steps: [{run: x}]
"""


async def test_next_leader_creates_pending_matrix_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_service(_: RuntimeExpressionResolver) -> None:
        pass

    with monkeypatch.context() as idle:
        idle.setattr(RuntimeExpressionResolver, "serve", no_service)
        async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
            run = await api.submit(LEGS)
            await end(agent, await agent.receive(wire.Assign), '{"names": ["a b", "c"]}')
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        first = await agent.receive(wire.Assign)
        assert (first.task.name, first.matrix) == ("each:a b", {"name": "a b"})
        shown = await api.run(run["id"])
        assert task_of(shown, "each")["state"] == "running"
        assert (task_of(shown, "each:c")["leg_of"], task_of(shown, "each:c")["matrix"]) == ("each", {"name": "c"})
        _, why = await api.call("GET", f"/api/v1/runs/{run['id']}/why")
        reasons = {task["name"]: task["reason"] for task in why["tasks"]}
        assert reasons["each:c"] == "waits for other matrix jobs: at most 1 run at one time"
        assert reasons["each"] == "2 of its matrix jobs have not finished"
        await end(agent, first)
        await end(agent, await agent.receive(wire.Assign))
        assert (await api.ended(run["id"]))["state"] == "succeeded"


async def test_invalid_expression_result_fails_its_task_with_the_reason(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=FEATURES) as (agent, _):
        run = await api.submit(TEXT)
        await end(agent, await agent.receive(wire.Assign), '{"version": "no image", "rows": 2}')
        ended = await api.ended(run["id"])
        assert task_of(ended, "use")["reason"] == "'app:no image' is not a valid image name"
        assert await retried(api, ended) == {"build": "succeeded", "use": "failed"}


async def retried(api: Api, run: dict[str, Any]) -> dict[str, str]:
    """Retry the failed tasks of `run`, and return the final state of each task."""
    status, again = await api.call("POST", f"/api/v1/runs/{run['id']}/retry", json={"failed": True})
    assert status == 201, again
    ended = await api.ended(again["id"])
    return {task["name"]: task["state"] for task in ended["tasks"]}
