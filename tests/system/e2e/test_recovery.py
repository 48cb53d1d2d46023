"""End-to-end tests of masters and agents killed during a step: nothing is lost, runs twice or is left behind."""

import hashlib
import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.counting import COUNTING, counted, let_end, let_go
from tests.support.e2e.fleets import the_engine
from tests.support.e2e.processes import a_cluster, ended, has_agent, output_of, until
from tests.support.e2e.progress import attempts_of, nothing_left, printed

pytestmark = [pytest.mark.engine]

BASE = {"name": "Counting", "image": "busybox", "retry": 0}
OWN_PROCESS = json.dumps(BASE | {"run": COUNTING})
SHARED_CONTEXT = json.dumps(
    {"name": "Counting", "retry": 0, "uses": {"main": [{"run": "true", "image": "busybox"}, {"run": COUNTING}]}}
)


def assert_whole(run: dict[str, Any], output: bytes) -> None:
    assert run["state"] == "succeeded", run
    (attempt,) = attempts_of(run)
    step = attempt["steps"][-1]
    assert output == counted(output)
    assert (step["stdout_bytes"], step["stdout_sha256"]) == (len(output), hashlib.sha256(output).hexdigest())


@pytest.mark.by_day(SHARED_CONTEXT)
@pytest.mark.parametrize("definition", [OWN_PROCESS, SHARED_CONTEXT], ids=["own process", "shared context"])
async def test_a_master_killed_while_a_step_prints_loses_nothing(tmp_path: Path, engine: Any, definition: str) -> None:
    async with a_cluster(tmp_path) as (owned, api), the_engine(engine.socket) as docker:
        run = await api.submit(definition)
        for lines in (5, 15):
            await printed(api, run["id"], lines)
            owned.kill("master")
            owned.start_master()  # the step continues to print meanwhile
            await until(lambda: has_agent(api))
        await let_go(docker, run["id"])
        done = await ended(api, run["id"])
        assert_whole(done, await output_of(api, run["id"]))
        await nothing_left(engine)


@pytest.mark.parametrize("definition", [OWN_PROCESS, SHARED_CONTEXT], ids=["own process", "shared context"])
@pytest.mark.nightly("tests/system/agent/test_crash.py")
async def test_agent_killed_while_a_step_prints_reattaches_to_the_step(
    tmp_path: Path, engine: Any, definition: str
) -> None:
    async with a_cluster(tmp_path) as (owned, api), the_engine(engine.socket) as docker:
        run = await api.submit(definition)
        for lines in (5, 15):
            await printed(api, run["id"], lines)
            owned.kill("agent")
            owned.start_agent()
        await let_go(docker, run["id"])
        done = await ended(api, run["id"])
        assert_whole(done, await output_of(api, run["id"]))
        await nothing_left(engine)


async def test_killing_master_and_agent_together_loses_nothing(tmp_path: Path, engine: Any) -> None:
    async with a_cluster(tmp_path) as (owned, api), the_engine(engine.socket) as docker:
        run = await api.submit(OWN_PROCESS)
        await printed(api, run["id"], 5)
        owned.kill("agent")
        owned.kill("master")
        owned.start_agent()
        owned.start_master()
        await printed(api, run["id"], 15)
        await let_go(docker, run["id"])
        done = await ended(api, run["id"])
        assert_whole(done, await output_of(api, run["id"]))
        await nothing_left(engine)


@pytest.mark.nightly("tests/system/agent/test_crash.py")
async def test_step_that_exited_while_its_agent_was_down_is_not_rerun(tmp_path: Path, engine: Any) -> None:
    async with a_cluster(tmp_path) as (owned, api), the_engine(engine.socket) as docker:
        run = await api.submit(json.dumps(BASE | {"run": f"{COUNTING}; exit 7"}))
        await printed(api, run["id"], 1)
        owned.kill("agent")
        await let_end(docker, run["id"])
        owned.start_agent()
        done = await ended(api, run["id"])
        (attempt,) = attempts_of(done)
        assert (done["state"], attempt["exit_code"]) == ("failed", 7)
        output = await output_of(api, run["id"])
        assert output == counted(output)
        await nothing_left(engine)


async def test_cancel_while_the_agent_is_down_takes_effect_on_restart(tmp_path: Path, engine: Any) -> None:
    async with a_cluster(tmp_path, agent_flags=("--stop-grace", "1s")) as (owned, api):
        run = await api.submit(OWN_PROCESS)
        await printed(api, run["id"], 2)
        owned.kill("agent")
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        owned.start_agent("--stop-grace", "1s")
        done = await ended(api, run["id"])
        assert done["state"] == "cancelled"
        await nothing_left(engine)


@pytest.mark.nightly("tests/system/agent/test_crash.py")
async def test_containers_survive_a_graceful_agent_restart(tmp_path: Path, engine: Any) -> None:
    async with a_cluster(tmp_path) as (owned, api), the_engine(engine.socket) as docker:
        run = await api.submit(OWN_PROCESS)
        await printed(api, run["id"], 5)
        assert owned.kill("agent", signal.SIGTERM) == 0
        owned.start_agent()
        await let_go(docker, run["id"])
        done = await ended(api, run["id"])
        assert_whole(done, await output_of(api, run["id"]))
