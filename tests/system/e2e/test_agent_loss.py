"""End-to-end tests of agents that die while their containers run.

An agent that restarts promptly reattaches to the containers. Otherwise, the tasks are retried on another agent.
"""

from __future__ import annotations

import asyncio
import hashlib
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.commands import Finished
from pistage.core.model import Result, State
from tests.support import nightly
from tests.support.e2e.counting import COUNTING, counted, let_end
from tests.support.e2e.fleets import (
    EngineClient,
    Fleet,
    a_fleet,
    all_ended,
    attempts_of,
    connected,
    submit_batch,
    the_engine,
)
from tests.support.e2e.processes import output_of, until
from tests.support.e2e.retries import AFTER_LOSSES
from tests.support.master.fakes import Api, an_agent

pytestmark = [pytest.mark.engine]

COUNT = nightly.seeds(4, 10)
SLOTS = ("--slots", str(COUNT), "--cpus", "8", "--memory", "4Gi", "--stop-grace", "1s")
#: Long enough for a live agent to start this many containers on a slow machine.
LEASE = "10s"
COUNTS = {"name": "Counting", "image": "busybox", "retry": AFTER_LOSSES, "run": COUNTING}
#: The first attempt waits until the test releases it. Later attempts finish immediately.
STAYING = COUNTS | {"run": f"[ $PISTAGE_ATTEMPT = 1 ] || exec echo again; {COUNTING}"}


@pytest.mark.nightly("tests/system/agent/test_crash.py")
async def test_restarted_agent_reattaches_to_all_containers_and_runs_none_twice(tmp_path: Path, engine: Any) -> None:
    async with (
        a_fleet(tmp_path, socket=engine.socket) as (fleet, api),
        the_engine(engine.socket, is_followed=True) as docker,
    ):
        fleet.start_agent(*SLOTS, name="d1", runtime="docker")
        await connected(api, "d1")
        run_ids = await submit_batch(api, COUNTS, [{}] * COUNT)

        def happened(action: str) -> list[str]:
            return docker.happened(action, "pistage.cluster", fleet.cluster_id)

        # The others are only created, only assigned, or still queued.
        await until(lambda: len(happened("start")) > COUNT // 3)
        fleet.kill("d1")
        fleet.again("d1")
        await until(lambda: len(happened("start")) == COUNT)
        fleet.start_agent(*SLOTS, name="d2", runtime="docker")  # a second agent has capacity for retries
        await connected(api, "d2")
        await let_end(docker, *run_ids[:2])
        fleet.kill("d1")
        await let_end(docker, *run_ids[2:5])  # while the agent is down
        fleet.again("d1")
        await connected(api, "d1")
        await let_end(docker, *run_ids[5:])
        containers = set[str]()
        for run in await all_ended(api, run_ids):
            (attempt,) = attempts_of(run)
            (step,) = attempt["steps"]
            output = await output_of(api, run["id"])
            assert output == counted(output)
            assert (run["state"], attempt["number"], attempt["agent_name"]) == ("succeeded", 1, "d1"), run
            assert (step["stdout_bytes"], step["stdout_sha256"]) == (len(output), hashlib.sha256(output).hexdigest())
            containers.add(step["container"])
        assert len(containers) == COUNT
        await until(lambda: len(happened("destroy")) == COUNT)  # the engine's last event for a container
        for action in ("create", "start", "die"):
            assert sorted(Counter(happened(action)).values()) == [1] * COUNT, action
        await none_left(docker, fleet.cluster_id)


async def test_tasks_of_a_dead_agent_are_retried_and_its_results_rejected(tmp_path: Path, engine: Any) -> None:
    flags = ("--lease", LEASE, "--heartbeat", "500ms")
    async with (
        a_fleet(tmp_path, master_flags=flags, socket=engine.socket) as (fleet, api),
        the_engine(engine.socket, is_followed=True) as docker,
        foreign_containers(docker, fleet) as foreign,
    ):
        fleet.start_agent(*SLOTS, name="d1", runtime="docker")
        await connected(api, "d1")
        dead = fleet.agent_id("d1")
        run_ids = await submit_batch(api, STAYING, [{}] * COUNT)
        await until(lambda: len(docker.happened("start", "pistage.agent", dead)) == COUNT)
        fleet.kill("d1")
        await let_end(docker, *run_ids[::2])  # before or after their agent is declared lost; the others continue
        # On the same engine, this agent would remove them as orphans.
        fleet.start_agent(*SLOTS, name="d2", runtime="host")
        runs = await all_ended(api, run_ids)
        for run in runs:
            first, second = attempts_of(run)
            assert (first["state"], first["failure"], first["agent_name"]) == ("lost", "lost", "d1"), first
            assert (run["state"], second["state"], second["agent_name"]) == ("succeeded", "succeeded", "d2"), second
            assert second["fence"] > first["fence"]
        here = await docker.containers(f"pistage.agent={dead}")
        alive = {one["Names"][0][1:] for one in here if one["State"] == "running"}
        assert (len(here), len(alive)) == (COUNT, COUNT // 2), "half of them run on without their agent"

        refused = await late_results(api, dead, runs)
        assert refused == {attempts_of(run)[0]["id"] for run in runs}

        fleet.again("d1")
        await none_left(docker, fleet.cluster_id)
        await until(lambda: len(set(docker.happened("destroy", "pistage.agent", dead))) == COUNT)
        assert alive <= set(docker.happened("kill", "pistage.agent", dead))
        assert fleet.log_of("d1").count(" abandoned: ") == COUNT
        await connected(api, "d1", "d2")
        assert [await api.run(run_id) | {"applied_index": 0} for run_id in run_ids] == [
            run | {"applied_index": 0} for run in runs
        ]
        assert {one["Id"] for one in await docker.containers("tests.foreign") if one["State"] == "running"} == foreign
        (again,) = await all_ended(api, await submit_batch(api, COUNTS | {"run": "echo again"}, [{}]))
        assert again["state"] == "succeeded"


@pytest.mark.nightly("tests/system/agent/session/test_lease.py")
async def test_agent_suspended_beyond_its_lease_abandons_reassigned_tasks(tmp_path: Path, engine: Any) -> None:
    flags = ("--lease", LEASE, "--heartbeat", "500ms")
    async with (
        a_fleet(tmp_path, master_flags=flags, socket=engine.socket) as (fleet, api),
        the_engine(engine.socket, is_followed=True) as docker,
    ):
        fleet.start_agent(*SLOTS, name="d1", runtime="docker")
        await connected(api, "d1")
        still = fleet.agent_id("d1")
        run_ids = await submit_batch(api, STAYING, [{}] * COUNT)
        await until(lambda: len(docker.happened("start", "pistage.agent", still)) == COUNT)
        with stopped(fleet.running["d1"]):
            fleet.start_agent(*SLOTS, name="d2", runtime="docker")
            await let_end(docker, *run_ids[::2])  # the suspended agent will have results to report
            runs = await all_ended(api, run_ids)
        await none_left(docker, fleet.cluster_id)
        await connected(api, "d1", "d2")
        for run in runs:
            first, second = attempts_of(run)
            assert (first["state"], first["agent_name"], second["agent_name"]) == ("lost", "d1", "d2"), run
            assert (run["state"], await api.run(run["id"]) | {"applied_index": 0}) == (
                "succeeded",
                run | {"applied_index": 0},
            )


async def test_drained_task_is_removed_before_it_starts_elsewhere(tmp_path: Path, engine: Any) -> None:
    async with (
        a_fleet(tmp_path, socket=engine.socket) as (fleet, api),
        the_engine(engine.socket, is_followed=True) as docker,
    ):
        fleet.start_agent(*SLOTS, name="d1", runtime="docker")
        await connected(api, "d1")
        run_ids = await submit_batch(api, STAYING, [{}] * 4)
        await until(lambda: len(docker.happened("start", "pistage.agent", fleet.agent_id("d1"))) == 4)
        fleet.start_agent(*SLOTS, name="d2", runtime="docker")
        await connected(api, "d2")
        drain = f"/api/v1/agents/{fleet.agent_id('d1')}/drain"
        await api.call("POST", drain, json={"deadline_s": 600})
        await let_end(docker, *run_ids[:1])
        await all_ended(api, run_ids[:1])
        await api.call("POST", drain, json={"deadline_s": 1})
        short, *others = await all_ended(api, run_ids)
        assert [attempt["agent_name"] for attempt in attempts_of(short)] == ["d1"], "it had the time to end"
        for run in others:
            first, second = attempts_of(run)
            assert (first["state"], first["reason"]) == ("lost", "its agent was drained"), run
            assert (run["state"], second["agent_name"], second["fence"] > first["fence"]) == ("succeeded", "d2", True)
            gone = docker.time_of("destroy", "pistage.attempt", first["id"])
            assert gone < docker.time_of("create", "pistage.attempt", second["id"])
        await none_left(docker, fleet.cluster_id)


@contextmanager
def stopped(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Pause the process, as if its machine were suspended."""
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


async def late_results(api: Api, agent_id: str, runs: list[dict[str, Any]]) -> set[str]:
    """Report, as the lost agent, that each first attempt succeeded, and return the IDs of the rejected attempts."""
    at = wire.now_ms()
    result = Result(state=State.SUCCEEDED, exit_code=0)
    async with an_agent(api, agent_id, incarnation="late") as (ghost, _):
        firsts = [attempts_of(run)[0] for run in runs]
        events = [Finished(at=at, attempt_id=one["id"], fence=one["fence"], result=result) for one in firsts]
        return set((await ghost.report(*events)).refused)


class foreign_containers:  # noqa: N801 - used as a context manager
    """A context manager that starts unrelated containers with labels similar to Pistage's, and returns their IDs."""

    def __init__(self, docker: EngineClient, fleet: Fleet) -> None:
        self._docker = docker
        ours = {"pistage.run": "r", "pistage.attempt": "a", "pistage.fence": "1"}
        other = wire.new_id()
        self._labels: list[dict[str, str]] = [
            {},
            {"pistage": "yes", "com.pistage.cluster": fleet.cluster_id},
            ours | {"pistage.cluster": other, "pistage.agent": other},
            ours | {"pistage.agent": other},
        ]
        self._ids: set[str] = set()

    async def __aenter__(self) -> set[str]:
        for labels in self._labels:
            body = {"Image": "busybox", "Cmd": ["sleep", "600"], "Labels": labels | {"tests.foreign": "1"}}
            made = await self._docker.call("POST", "/containers/create?name=pistage-" + wire.new_id(), body)
            self._ids.add(made["Id"])
            await self._docker.call("POST", f"/containers/{made['Id']}/start")
        return self._ids

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(self._docker.call("DELETE", f"/containers/{one}?force=1") for one in self._ids))


async def none_left(docker: EngineClient, cluster_id: str) -> None:
    """Wait until the engine has no container of the cluster. Agents remove them just after their runs finish."""

    async def is_clean() -> bool:
        return not await docker.containers(f"pistage.cluster={cluster_id}")

    await until(is_clean)
