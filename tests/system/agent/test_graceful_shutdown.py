"""Tests of graceful agent shutdown and of evicting running tasks, against a fake master.

A draining agent finishes its tasks within a time limit and accepts no new ones. A task's attempt (one execution) that
is stopped early is reported as lost, not as failed.
"""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.core.commands import Accepted
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass
from pistage.wire import Evict
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.engine import leftovers

WAIT = "echo on; while [ ! -e {go} ]; do sleep 0.02; done; echo off"


async def ended(running: dict[AgentService, asyncio.Task[None]], agent: AgentService, timeout_s: float = 60.0) -> None:
    async with asyncio.timeout(timeout_s):
        await asyncio.wait([running[agent]])


async def test_draining_agent_finishes_its_tasks_but_rejects_new_ones(
    master: FakeMaster, start_agent: StartAgent, running: dict[AgentService, asyncio.Task[None]], tmp_path: Path
) -> None:
    agent = await start_agent("host")
    assign = await master.assign(task(script(WAIT.format(go=tmp_path / "go"))))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    agent.request_leave()
    await master.until(lambda: master.is_left)
    refused = await master.run(task(script("echo never")))
    assert (refused.result.state, refused.result.reason) == (State.LOST, "the agent is stopping")
    assert not any(isinstance(e, Accepted) and e.attempt_id == refused.attempt_id for e in master.events)
    await master.hang_up()
    await master.until(lambda: len(master.hellos) == 2)
    assert [hello.is_leaving for hello in master.hellos] == [False, True]
    assert not running[agent].done()
    (tmp_path / "go").touch()
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    await ended(running, agent)
    master.check_output(assign.attempt_id)


async def test_host_task_still_running_at_the_drain_timeout_is_reported_lost(
    master: FakeMaster, start_agent: StartAgent, running: dict[AgentService, asyncio.Task[None]]
) -> None:
    agent = await start_agent("host", drain_timeout=0.2)
    assign = await master.assign(task(script("trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.02; done")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    agent.request_leave()
    end = await master.finished(assign)
    assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
    assert end.result.reason == "its agent was stopped"
    assert master.stdout(assign.attempt_id) == b"on\nbye\n"
    await ended(running, agent)


@pytest.mark.parametrize(
    "request_again", [AgentService.request_leave, AgentService.request_stop], ids=["leave", "stop"]
)
async def test_second_shutdown_request_stops_the_agent_immediately(
    master: FakeMaster, start_agent: StartAgent, running: dict[AgentService, asyncio.Task[None]], request_again: object
) -> None:
    agent = await start_agent("host", drain_timeout=3600.0)
    assign = await master.assign(task(script("echo on; sleep 100")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    agent.request_leave()
    await master.until(lambda: master.is_left)
    request_again(agent)  # type: ignore[operator]
    await ended(running, agent)
    assert master.end_of(assign) is None


async def test_idle_agent_shuts_down_immediately(
    master: FakeMaster, start_agent: StartAgent, running: dict[AgentService, asyncio.Task[None]]
) -> None:
    agent = await start_agent("host")
    agent.request_leave()
    await ended(running, agent)


async def test_an_evicted_attempt_is_stopped_and_reported_lost(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    assign = await master.assign(task(script("trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.02; done")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    await master.send(Evict(attempt_id=assign.attempt_id, reason="something more urgent needs its place"))
    end = await master.finished(assign)
    assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
    assert end.result.reason == "something more urgent needs its place"
    assert master.stdout(assign.attempt_id) == b"on\nbye\n"
    master.check_output(assign.attempt_id)


@pytest.mark.engine
async def test_evicted_container_is_removed_before_it_is_reported_lost(
    master: FakeMaster, start_agent: StartAgent, engine: str
) -> None:
    agent = await start_agent("docker", engine=engine)
    assign = await master.assign(task(script("echo on; sleep 100"), script("true", id="2")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    await master.send(Evict(attempt_id=assign.attempt_id, reason="make room"))
    assert (await master.finished(assign)).result.reason == "make room"
    assert await leftovers(engine, agent.agent_id) == {}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
async def test_serve_drains_on_sigterm_and_stops_on_sigint(
    master: FakeMaster, tmp_path: Path, number: signal.Signals
) -> None:
    flags = ["--masters", master.url, "--runtime", "host", "--allow-host-runtime", "--ignore-images"]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "pistage",
        "serve",
        "--role",
        "agent",
        "--data-dir",
        str(tmp_path / "agent"),
        *flags,
        env={"PISTAGE_TOKEN": "a-token-of-the-cluster", "PATH": "/usr/bin:/bin"},
    )
    assign = await master.assign(task(script(WAIT.format(go=tmp_path / "go"))))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    process.send_signal(number)
    if number is signal.SIGTERM:
        await master.until(lambda: master.is_left)
        (tmp_path / "go").touch()
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
    async with asyncio.timeout(60):
        assert await process.wait() == 0
    assert master.is_left == (number is signal.SIGTERM)
