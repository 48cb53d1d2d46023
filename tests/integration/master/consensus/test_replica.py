"""Tests of a single Raft replica on disk: acknowledged commands are durable, applied in order, and survive a restart.

Commands are proposed, appended to the Raft log, and then applied to the state (the master's database). Log time is the
timestamp that each command gets.
"""

import asyncio
import contextlib
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from pistage import raft, wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.errors import Code, PistageError
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.replica import LogClock, Replica
from pistage.master.state.database import StateDatabase
from pistage.wire.entries import pack_command
from tests.support.core.plans import a_plan
from tests.support.master.fakes import a_replica, write


def a_run(run_id: str) -> c.SubmitRun:
    return c.SubmitRun(at=1, run_id=run_id, project="default", owner="o", plan=a_plan(), source="")


async def run_ids(replica: Replica) -> list[str]:
    async with replica.reader.snapshot() as snapshot:
        return [row["id"] for row in await snapshot.rows("SELECT id FROM run ORDER BY id")]


async def test_acknowledged_command_survives_a_restart(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        await asyncio.gather(*(replica.propose(a_run(f"r{n:03}")) for n in range(100)))
        index = replica.applied_index
    async with a_replica(tmp_path) as replica:
        assert replica.applied_index == index + 1  # plus the first entry of the new term
        assert await run_ids(replica) == [f"r{n:03}" for n in range(100)]


async def test_unapplied_entries_are_applied_after_a_restart(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        await replica.propose(a_run("r1"))
        index, term = replica.applied_index, replica.term
    store = RaftLog(tmp_path / "raft.db")
    write(store, [raft.Entry(index=index + 1, term=term, payload=pack_command(a_run("r2")))])
    store.close()
    async with a_replica(tmp_path) as replica:
        assert await run_ids(replica) == ["r1", "r2"]


async def test_master_does_not_start_if_its_state_is_ahead_of_its_raft_log(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        await replica.propose(a_run("r1"))
    for file in tmp_path.glob("raft.*"):
        file.unlink()
    with pytest.raises(PistageError, match="do not belong together"):
        async with a_replica(tmp_path):
            pass


async def test_master_does_not_start_with_a_raft_log_but_no_state(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        await replica.propose(a_run("r1"))
    shutil.rmtree(tmp_path / "state")
    with pytest.raises(PistageError, match=r"state\.db is gone"):
        async with a_replica(tmp_path):
            pass


async def test_rejected_command_raises_only_for_its_proposer(tmp_path: Path) -> None:
    delete = c.DeleteAction(at=1, project="default", name="nothing")
    async with a_replica(tmp_path) as replica:
        results = await asyncio.gather(
            replica.propose(a_run("r1")), replica.propose(delete), replica.propose(a_run("r2")), return_exceptions=True
        )
        assert isinstance(results[1], PistageError) and results[1].code is Code.NOT_FOUND
        assert await run_ids(replica) == ["r1", "r2"]


def test_applying_waits_while_the_disk_of_the_state_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def make_space(_: float) -> None:
        state._db.execute("PRAGMA max_page_count = 1000000")

    state = StateDatabase(tmp_path / "state.db")
    monkeypatch.setattr(state._is_stopping, "wait", make_space)
    pages = state._db.execute("PRAGMA page_count").fetchone()[0]
    state._db.execute(f"PRAGMA max_page_count = {pages + 2}")
    applied = state.apply([raft.Entry(index=n, term=1, payload=pack_command(a_run(f"r{n:03}"))) for n in range(1, 101)])
    assert [outcome.value["number"] for outcome in applied.outcomes] == list(range(1, 101))
    assert state.position.index == 100
    state.close()


async def test_log_trim_blocked_by_a_reader_happens_after_the_next_write(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        await replica.propose(c.RaiseVersion(at=1, command_version=versions.NEWEST))
        async with replica.reader.snapshot() as snapshot:
            await snapshot.applied_index()
            await replica.propose(a_run("r2"))
            cut = await replica.propose(c.ForgetLog())
            assert replica._driver.node.log.base.index < cut.index
        await replica.propose(a_run("r3"))
        assert replica._driver.node.log.base.index >= cut.index


async def test_listeners_see_each_outcome_in_order(tmp_path: Path) -> None:
    seen: list[str] = []
    async with a_replica(tmp_path) as replica:
        replica.on_applied(lambda outcome: seen.append(str(outcome.value.get("run_id"))))
        await asyncio.gather(*(replica.propose(a_run(f"r{n:02}")) for n in range(20)))
    assert seen == [f"r{n:02}" for n in range(20)]


async def test_proposals_beyond_the_memory_limit_are_refused_as_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UNCOMMITTED_BYTES_MAX", 1)
    async with a_replica(tmp_path) as replica:
        with pytest.raises(PistageError) as caught:
            await replica.propose(a_run("r1"))
    assert caught.value.code is Code.UNAVAILABLE


async def test_a_command_too_large_for_a_peer_message_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PEER_MESSAGE_BYTES_MAX", limits.MIB + 100)
    async with a_replica(tmp_path) as replica:
        with pytest.raises(PistageError) as caught:
            await replica.propose(a_run("r1"))
        assert caught.value.code is Code.TOO_LARGE


async def test_cancelled_proposal_counts_against_the_limit_until_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "UNCOMMITTED_BYTES_MAX", 3 * len(pack_command(replace(a_run("r0"), at=wire.now_ms()))))
    made: list[object] = []
    async with a_replica(tmp_path) as replica:
        replica.on_applied(lambda outcome: made.extend([outcome.value["run_id"]] if "run_id" in outcome.value else []))
        async with asyncio.TaskGroup() as group:
            left = [group.create_task(replica.propose(a_run(f"r{n}"))) for n in range(3)]
            await asyncio.sleep(0)
            for proposing in left:
                proposing.cancel()
        with pytest.raises(PistageError) as caught:
            await replica.propose(a_run("r4"))
        assert caught.value.code is Code.UNAVAILABLE
        while len(made) < 3:  # noqa: ASYNC110 - the state may be read before they are answered
            await asyncio.sleep(0)
        await asyncio.sleep(0)  # lets the completed proposals release their capacity
        await replica.propose(a_run("r5"))


async def test_raft_log_is_trimmed_once_the_state_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.state.database._CHECKPOINT_ENTRIES", 3)
    async with a_replica(tmp_path, entries_kept=10) as replica:
        for n in range(40):
            await replica.propose(a_run(f"r{n:02}"))
    store = RaftLog(tmp_path / "raft.db")
    assert 10 <= store.last_index - store.base.index <= 20
    store.close()
    async with a_replica(tmp_path) as replica:
        assert len(await run_ids(replica)) == 40


async def test_large_entries_do_not_pile_up_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.state.database._CHECKPOINT_ENTRIES", 3)
    async with a_replica(tmp_path, entries_kept=200) as replica:
        for n in range(60):
            await replica.propose(replace(a_run(f"r{n:02}"), source="x" * 40_000))
        log = replica.node.log
        # 400 KiB plus 50 %, plus the entries that are not yet durable.
        assert 9 <= log.last_index - log.base.index <= 18


async def test_replica_recovers_from_a_full_disk_without_data_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(store: RaftLog, writes: object) -> None:
        raise PistageError(Code.STORAGE, "the master's disk is full")

    async def propose_in_vain() -> None:
        with contextlib.suppress(PistageError):  # it may be committed only after another election
            await replica.propose(a_run("r2"))

    async with a_replica(tmp_path) as replica:
        await replica.propose(a_run("r1"))
        async with asyncio.TaskGroup() as group:
            with monkeypatch.context() as full:
                full.setattr(RaftLog, "write", refuse)
                group.create_task(propose_in_vain())
                while replica.is_serving:  # noqa: ASYNC110 - polls until the write is durable
                    await asyncio.sleep(0)
                with pytest.raises(PistageError) as refusal:
                    await replica.propose(a_run("r3"))
                assert refusal.value.code is Code.STORAGE
        await replica.until_leading()
        await replica.propose(a_run("r4"))
        assert await run_ids(replica) == ["r1", "r2", "r4"]


async def test_command_of_a_later_version_stops_the_master(tmp_path: Path) -> None:
    async with a_replica(tmp_path) as replica:
        index = replica.applied_index + 1
    store = RaftLog(tmp_path / "raft.db")
    write(store, [raft.Entry(index=index, term=1, payload=wire.pack_value({"kind": "from_the_future", "at": 1}))])
    store.close()
    with pytest.raises(RuntimeError, match=f"entry {index} holds a command"):
        async with a_replica(tmp_path):
            pass


def test_log_time_does_not_go_back_after_a_clock_that_ran_ahead() -> None:
    wall_ms, monotonic_s = [1_000], [0.0]
    clock = LogClock(lambda: wall_ms[0], lambda: monotonic_s[0])
    assert clock.now_ms(0) == 1_000
    assert clock.now_ms(5_000) == 5_000
    monotonic_s[0] += 0.5
    assert clock.now_ms(5_000) == 5_250  # advances at half speed so that the wall clock catches up
    wall_ms[0] = 900
    assert clock.now_ms(0) == 5_250
    wall_ms[0] = 9_000
    assert clock.now_ms(0) == 9_000


def test_log_time_can_be_turned_back_explicitly() -> None:
    hour, monotonic_s = 3_600_000, [0.0]
    leader, follower = (LogClock(lambda: 1_000, lambda: monotonic_s[0]) for _ in range(2))
    assert leader.now_ms(hour) == follower.now_ms(hour) == hour
    leader.turn_back(1_000, hour)
    # Entries that were proposed earlier are applied first.
    assert leader.now_ms(hour) == leader.now_ms(hour + 5) == 1_000
    assert leader.now_ms(1_000) == follower.now_ms(1_000) == 1_000


async def test_log_time_never_goes_back_over_a_restart(tmp_path: Path) -> None:
    ahead = wire.now_ms() + 3_600_000
    async with a_replica(tmp_path) as replica:
        await replica.propose(replace(a_run("r1"), at=ahead))
    async with a_replica(tmp_path) as replica:
        await replica.propose(a_run("r2"))
        async with replica.reader.snapshot() as snapshot:
            rows = await snapshot.rows("SELECT created_at FROM run ORDER BY id")
    assert rows[0][0] == ahead <= rows[1][0]


async def test_command_is_rejected_until_every_master_supports_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(c.SubmitRun, "first_version", 2)
    async with a_replica(tmp_path) as replica:
        with pytest.raises(PistageError, match="not every master supports"):
            await replica.propose(a_run("r1"))
        await replica.propose(c.RaiseVersion(at=1, command_version=2))
        await replica.propose(a_run("r1"))
