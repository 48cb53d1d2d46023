"""A pipeline at the stated limits of tasks and steps starts, however it is submitted."""

import json
from pathlib import Path

import pytest

from pistage import wire
from tests.support.core.definition.large_pipelines import large_pipeline
from tests.support.e2e.processes import until
from tests.support.git.watched import a_watched
from tests.support.master.fakes import Api, a_master, an_agent

pytestmark = pytest.mark.real_clock("plans for seconds in a thread")
by_night = pytest.mark.nightly(__file__)
PATIENT = {"lease": 600}


async def count_tasks(api: Api) -> list[int]:
    _, runs = await api.call("GET", "/api/v1/runs")
    return sorted([len((await api.run(run["id"]))["tasks"]) for run in runs["items"]])


async def test_a_submitted_pipeline_reaches_an_agent(tmp_path: Path) -> None:
    async with a_master(tmp_path, **PATIENT) as api, an_agent(api) as (agent, _):
        await api.submit(large_pipeline())
        assign = await agent.receive(wire.Assign)
        assert [step.script for step in assign.task.steps()] == ["true"] * 5
        assert await count_tasks(api) == [2_000]


@by_night
async def test_one_push_starts_four_large_pipelines(tmp_path: Path) -> None:
    async with a_watched(tmp_path, **PATIENT) as watched:
        watched.tree.commit({f".pistage/{name}.yaml": large_pipeline(name=name, on="push") for name in "abcd"})
        await watched.look()
        assert await count_tasks(watched.api) == [1, *[2_000] * 4]


@by_night
async def test_a_batch_has_three_different_large_plans(tmp_path: Path) -> None:
    batch = {"definition": large_pipeline(), "runs": [{"with": {"part": number}} for number in range(3)]}
    async with a_master(tmp_path, **PATIENT) as api:
        status, answer = await api.call("POST", "/api/v1/runs/batch", json=batch)
        assert status == 201, answer
        assert await count_tasks(api) == [2_000] * 3


@by_night
async def test_a_schedule_starts_a_call_of_a_large_pipeline(tmp_path: Path) -> None:
    caller = {"name": "Caller", "schedule": "*/20 * * * * ?", "tasks": {"all": {"call": "Large"}}}
    async with a_master(tmp_path, **PATIENT) as api:
        assert (await api.call("PUT", "/api/v1/actions/Large", data=large_pipeline(1_999)))[0] == 201
        status, answer = await api.call("POST", "/api/v1/runs", data=json.dumps(caller))
        assert status < 300, answer
        assert set(await until(lambda: count_tasks(api))) == {2_000}
