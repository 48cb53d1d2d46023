"""End-to-end tests of assigning tasks to agents ("placement").

They cover tasks that no agent can run, agents that join later, and agents that drain (finish their tasks and take no
more) or shut down.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.fleets import Fleet, a_fleet, all_ended, attempts_of, connected
from tests.support.e2e.processes import until
from tests.support.e2e.retries import AFTER_LOSSES
from tests.support.master.fakes import Api

_CONNECTED = re.compile(r"^(\S+ \S+) INFO \S+ master=\S+ epoch=\d+ connected$", re.MULTILINE)


def task(script: str, **keys: Any) -> str:
    return json.dumps({"name": "Task", "image": "busybox", "run": script, "retry": AFTER_LOSSES, **keys})


def until_made(file: Path) -> str:
    """Return a script that exits once the file exists."""
    return f"until [ -e '{file}' ]; do sleep 0.05; done"


@asynccontextmanager
async def two_agents(directory: Path, *flags: str) -> AsyncIterator[tuple[Fleet, Api]]:
    async with a_fleet(directory) as (fleet, api):
        for name in ("a1", "a2"):
            fleet.start_agent("--memory", "4Gi", "--cpus", "4", "--labels", f"me={name}", *flags, name=name)
        await connected(api, "a1", "a2")
        yield fleet, api


async def test_task_too_large_for_any_agent_is_reported_immediately(tmp_path: Path) -> None:
    async with two_agents(tmp_path) as (fleet, api):
        (tmp_path / "large.yaml").write_text(task("true", resources={"memory": "8Gi"}))
        code, _, told = await fleet.cli("run", "--wait", "large.yaml")
        assert code == 6, told
        assert "has 4.0 GiB of memory, 8.0 requested" in told.decode() and "cannot be placed" in told.decode()

        run = await api.submit(task("true", resources={"memory": "8Gi"}))
        explained = await until(lambda: unplaceable(api, run["id"]))
        assert "has 4.0 GiB of memory, 8.0 requested" in explained["waiting"]


async def unplaceable(api: Api, run_id: str) -> dict[str, Any] | None:
    (found,) = (await api.run(run_id))["tasks"]
    return found if not found["is_placeable"] else None


async def test_gpu_task_starts_once_an_agent_with_a_gpu_joins(tmp_path: Path) -> None:
    async with two_agents(tmp_path) as (fleet, api):
        run = await api.submit(task("echo $CUDA_VISIBLE_DEVICES", resources={"gpus": 1}))
        waiting = await until(lambda: unplaceable(api, run["id"]))
        assert "has no GPUs, 1 requested" in waiting["waiting"]
        fleet.start_agent("--gpus", "1", name="g1")
        (run,) = await all_ended(api, [run["id"]])
        (attempt,) = attempts_of(run)
        assert (run["state"], attempt["agent_name"]) == ("succeeded", "g1"), run
        line, *_ = _CONNECTED.findall(fleet.log_of("g1"))
        joined = datetime.strptime(line, "%Y-%m-%d %H:%M:%S,%f").astimezone(UTC)
        took_s = (datetime.fromisoformat(attempt["steps"][0]["started_at"]) - joined).total_seconds()
        print(f"started {took_s * 1000:.0f} ms after its agent was connected")


async def test_a_drain_with_a_deadline_moves_work_elsewhere(tmp_path: Path) -> None:
    async with two_agents(tmp_path) as (fleet, api):
        short = await api.submit(task(until_made(tmp_path / "go"), agent="me=a1"))
        long = await api.submit(task("[ $PISTAGE_ATTEMPT != 1 ] || sleep 600", agent="me in [a1, a3]"))
        for run in (short, long):
            await until(lambda run=run: has_started(api, run["id"]))
        drain = f"/api/v1/agents/{fleet.agent_id('a1')}/drain"
        status, agent = await api.call("POST", drain, json={"deadline_s": 600})
        assert (status, agent["is_draining"]) == (200, True), agent
        later = await api.submit(task("true"))
        fleet.start_agent("--labels", "me=a3", name="a3")
        (tmp_path / "go").touch()
        await all_ended(api, [short["id"], later["id"]])
        assert await has_started(api, long["id"]) == "a1"
        drained = time.monotonic()
        await api.call("POST", drain, json={"deadline_s": 1})
        short, long, later = await all_ended(api, [short["id"], long["id"], later["id"]])
        first, second = attempts_of(long)
        assert [attempt["agent_name"] for attempt in attempts_of(short)] == ["a1"]
        assert short["state"] == later["state"] == long["state"] == "succeeded"
        assert [attempt["agent_name"] for attempt in attempts_of(later)] != ["a1"]
        assert (first["state"], first["failure"], first["agent_name"]) == ("lost", "lost", "a1")
        assert (second["agent_name"], second["fence"] > first["fence"]) == ("a3", True)
        assert time.monotonic() - drained >= 1, "it had so long to end by itself"

        blocked = await api.submit(task("true", agent="me=a1"))
        await until(lambda: is_held_by(api, blocked["id"], "draining"))
        await api.call("POST", f"/api/v1/agents/{fleet.agent_id('a1')}/resume")
        (blocked,) = await all_ended(api, [blocked["id"]])
        assert blocked["state"] == "succeeded"


async def test_stopping_agent_finishes_its_tasks_and_takes_no_more(tmp_path: Path) -> None:
    async with two_agents(tmp_path, "--drain-timeout", "5m") as (fleet, api):
        run = await api.submit(task(until_made(tmp_path / "go"), agent="me=a1"))
        await until(lambda: has_started(api, run["id"]))
        leaving = fleet.running.pop("a1")
        leaving.terminate()
        await until(lambda: "accepts no new tasks" in fleet.log_of("m1"))
        others = [await api.submit(task("true")) for _ in range(4)]
        (tmp_path / "go").touch()
        ended = await all_ended(api, [run["id"], *(one["id"] for one in others)])
        assert [one["state"] for one in ended] == ["succeeded"] * 5
        assert [[attempt["agent_name"] for attempt in attempts_of(one)] for one in ended] == [["a1"], *[["a2"]] * 4]
        assert await until(lambda: leaving.poll() is not None) and leaving.returncode == 0


async def test_task_unfinished_at_the_drain_timeout_is_retried_elsewhere(tmp_path: Path) -> None:
    async with two_agents(tmp_path, "--drain-timeout", "1s", "--stop-grace", "1s") as (fleet, api):
        run = await api.submit(task("[ $PISTAGE_ATTEMPT != 1 ] || sleep 600"))
        name = await until(lambda: has_started(api, run["id"]))
        leaving = fleet.running.pop(name)
        leaving.terminate()
        (run,) = await all_ended(api, [run["id"]])
        first, second = attempts_of(run)
        assert (first["state"], first["reason"], run["state"]) == ("lost", "its agent was stopped", "succeeded"), run
        assert {first["agent_name"], second["agent_name"]} == {"a1", "a2"}
        assert await until(lambda: leaving.poll() is not None) and leaving.returncode == 0


async def has_started(api: Api, run_id: str) -> str | None:
    """Return the name of the agent that is running a step of the run, or None."""
    attempts = attempts_of(await api.run(run_id))
    running = [attempt for attempt in attempts if any(step["state"] == "running" for step in attempt["steps"])]
    return running[0]["agent_name"] if running else None


async def is_held_by(api: Api, run_id: str, word: str) -> bool:
    (found,) = (await api.run(run_id))["tasks"]
    return word in found["waiting"]


@pytest.mark.sandbox
async def test_removed_volume_fails_the_run_but_not_its_cleanup(tmp_path: Path) -> None:
    tasks = {
        "up": {"run": "touch /data/rows"},
        "load": {"needs": "up", "approve": True, "run": "ls /data"},
        "down": {"needs": "load", "when": "always", "run": "ls /data"},
    }
    async with a_fleet(tmp_path) as (fleet, api):
        fleet.start_agent("--runtime", "sandbox", name="a1")
        run = await api.submit(json.dumps({"name": "Load", "volumes": ["data:/data"], "tasks": tasks}))

        async def awaits_approval() -> bool:
            return bool((await api.run(run["id"]))["awaits_person"])

        await until(awaits_approval)
        code, _, told = await fleet.cli("agent", "drain", "a1", "--wait", "--timeout", "1s")
        assert (code, b"volumes or networks of unfinished tasks" in told) == (8, True), told
        shutil.rmtree(next(tmp_path.rglob(f"volumes/{run['id']}")))
        await api.call("POST", f"/api/v1/runs/{run['id']}/approve", json={"task": "load"})
        (run,) = await all_ended(api, [run["id"]])
        assert [one["state"] for one in run["tasks"]] == ["succeeded", "failed", "succeeded"]
        assert run["tasks"][1]["cause"] == {"code": "volume_removed", "volume": "data"}
        assert await api.call("GET", f"/api/v1/runs/{run['id']}/retry") == (
            200,
            {"also_repeated": ["up"], "warnings": []},
        )
