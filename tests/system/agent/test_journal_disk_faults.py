"""Tests of an agent whose disk is slow, full or failing: only the tasks that it cannot record are affected.

The agent writes each assignment (an order to run one attempt of a task) to its on-disk journal before it starts it;
until then, the assignment is pending. The lease is how long the agent may run tasks without contact with the masters.
"""

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from pistage import wire
from pistage.agent import admission
from pistage.agent.journal.entries import Journal
from pistage.agent.service import AgentService
from pistage.core.commands import Accepted, StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import Block, FailureClass, OnPartition
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.waiting import until

FULL = "the agent's journal cannot be written: No space left on device"
BROKEN = "the agent's journal cannot be written: Input/output error"
WAIT = "echo on; while [ ! -e {go} ]; do sleep 0.02; done"


@dataclass
class Disk:
    """A fake disk for this process's journals, which can be full, broken or stalled."""

    is_full: bool = False
    is_broken: bool = False
    flushes: int = 0
    moves: threading.Event = field(default_factory=threading.Event)
    _write: Callable[[int, bytes], int] = os.write
    _fdatasync: Callable[[int], None] = os.fdatasync

    def write(self, descriptor: int, text: bytes) -> int:
        if self.is_full and Path(f"/proc/self/fd/{descriptor}").readlink().suffix in {".journal", ".draft"}:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return self._write(descriptor, text)

    def fdatasync(self, descriptor: int) -> None:
        self.flushes += 1
        self.moves.wait(60)
        if self.is_broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._fdatasync(descriptor)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    disk.moves.set()
    monkeypatch.setattr(os, "write", disk.write)
    monkeypatch.setattr(os, "fdatasync", disk.fdatasync)
    monkeypatch.setattr(admission, "_RETRY_S", 0.05)
    yield disk
    disk.moves.set()


async def arrived(agent: AgentService, count: int = 1) -> None:
    await until(lambda: len(agent._pending) == count)


# --- full, or broken -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("trouble", ["is_full", "is_broken"])
async def test_assignments_are_rejected_while_the_journal_is_unwritable(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, trouble: str
) -> None:
    await start_agent("host")
    setattr(disk, trouble, True)
    assign = await master.assign(task(script("echo hi")))
    end = await master.finished(assign)
    assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
    assert end.result.reason == (FULL if trouble == "is_full" else BROKEN)
    await master.until(lambda: master.is_left)
    assert (await master.run(task(script("echo crossed it")))).result.state is State.LOST
    assert not any(isinstance(event, Accepted) for event in master.events)
    assert len(master.hellos) == 1
    await master.send(assign)  # a late duplicate: the attempt's result may already be committed
    setattr(disk, trouble, False)
    await master.until(lambda: len(master.hellos) == 2)
    assert not master.hellos[1].is_leaving and master.hellos[1].held == ()
    await master.send(assign)
    assert (await master.run(task(script("echo hi")))).result.state is State.SUCCEEDED
    assert not any(isinstance(e, Accepted) and e.attempt_id == assign.attempt_id for e in master.events)


async def test_unrecordable_attempt_does_not_stop_other_attempts(
    master: FakeMaster,
    start_agent: StartAgent,
    running: dict[AgentService, asyncio.Task[None]],
    disk: Disk,
    tmp_path: Path,
) -> None:
    agent = await start_agent("host")
    long = script("echo $$ >{}; exec sleep 100".format(tmp_path / "pid"), id="2", context="c2")
    both = Block(kind="parallel", children=(script(WAIT.format(go=tmp_path / "first")), long))
    first = await master.assign(task(both))
    second = await master.assign(task(script(WAIT.format(go=tmp_path / "second"))))
    for assign, count in ((first, 2), (second, 1)):
        own = [assign.attempt_id] * count
        await master.until(
            lambda own=own: (
                [e.attempt_id for e in master.events if isinstance(e, StepStarted) and e.attempt_id in own] == own
            )
        )
    await until((tmp_path / "pid").exists)
    disk.is_full = True
    (tmp_path / "first").touch()
    end = await master.finished(first)
    assert (end.result.state, end.result.reason) == (State.LOST, FULL)
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()  # another attempt may start immediately
    disk.is_full = False
    (tmp_path / "second").touch()
    assert (await master.finished(second)).result.state is State.SUCCEEDED
    await until(lambda: not agent._entries)
    assert not running[agent].done()


@pytest.mark.engine
async def test_container_is_removed_even_if_the_journal_flush_fails(
    master: FakeMaster, docker_agent: AgentService, disk: Disk
) -> None:
    assign = await master.assign(task(script("echo on; sleep 1")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    disk.is_broken = True
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    await until(lambda: not docker_agent._entries)


# --- slow ----------------------------------------------------------------------------------------------------


async def test_concurrent_assignments_share_a_flush(master: FakeMaster, start_agent: StartAgent, disk: Disk) -> None:
    agent = await start_agent("host")
    disk.moves.clear()
    before = disk.flushes
    assigns = [await master.assign(task(script("true"))) for _ in range(20)]
    await arrived(agent, 20)
    disk.moves.set()
    for assign in assigns:
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert disk.flushes - before <= 3


async def test_heartbeats_continue_while_the_disk_stalls_beyond_the_lease(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master.lease_s = 1.0
    agent = await start_agent("host")
    going = await master.assign(task(script(WAIT.format(go=tmp_path / "go"))))
    await master.until(lambda: master.heard_of(going))
    disk.moves.clear()
    coming = await master.assign(task(script("true")))
    await arrived(agent)
    answered: list[float] = []
    monkeypatch.setattr(agent, "answered", lambda at, before=agent.answered: (answered.append(at), before(at)))
    await until(lambda: len(answered) >= 4)  # one heartbeat per half lease
    disk.moves.set()
    (tmp_path / "go").touch()
    for assign in (going, coming):
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert len(master.hellos) == 1


@pytest.mark.parametrize("kind", [wire.Cancel, wire.Evict])
async def test_cancel_or_evict_stops_a_pending_assignment(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, tmp_path: Path, kind: type[wire.Cancel] | type[wire.Evict]
) -> None:
    agent = await start_agent("host")
    disk.moves.clear()
    assign = await master.assign(task(script(f"touch {tmp_path / 'ran'}")))
    await master.send(assign)
    await master.send(kind(attempt_id=assign.attempt_id, reason="not wanted"))
    await arrived(agent)
    await until(lambda: all(pending.stop is not None for pending in agent._pending))
    disk.moves.set()
    end = await master.finished(assign)
    assert end.result.state is (State.CANCELLED if kind is wire.Cancel else State.LOST)
    assert end.result.reason == "not wanted"
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("on_partition", OnPartition)
async def test_an_expired_lease_stops_pending_assignments(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, tmp_path: Path, on_partition: OnPartition
) -> None:
    master.lease_s = 0.5
    agent = await start_agent("host")
    disk.moves.clear()
    assign = await master.assign(task(script(f"touch {tmp_path / 'ran'}"), on_partition=on_partition))
    await arrived(agent)
    master.has_no_quorum = True
    ended = asyncio.Event()
    fence = agent._lease._on_end  # type: ignore[union-attr]
    agent._lease._on_end = lambda expiry: (fence(expiry), ended.set())  # type: ignore[union-attr]
    async with asyncio.timeout(60):
        await ended.wait()
    master.has_no_quorum = False
    disk.moves.set()
    end = await master.finished(assign)
    assert (tmp_path / "ran").exists() == (on_partition is OnPartition.CONTINUE)
    if on_partition is OnPartition.KILL:
        assert end.result.state is State.LOST and "no master answered for" in end.result.reason


async def test_abandoned_pending_assignment_does_not_start(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, tmp_path: Path
) -> None:
    agent = await start_agent("host")
    disk.moves.clear()
    wanted = await master.assign(task(script("true")))
    unwanted = await master.assign(task(script(f"touch {tmp_path / 'ran'}")))
    await arrived(agent, 2)
    master.unwanted.add(unwanted.attempt_id)
    await master.hang_up()
    await master.until(lambda: len(master.hellos) == 2)
    assert [held.attempt_id for held in master.hellos[1].held] == [wanted.attempt_id, unwanted.attempt_id]
    await until(lambda: any(pending.is_abandoned for pending in agent._pending))
    disk.moves.set()
    assert (await master.finished(wanted)).result.state is State.SUCCEEDED
    await until(lambda: not agent._entries and not agent._pending)
    assert not (tmp_path / "ran").exists() and not master.heard_of(unwanted)


async def test_a_leaving_agent_finishes_pending_assignments(
    master: FakeMaster, start_agent: StartAgent, disk: Disk, running: dict[AgentService, asyncio.Task[None]]
) -> None:
    agent = await start_agent("host")
    disk.moves.clear()
    assign = await master.assign(task(script("true")))
    await arrived(agent)
    agent.request_leave()
    await master.until(lambda: master.is_left)
    assert not running[agent].done()
    disk.moves.set()
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    async with asyncio.timeout(60):
        await asyncio.wait([running[agent]])


# --- repeats -------------------------------------------------------------------------------------------------


async def test_assignment_repeated_after_finishing_is_not_run_again(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    agent = await start_agent("host")
    assign = await master.assign(task(script(f"echo ran >>{tmp_path / 'ran'}")))
    await master.finished(assign)
    await until(lambda: not agent._entries)
    assert not agent._runtime._resources.executors  # type: ignore[attr-defined]
    await master.send(assign)
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED
    assert (tmp_path / "ran").read_text() == "ran\n"
    assert [e.kind for e in master.events if e.attempt_id == assign.attempt_id].count("accepted") == 1


async def test_recorded_attempt_that_never_started_is_dropped_silently(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "agent").mkdir()
    journal = Journal(tmp_path / "agent" / "journal")
    assign = an_assign(task(script("true")), cluster_id=master.cluster_id)
    await journal.begin(assign)
    journal.close()
    master.unwanted.add(assign.attempt_id)
    agent = await start_agent("host")
    await until(lambda: agent._session.is_connected and not agent._entries)
    assert not master.heard_of(assign)
    assert "error inside the agent" not in caplog.text
