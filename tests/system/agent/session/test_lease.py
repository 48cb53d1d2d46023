"""Tests that an agent stops its tasks when it loses contact with the masters for too long.

This time limit is the agent's lease. Acknowledged heartbeats renew it, and it also applies across suspends and
restarts.
"""

import asyncio
import json
import os
import signal
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.agent.session.lease import Expiry, Lease
from pistage.core import limits
from pistage.core.commands import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, OnPartition
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.engine import leftovers
from tests.support.waiting import until


class Clock:
    def __init__(self, at: float = 1000.0) -> None:
        self.at = at

    def __call__(self) -> float:
        return self.at


def a_lease(directory: Path, clock: Clock, ends: list[Expiry], *, boot: str = "this boot") -> Lease:
    return Lease(directory / "lease", ends.append, now=clock, boot=lambda: boot)


def test_lease_starts_when_the_acknowledged_heartbeat_was_sent(tmp_path: Path) -> None:
    clock, ends = Clock(), []
    lease = a_lease(tmp_path, clock, ends)
    lease.check()
    lease.renew(1000.0, length_s=20.0)
    clock.at = 1019.0
    lease.renew(1005.0)
    clock.at = 1024.9
    lease.check()
    assert ends == []
    clock.at = 1025.5
    lease.check()
    assert ends == [Expiry(unanswered_s=20.5, grace_s=2.0)]


def test_response_after_expiry_does_not_save_the_lease(tmp_path: Path) -> None:
    clock, ends = Clock(), []
    lease = a_lease(tmp_path, clock, ends)
    lease.renew(1000.0, length_s=20.0)
    clock.at = 1100.0  # the machine was suspended, and then a heartbeat was acknowledged
    lease.renew(1099.0)
    assert [end.unanswered_s for end in ends] == [100.0]
    assert ends[0].grace_s < 0
    lease.check()
    assert len(ends) == 1


def test_stale_response_does_not_shorten_the_lease(tmp_path: Path) -> None:
    clock, ends = Clock(1010.0), []
    lease = a_lease(tmp_path, clock, ends)
    lease.renew(1010.0, length_s=20.0)
    lease.renew(1002.0)
    clock.at = 1025.0
    lease.check()
    assert ends == []


def test_lease_survives_an_agent_restart_but_not_a_reboot(tmp_path: Path) -> None:
    clock, ends = Clock(), []
    a_lease(tmp_path, clock, ends).renew(1000.0, length_s=20.0)
    clock.at = 1021.0
    for boot, count in (("another boot", 0), ("", 0), ("this boot", 1)):
        lease = a_lease(tmp_path, clock, ends, boot=boot)
        lease.resume()
        lease.check()
        assert len(ends) == count


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"boot_id": "this boot", "from_s": "x", "length_s": 1}'])
def test_a_file_without_a_valid_lease_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "lease").write_text(text)
    lease = a_lease(tmp_path, Clock(), [])
    lease.resume()
    assert not lease.is_known


def test_the_lease_is_saved_at_most_once_a_second(tmp_path: Path) -> None:
    clock = Clock()
    lease = a_lease(tmp_path, clock, [])
    written = []
    for tenths in range(30):
        clock.at = 1000.0 + tenths / 10
        lease.renew(clock.at, length_s=20.0)
        written.append(json.loads((tmp_path / "lease").read_text())["from_s"])
    assert sorted(set(written)) == [1000.0, 1001.0, 1002.0]


# --- agents ----------------------------------------------------------------------------------------------------

BEATING = "trap '' TERM; echo >> {beat}; echo on; while :; do echo >> {beat}; sleep 0.02; done"


async def until_still(beat: Path, timeout_s: float) -> None:
    """Wait until `beat` has not grown for a second. A busy machine may stall a live writer for a shorter time."""
    async with asyncio.timeout(timeout_s):
        sizes = [-1]
        while len(sizes) < 5 or len(set(sizes[-5:])) > 1:
            sizes.append(beat.stat().st_size)
            await asyncio.sleep(0.25)


async def test_tasks_are_stopped_and_lost_when_the_lease_expires(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    master.lease_s = 3.0
    await start_agent("host", stop_grace=3600.0)
    beat = tmp_path / "beat"
    stubborn = await master.assign(task(script(BEATING.format(beat=beat))))
    lasting = await master.assign(
        task(script("while [ ! -e go ]; do sleep 0.02; done; echo went on"), on_partition=OnPartition.CONTINUE)
    )
    await master.until(lambda: b"on" in master.stdout(stubborn.attempt_id) and master.heard_of(lasting))
    port = int(master.url.rpartition(":")[2])
    await master.stop()
    await until_still(beat, timeout_s=60)
    assert list((tmp_path / "agent" / "workspaces").glob(f"{lasting.attempt_id}/c1"))
    (tmp_path / "agent" / "workspaces" / lasting.attempt_id / "c1" / "workspace" / "go").touch()
    await master.start(port)
    end = await master.finished(stubborn)
    assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
    assert "no master answered for 3 s, so the agent stopped it" in end.result.reason
    assert (await master.finished(lasting)).result.state is State.SUCCEEDED
    master.check_output(stubborn.attempt_id)


async def test_command_that_exited_before_lease_expiry_loses_no_logs(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The pipe holds all the output.
    monkeypatch.setattr("pistage.agent.runtimes.process.child._WIDE_PIPE_BYTES", limits.MIB)
    # Widen the pipe from the first read, however small.
    monkeypatch.setattr("pistage.agent.runtimes.process.child._PIPE_BYTES", 2)
    master.lease_s = 5.0
    agent = await start_agent("host")
    agent._outbox._bytes_max = 64 * limits.KIB
    go = tmp_path / "go"
    text = f"echo on; until [ -e {go} ]; do sleep 0.05; done; head -c 900000 /dev/zero | tr '\\0' x"
    assign = await master.assign(task(script(text)))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    port = int(master.url.rpartition(":")[2])
    await master.stop()
    go.touch()
    runner = agent._runners[assign.attempt_id]
    await until(lambda: runner._executor._children[0]._process.returncode == 0)  # type: ignore[attr-defined]
    assert not runner.is_fenced, "it was to end by itself"
    kill, killed = runner._executor.kill, list[str]()

    async def told() -> None:
        await kill()
        killed.append("all of it")

    monkeypatch.setattr(runner._executor, "kill", told)
    await until(lambda: bool(killed))
    await master.start(port)
    await master.finished(assign)
    step = master.steps_of(assign.attempt_id)["1"]
    assert step.stdout is not None and (step.stdout.length, step.stdout.missing) == (900_003, 0)
    assert len(master.stdout(assign.attempt_id)) == 900_003


async def test_lease_expires_if_a_connected_master_ignores_heartbeats(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    master.lease_s = 3.0
    await start_agent("host")
    assign = await master.assign(task(script("echo on; sleep 100")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    master.has_no_quorum = True
    assert (await master.finished(assign, timeout_s=60)).result.state is State.LOST
    assert len(master.hellos) == 1
    later = await master.assign(task(script("echo never")))
    assert (await master.finished(later, timeout_s=60)).result.state is State.LOST
    assert master.stdout(later.attempt_id) == b""


async def test_an_attempt_that_ended_before_the_lease_expired_keeps_its_result(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    master.lease_s = 6.0  # the command exits within the lease
    agent = await start_agent("host")
    go = tmp_path / "go"
    assign = await master.assign(task(script(f"echo on; while [ ! -e {go} ]; do sleep 0.02; done; echo off; exit 7")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    port = int(master.url.rpartition(":")[2])
    await master.stop()
    go.touch()
    await until(lambda: agent._runners[assign.attempt_id].is_fenced)
    await master.start(port)
    end = await master.finished(assign)
    assert (end.result.state, end.result.exit_code) == (State.FAILED, 7)
    assert master.stdout(assign.attempt_id) == b"on\noff\n"


async def test_agent_suspended_beyond_its_lease_stops_its_tasks(master: FakeMaster, tmp_path: Path) -> None:
    master.lease_s = 3.0
    settings: dict[str, object] = {
        "data_dir": tmp_path / "agent",
        "masters": [master.url],
        "runtime": "host",
        "ignore_images": True,
        "allow_host_runtime": True,
    }
    with agent_process(settings) as process:
        process.start()
        assign = await master.assign(task(script("echo on; sleep 100")))
        await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
        assert process._process is not None
        os.kill(process._process.pid, signal.SIGSTOP)
        await asyncio.sleep(4.0)  # longer than the lease
        os.kill(process._process.pid, signal.SIGCONT)
        end = await master.finished(assign, timeout_s=60)
        assert end.result.state is State.LOST
        assert "no master answered for" in end.result.reason
        # The agent has recovered and runs new tasks.
        assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


@pytest.mark.engine
@pytest.mark.parametrize("is_shared", [False, True], ids=["own process", "exec"])
async def test_agent_restarted_without_a_master_enforces_the_old_lease(
    master: FakeMaster, tmp_path: Path, engine: str, is_shared: bool
) -> None:
    master.lease_s = 6.0
    settings = {"data_dir": tmp_path, "masters": [master.url], "engine": engine}
    with agent_process(settings) as process:
        process.start()
        text = "trap '' TERM; echo on; while :; do sleep 0.1; done"
        assign = await master.assign(task(script(text), *([script("true", id="2")] if is_shared else [])))
        await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
        agent_id = master.hellos[0].info.id
        port = int(master.url.rpartition(":")[2])
        await master.stop()
        process.kill()
        process.start()
        async with asyncio.timeout(60):
            while await leftovers(engine, agent_id):  # noqa: ASYNC110 - polls the engine
                await asyncio.sleep(0.1)
        await master.start(port)
        end = await master.finished(assign)
        assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
        master.check_output(assign.attempt_id)


@pytest.mark.engine
async def test_container_ignoring_sigterm_is_killed_soon_after_lease_expiry(
    master: FakeMaster, start_agent: StartAgent, engine: str
) -> None:
    master.lease_s = 4.0
    agent: AgentService = await start_agent("docker", engine=engine, stop_grace=3600.0)
    text = "trap '' TERM; echo on; while :; do sleep 0.1; done"
    assigns = [await master.assign(task(script(text), script("true", id="2"))) for _ in range(2)]
    await master.until(lambda: sum(isinstance(event, StepStarted) for event in master.events) == 2)
    await master.hang_up()
    port = int(master.url.rpartition(":")[2])
    await master.stop()
    async with asyncio.timeout(60):
        while await leftovers(engine, agent.agent_id):  # noqa: ASYNC110 - polls the engine
            await asyncio.sleep(0.1)
    await master.start(port)
    for assign in assigns:
        assert (await master.finished(assign)).result.state is State.LOST
    await nothing_left(engine, agent.agent_id)
