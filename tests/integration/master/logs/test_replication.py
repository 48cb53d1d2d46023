"""Tests of how step logs are replicated between masters, with in-process log stores.

A frame (a chunk of logs) is acknowledged to the agent only when it is on enough masters to survive any leader change.
As in Raft, each leader has a numbered term.
"""

import asyncio
import hashlib
import os
import random
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.background import running
from pistage.errors import Code, PistageError
from pistage.master import recovery
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.logs.follower_feed import FollowerFeed, FollowerPosition, ReplicatedRun
from pistage.master.logs.run_index import RECORD_BYTES
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import OutputLimits
from pistage.wire.log_replication import Copied, Copy, CopyAnswer, Extent, Fit, RecordBatch, Survey
from tests.support.master.fakes import a_replica
from tests.support.master.logs.replicas import (
    ATTEMPT,
    GAPS,
    NAMES,
    RUN,
    SHORT_WAITS,
    OutputAgent,
    a_frame,
    a_group,
    put,
    put_once,
)
from tests.support.master.stored_logs import records_in
from tests.support.waiting import until


async def test_a_frame_is_acknowledged_once_two_masters_have_it(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        assert await put(leader, b"hello") == 5
        assert [group.content(name) for name in NAMES].count(b"hello") >= 2
        assert await group.until_alike() == b"hello"


@pytest.mark.parametrize(("away", "is_kept"), [({"m3"}, True), ({"m2", "m3"}, False)])
async def test_acknowledgement_requires_two_of_three_masters(tmp_path: Path, away: set[str], is_kept: bool) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        assert await put(leader, b"hello") == 5
        group.away = away
        if is_kept:
            assert await put(leader, b" world", 5) == 11
        else:
            with pytest.raises(PistageError, match="2 masters must store the log") as caught:
                await put_once(leader, b" world", 5)
            assert caught.value.code is Code.UNAVAILABLE
        group.away = set()
        assert await put(leader, b"") == 11
        assert await group.until_alike() == b"hello world"


async def test_single_master_acknowledges_logs_alone(tmp_path: Path) -> None:
    async with a_group(tmp_path, ("m1",)) as group:
        leader = await group.elect("m1")
        assert await put(leader, b"hello") == 5
        leader = await group.elect("m1")
        assert await put(leader, b"", 0) == 5
        assert group.asked == [] and len(records_in(leader.store, RUN, 0, 9)) == 1


async def test_a_new_leader_continues_after_the_last_acknowledged_byte(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        group.away = {"m3"}
        for n in range(20):
            await put(leader, b"%08d" % n, 8 * n)
        group.away = set()
        await group.stop("m1")
        leader = await group.elect("m3")  # m3 has none of the logs
        assert await put(leader, b"") == 160
        assert await put(leader, b"more", 160) == 164
        assert await group.until_alike() == b"".join(b"%08d" % n for n in range(20)) + b"more"


async def test_new_leader_waits_for_enough_masters_to_report_their_logs(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        group.away = {"m3"}
        await put(leader, b"hello")
        group.away = {"m1", "m2"}
        leader = await group.elect("m3")
        with pytest.raises(PistageError, match="must report how much of this log they have"):
            await put_once(leader, b"", 0)
        with pytest.raises(PistageError, match="may lack part of this log"):
            await leader.replication.readable(RUN)
        group.away = {"m1"}
        assert await put(leader, b"", 0) == 5


async def test_logs_only_on_a_deposed_leader_are_truncated(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        old = await group.elect("m1")
        await put(old, b"hello")
        await group.until_alike()
        group.away = {"m1"}
        late = await old.replication.append(RUN, a_frame(b" from the old one", 5))
        await until(lambda: group.content("m1") != b"hello")
        leader = await group.elect("m2")
        assert await put(leader, b" world", 5) == 11
        group.away = set()  # the old leader does not know yet that it is deposed
        with pytest.raises(PistageError):
            await late
        with pytest.raises(PistageError):
            await put_once(old, b" and more", 22)
        old.become(group.term, is_leading=False)
        assert await group.until_alike() == b"hello world"


async def test_old_leader_stops_acknowledging_logs_once_it_learns_of_a_later_term(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        old = await group.elect("m1")
        await put(old, b"hello")
        await group.until_alike()
        group.cut = {frozenset({"m2", "m3"})}
        leader = await group.elect("m2", is_old_one_told=False)
        assert await put(leader, b"") == 5  # reported by m1
        with pytest.raises(PistageError, match="another master is the leader, in term 2"):
            await put_once(old, b" lost", 5)  # although m3 still accepts term 1


async def test_new_leader_replicates_inherited_logs_before_acknowledging(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        await group.until_alike()
        group.lost = (Copy,)
        leader = await group.elect("m2")
        with pytest.raises(PistageError, match="2 masters must store the log"):
            await put_once(leader, b"")
        assert await leader.replication.readable(RUN) == 2  # the logs are readable nevertheless
        group.lost = ()
        assert await put(leader, b"") == 5


async def test_diverging_unacknowledged_tails_converge(tmp_path: Path) -> None:
    """Figure 8 of the Raft paper: a shorter log of a later term must not replace data that another leader has
    acknowledged.
    """
    async with a_group(tmp_path) as group:
        first = await group.elect("m1")
        await put(first, b"0123")
        await group.until_alike()
        group.away = {"m1"}
        waiting = [await first.replication.append(RUN, a_frame(b"aaaaaaaa", 4))]
        await until(lambda: len(group.content("m1")) == 12)
        second = await group.elect("m2")
        assert await put(second, b"", 0) == 4
        group.away = {"m1", "m2"}
        waiting.append(await second.replication.append(RUN, a_frame(b"bb", 4)))
        await until(lambda: len(group.content("m2")) == 6)
        group.away = {"m2"}
        third = await group.elect("m1")
        assert await put(third, b"", 0) in {4, 12}
        length = await put(third, b"", 0)
        group.away = {"m1"}
        fourth = await group.elect("m2")  # has the tail of term 2, which is later than that of term 1
        assert await put(fourth, b"", 0) == length
        group.away = set()
        for one in (first, third):
            one.become(group.term, is_leading=False)
        assert await group.until_alike() == b"0123aaaaaaaa"[:length]
        await asyncio.gather(*waiting, return_exceptions=True)


async def test_requests_from_earlier_terms_are_still_rejected_after_a_restart(tmp_path: Path) -> None:
    store = OutputStore(tmp_path, OutputLimits(1 << 30, 1 << 30, 0))
    async with running(store.serve()):
        await store.promise(7)
    store.close()
    store = OutputStore(tmp_path, OutputLimits(1 << 30, 1 << 30, 0))
    async with running(store.serve()):
        for refused in (store.promise(6), store.extend(6, ()), store.survey(6, (RUN,)), store.begin_term(RUN, 6)):
            with pytest.raises(PistageError, match="term 7"):
                await refused
    store.close()


async def test_a_master_that_was_away_catches_up_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.follower_feed.COPY_BYTES", 10_000)
    chance = random.Random(3)
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        group.away = {"m3"}
        whole = b""
        for _ in range(100):
            data = chance.randbytes(chance.randrange(1, 3_000))
            await put(leader, data, len(whole))
            whole += data
        group.away = set()
        assert hashlib.sha256(await group.until_alike()).digest() == hashlib.sha256(whole).digest()
        sizes = [sum(len(batch.data) for batch in one.batches) for one in group.asked if isinstance(one, Copy)]
        assert max(sizes) < 13_000


async def test_background_repair_replicates_the_logs_of_inactive_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.logs.replication_leader.LISTED_AT_ONCE", 4)
    runs = [wire.new_id() for _ in range(15)]
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        await group.stop("m3")
        for n, run_id in enumerate(runs):
            await put(leader, b"x" * n + b"y", run_id=run_id)
        await group.stop("m1")
        await group.start("m1", "m3")
        await group.elect("m3")
        for n, run_id in enumerate(runs):
            assert await group.until_alike(run_id) == b"x" * n + b"y"
        await asyncio.sleep(0.2)
        before = {run_id: (tmp_path / "m1" / run_id / "index").read_bytes() for run_id in runs}
        await group.elect("m2")
        await asyncio.sleep(0.2)  # nothing differs, so nothing is written
        assert before == {run_id: (tmp_path / "m1" / run_id / "index").read_bytes() for run_id in runs}


async def test_runs_become_readable_although_a_survey_of_all_would_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = [wire.new_id() for _ in range(40)]
    async with a_group(tmp_path, timing=replace(SHORT_WAITS, append_timeout_s=60.0)) as group:
        monkeypatch.setattr(group, "loses", lambda _, __, asked: isinstance(asked, Survey) and len(asked.run_ids) > 3)
        leader = await group.elect("m1")
        assert await asyncio.gather(*map(leader.replication.readable, runs)) == [0] * len(runs)


async def test_logs_lost_by_a_follower_are_resent_in_the_same_term(tmp_path: Path) -> None:
    async with a_group(tmp_path, NAMES[:2], timing=replace(SHORT_WAITS, sweep_interval_s=0.05)) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        await group.stop("m2")
        shutil.rmtree(tmp_path / "m2" / RUN)
        await group.start("m2")
        await until(lambda: group.content("m2") == b"hello")
        assert await put(leader, b" world", 5) == 11
        assert group.content("m2") == b"hello world"


async def test_logs_are_not_readable_before_they_are_replicated(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        group.away = {"m2", "m3"}
        changed = leader.store.signals.changed(RUN)
        late = await leader.replication.append(RUN, a_frame(b" world", 5))
        await until(lambda: group.content("m1") == b"hello world")
        assert await leader.replication.readable(RUN) == 1 and not changed.is_set()
        group.away = set()
        await late
        assert await leader.replication.readable(RUN) == 2 and changed.is_set()
        leader.become(group.term + 1, is_leading=False)
        await until(lambda: leader.replication._leader is None)
        with pytest.raises(PistageError, match="is not the leader"):
            await leader.replication.readable(RUN)


async def test_unindexed_data_after_a_crash_is_resent(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        await group.until_alike()
        await group.stop("m2")
        with (tmp_path / "m2" / RUN / ATTEMPT / "1.1").open("ab") as file:
            file.write(b" wor")
        with (tmp_path / "m2" / RUN / "index").open("ab") as file:
            file.write(b"\0" * (RECORD_BYTES + 7))
        await put(leader, b" world", 5)
        await group.start("m2")
        assert await group.until_alike() == b"hello world"


async def test_logs_appended_while_replication_reads_a_batch_are_also_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = OutputStore.read_batch

    async def read_slowly(*asked: Any) -> RecordBatch:
        batch = await read(*asked)
        await asyncio.sleep(0.05)
        return batch

    monkeypatch.setattr(OutputStore, "read_batch", read_slowly)
    async with a_group(tmp_path, NAMES[:2]) as group:
        leader = await group.elect("m1")
        assert await put(leader, b"hello") == 5  # the feed had read an empty batch


@pytest.mark.parametrize("spoil", [{"start": 1}, {"data": b"hell"}, {"run_id": "../../etc"}, {"records": b"x" * 64}])
async def test_a_batch_that_does_not_follow_the_index_is_refused(tmp_path: Path, spoil: dict[str, object]) -> None:
    async with a_group(tmp_path, NAMES[:2]) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        batch = await leader.store.read_batch(RUN, 0, 1, 100)
        other = wire.new_id()
        given = {"run_id": other, "start": 0, "before": b"", "records": batch.records, "data": batch.data} | spoil
        store = group.up["m2"].store
        if "start" in spoil:
            assert await store.extend(1, (RecordBatch(**given),)) == (Fit(False, 0),)
        else:
            with pytest.raises(PistageError) as caught:
                await store.extend(1, (RecordBatch(**given),))
            assert caught.value.code is Code.INVALID
        assert await store.survey(1, (other,)) in {(Extent(other, 0, 0),)}


async def test_a_damaged_run_does_not_delay_the_replication_of_others(tmp_path: Path) -> None:
    async with a_group(tmp_path, NAMES[:2], replicas=1) as group:
        leader = await group.elect("m1")
        await put(leader, b"hello")
        await group.until_alike()
        os.truncate(tmp_path / "m1" / RUN / ATTEMPT / "1.1", 0)  # damaged while the master has it open
        await put(leader, b"world", 5)
        other = wire.new_id()
        await put(leader, b"fine", run_id=other)
        assert await group.until_alike(other) == b"fine"


@pytest.mark.parametrize("seed", range(6))
async def test_acknowledged_logs_survive_partitions_stops_and_elections(tmp_path: Path, seed: int) -> None:
    """One master at a time is cut off or stopped, and some leaders do not notice that they are deposed."""
    chance = random.Random(seed)
    whole = chance.randbytes(200_000)
    async with a_group(tmp_path) as group:
        agent = OutputAgent(group, whole)
        agent.leader = await group.elect("m1")
        for _ in range(60):
            match chance.randrange(8):
                case 0:
                    group.away = {chance.choice(NAMES)} if len(group.up) == len(NAMES) else set()
                case 1:
                    group.away = set()
                case 2 if len(group.up) == len(NAMES) and not group.away:
                    await group.stop(chance.choice(NAMES))
                case 3:
                    await group.start(*(name for name in NAMES if name not in group.up))
                case 4 | 5:
                    name = chance.choice([name for name in group.up if name not in group.away])
                    agent.leader = await group.elect(name, is_old_one_told=chance.random() < 0.5)
                    agent.is_known = False
            if agent.leader.node_id in group.up or chance.random() < 0.5:
                await agent.print(chance)
        group.away = set()
        await group.start(*(name for name in NAMES if name not in group.up))
        agent.leader, agent.is_known = await group.elect(chance.choice(NAMES)), False
        while agent.acked < len(whole):
            await agent.print(chance)
        assert await group.until_alike() == whole[:50_000] + whole[53_000:]
        gaps = [record for record in records_in(agent.leader.store, RUN, 0, 10_000) if record.gap]
        assert {record.offset: record.length for record in gaps} == GAPS
        assert len(gaps) == len(GAPS)


async def test_recovered_cluster_starts_in_a_later_term_than_its_logs(tmp_path: Path) -> None:
    async with a_replica(tmp_path):
        pass
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "term").write_text(f"{10**12 + 41}\n")
    with recovery.hold(tmp_path):
        recovery.recover(tmp_path, "http://m1")
    with closing(RaftLog(tmp_path / "raft.db")) as durable_log:
        assert durable_log.hard_state.term > 10**12 + 41


@pytest.mark.parametrize("is_another_due", [False, True])
async def test_discarding_a_run_during_a_rejected_batch_does_not_skip_other_runs(is_another_due: bool) -> None:
    class Store:
        async def read_batch(self, run_id: str, start: int, end: int, most: int) -> RecordBatch:
            return RecordBatch(run_id, start, b"", b"x" * RECORD_BYTES, b"")

    class Transport:
        async def ask(self, node_id: str, question: Copy, timeout_s: float) -> CopyAnswer:
            asked.append([batch.run_id for batch in question.batches])
            if asked[-1] == ["gone"] and len(asked) > 1:
                feed.forget("gone")
            if "gone" in asked[-1]:
                raise PistageError(Code.INVALID, "a record does not follow the one before it")
            await asyncio.Event().wait()
            raise AssertionError

    asked: list[list[str]] = []
    feed = FollowerFeed("m2", 1, Store(), Transport(), timing=SHORT_WAITS, on_match=lambda run: None)  # type: ignore[arg-type]
    for run_id in ("gone", *(["other"] if is_another_due else [])):
        run = ReplicatedRun(run_id, count=1)
        run.positions["m2"] = FollowerPosition(0)
        feed.offer(run)
    async with running(feed.serve()):
        await until(lambda: len(asked) >= 2 + is_another_due)
        assert not feed._has_due.is_set()
    assert list(feed.due) == (["other"] if is_another_due else [])


async def test_runs_are_batched_again_after_a_rejection_that_does_not_repeat() -> None:
    class Store:
        async def read_batch(self, run_id: str, start: int, end: int, most: int) -> RecordBatch:
            return RecordBatch(run_id, start, b"", b"x" * RECORD_BYTES, b"")

    class Transport:
        async def ask(self, node_id: str, question: Copy, timeout_s: float) -> CopyAnswer:
            asked.append([batch.run_id for batch in question.batches])
            if len(asked) == 1:
                raise PistageError(Code.INVALID, "a record does not follow the one before it")
            if len(asked) == 3:  # the queue never becomes empty
                offer("c", "d")
            return Copied(tuple(Fit(is_taken=True, count=1) for _ in question.batches))

    asked: list[list[str]] = []
    feed = FollowerFeed("m2", 1, Store(), Transport(), timing=SHORT_WAITS, on_match=lambda run: None)  # type: ignore[arg-type]

    def offer(*run_ids: str) -> None:
        for run_id in run_ids:
            feed.offer(ReplicatedRun(run_id, count=1, positions={"m2": FollowerPosition(0)}))

    offer("a", "b")
    async with running(feed.serve()):
        await until(lambda: not feed.due)
    assert asked == [["a", "b"], ["a"], ["b"], ["c", "d"]]
