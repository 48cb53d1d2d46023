"""Tests of Raft replication between in-process masters, over network links that the tests can cut.

Acknowledged commands must be durable and identical on every replica.
"""

import asyncio
import contextlib
import time
from pathlib import Path

import pytest

from pistage import raft
from pistage.errors import PistageError
from pistage.master.consensus.driver import Driver
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.replica import Replica
from tests.support.master.consensus.replicas import NAMES, Group, a_group, a_run, outcome_of


async def run_ids(replica: Replica) -> list[str]:
    async with replica.reader.snapshot() as snapshot:
        return [row["id"] for row in await snapshot.rows("SELECT id FROM run ORDER BY id")]


async def submit(group: Group, run_id: str) -> None:
    """Propose a run to the current leader, and retry until it is acknowledged.

    Retries use the same run ID, so the run is created only once.
    """
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(PistageError):
                await (await group.leader()).propose(a_run(run_id))
                return


async def test_acknowledged_command_survives_the_loss_of_the_leader(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        for n in range(20):
            await submit(group, f"r{n:02}")
        leader = await group.leader()
        await group.stop(leader.node_id)
        await submit(group, "r20")
        await group.start(leader.node_id)
        await group.settle()
        for replica in group.replicas:
            assert await run_ids(replica) == [f"r{n:02}" for n in range(21)]


async def test_read_on_any_master_sees_every_acknowledged_write(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.leader()
        for n in range(10):
            await leader.propose(a_run(f"r{n}"))
            for replica in group.replicas:
                await replica.read_barrier()
                assert f"r{n}" in await run_ids(replica)


async def test_deposed_leader_fails_pending_reads_and_writes(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        old = await group.leader()
        group.links.away.add(old.node_id)
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(outcome_of(old.read_barrier()))
            writing = tasks.create_task(outcome_of(old.propose(a_run("lost"))))
            new = await group.leader(but=old.node_id)
            await new.propose(a_run("kept"))
        assert isinstance(reading.result(), PistageError) and isinstance(writing.result(), PistageError)
        group.links.away.clear()
        await group.settle()
        assert await run_ids(old) == ["kept"]


async def test_follower_that_needs_trimmed_entries_receives_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.state.database._CHECKPOINT_ENTRIES", 5)
    async with a_group(tmp_path, entries_kept=10, election_timeout_s=1.0) as group:
        leader = await group.leader()
        away = next(one.node_id for one in group.replicas if one is not leader)
        await group.stop(away)
        for n in range(100):
            await group.propose(a_run(f"r{n:02}"))
        back = await group.start(away)
        await group.settle()
        assert group.links.snapshots
        assert len(await run_ids(back)) == 100
        await group.propose(a_run("s"))
        await group.settle()
        await group.stop(away)
        back = await group.start(away)
        await group.settle()
        assert len(await run_ids(back)) == 101
        (generation,) = (tmp_path / away / "state").iterdir()
        assert generation.name != "1"


async def test_new_master_joins_as_a_learner_and_becomes_a_voter(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.leader()
        await leader.propose(a_run("r1"))
        await group.start("m4", is_founder=False)
        await leader.change_membership(raft.Change(kind=raft.ChangeKind.ADD_LEARNER, node_id="m4"))
        await group.settle()
        await leader.change_membership(raft.Change(kind=raft.ChangeKind.PROMOTE, node_id="m4"))
        await leader.transfer("m4")
        assert (await group.leader()).node_id == "m4"
        await submit(group, "r2")
        await group.settle()


async def test_leader_knows_its_successor_after_a_handover(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.leader()
        await group.settle()
        await leader.hand_over()
        assert not leader.is_leading
        assert leader.leader in {*NAMES} - {leader.node_id}


async def test_many_proposals_share_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = 0
    write = RaftLog.write

    def counted(store: RaftLog, writes: object) -> None:
        nonlocal syncs
        syncs += 1
        write(store, writes)  # type: ignore[arg-type]

    async with a_group(tmp_path) as group:
        leader = await group.leader()
        monkeypatch.setattr(RaftLog, "write", counted)
        async with asyncio.TaskGroup() as tasks:
            for n in range(300):
                tasks.create_task(leader.propose(a_run(f"r{n:03}")))
        assert syncs < 60


async def test_proposals_during_a_write_are_batched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proposed = 0
    write, step = RaftLog.write, Driver.step

    def slow(store: RaftLog, writes: object) -> None:
        time.sleep(0.02)
        write(store, writes)  # type: ignore[arg-type]

    def counted(driver: Driver, event: raft.Event) -> None:
        nonlocal proposed
        proposed += isinstance(event, raft.Propose)
        step(driver, event)

    async with a_group(tmp_path) as group:
        leader = await group.leader()
        monkeypatch.setattr(RaftLog, "write", slow)
        monkeypatch.setattr(Driver, "step", counted)
        async with asyncio.TaskGroup() as tasks:
            for n in range(100):
                tasks.create_task(leader.propose(a_run(f"r{n:03}")))
                await asyncio.sleep(0)  # one at a time
        assert proposed < 50
