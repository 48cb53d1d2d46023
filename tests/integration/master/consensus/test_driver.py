"""Tests of the Raft driver, which performs the disk and network I/O for consensus between masters.

With in-process replicas, they check that reads are never older than the reported applied index, and that every internal
failure stops the master. The state is the database to which Raft entries are applied.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pistage import raft
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Reader, StateDatabase
from tests.support.master.consensus.replicas import Group, a_group, a_run, eventually, outcome_of
from tests.support.master.fakes import a_replica


@asynccontextmanager
async def a_group_that_sends_its_state(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Group, str]]:
    """Yield a Raft group and the name of a stopped member that is so far behind that it needs a snapshot."""
    monkeypatch.setattr("pistage.master.state.database._CHECKPOINT_ENTRIES", 5)
    async with a_group(directory, entries_kept=10) as group:
        leader = await group.leader()
        away = next(one.node_id for one in group.replicas if one is not leader)
        await group.stop(away)
        for n in range(60):
            await leader.propose(a_run(f"r{n:02}"))
        yield group, away


async def fresh_index(replica: Replica) -> int:
    async with replica.reader.snapshot() as snapshot:
        return await snapshot.applied_index()


async def test_reads_during_snapshot_install_are_not_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[int, int]] = []
    move = Reader.move

    async def observed(reader: Reader, path: Path) -> None:
        replica = group.links.replicas[away]
        seen.append((replica.applied_index, await fresh_index(replica)))
        await move(reader, path)
        seen.append((replica.applied_index, await fresh_index(replica)))

    async with a_group_that_sends_its_state(tmp_path, monkeypatch) as (group, away):
        monkeypatch.setattr(Reader, "move", observed)
        await group.start(away)
        await group.settle()
        assert seen
        assert all(said <= read for said, read in seen), seen


async def test_exception_in_a_raft_step_stops_the_master(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    step = raft.Node.step

    def broken(node: raft.Node, event: raft.Event) -> list[raft.Action]:
        if isinstance(event, raft.Durable) and node.leadership is not None:
            raise AssertionError("half-way")
        return step(node, event)

    monkeypatch.setattr(raft.Node, "step", broken)
    with pytest.raises(AssertionError, match="half-way"):
        async with asyncio.timeout(60), a_replica(tmp_path):
            await asyncio.Event().wait()


async def test_a_listener_that_raises_stops_the_master(tmp_path: Path) -> None:
    def confused(outcome: Outcome) -> None:
        raise AssertionError("confused")

    with pytest.raises(AssertionError, match="confused"):
        async with asyncio.timeout(60), a_replica(tmp_path) as replica:
            replica.on_applied(confused)
            await replica.propose(a_run("r1"))


async def test_damaged_master_stops_even_if_it_cannot_record_the_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = raft.Node.step

    def fatal(node: raft.Node, event: raft.Event) -> list[raft.Action]:
        step(node, event)
        return [raft.Fatal(reason="it differs", is_state_damaged=True)]

    with pytest.raises(PistageError, match="it differs"):
        async with asyncio.timeout(60), a_replica(tmp_path) as replica:
            (tmp_path / "state" / "1" / "refused").mkdir()  # no file can be written there
            monkeypatch.setattr(raft.Node, "step", fatal)
            replica._driver.step(raft.Tick())  # a leader without followers has no timer
            await asyncio.Event().wait()


async def test_a_failed_master_refuses_requests_at_once(tmp_path: Path) -> None:
    refusal: object = None
    with pytest.raises(PistageError, match="unfit"):
        async with a_replica(tmp_path) as replica:
            replica.stop(PistageError(Code.STORAGE, "unfit"))
            refusal = await outcome_of(replica.transfer("m2"))
            await asyncio.Event().wait()
    assert isinstance(refusal, PistageError) and refusal.code is Code.UNAVAILABLE


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_a_master_can_stop_while_its_state_waits_for_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_full = False
    apply = StateDatabase._apply_unless_full

    def full(state: StateDatabase, entries: list[raft.Entry]) -> object:
        nonlocal is_full
        is_full = True
        return None

    async with a_replica(tmp_path) as replica:
        monkeypatch.setattr(StateDatabase, "_apply_unless_full", full)
        async with asyncio.TaskGroup() as tasks:
            asking = tasks.create_task(replica.propose(a_run("r1")))
            await eventually(lambda: is_full)
            asking.cancel()
    monkeypatch.setattr(StateDatabase, "_apply_unless_full", apply)
    async with a_replica(tmp_path) as replica:
        assert await fresh_index(replica) > 1  # it was committed


async def test_state_reader_can_be_closed_after_a_cancelled_switch_of_files(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        reader = Reader(replica.reader.path)
        await reader.open()
        async with reader.snapshot(), asyncio.TaskGroup() as tasks:
            moving = tasks.create_task(reader.move(reader.path))
            await eventually(reader._free.empty)
            moving.cancel()
        async with asyncio.timeout(60):
            await reader.close()


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_leader_that_cannot_write_its_state_transfers_leadership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.consensus.replica._APPLY_WAIT_S", 0.5)
    async with a_group(tmp_path, election_timeout_s=2.0) as group:
        stuck = await group.leader()
        await group.settle()
        state, apply = stuck._driver.state, stuck._driver.state._apply_unless_full
        state._apply_unless_full = lambda entries: None  # type: ignore[method-assign]
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(outcome_of(stuck.propose(a_run("r1"))))
            other = await group.leader(but=stuck.node_id)
        await other.propose(a_run("r2"))
        state._apply_unless_full = apply  # type: ignore[method-assign]
        await group.settle()
