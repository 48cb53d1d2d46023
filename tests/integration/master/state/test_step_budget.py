"""Tests that database work does not block the master's event loop.

Short SQLite queries run on the event loop. A query that exceeds a limit on SQLite instructions (the step budget) moves
to a thread and returns the same results. A batch of Raft entries can likewise be applied in several slices.
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from pistage import raft
from pistage.core import commands as c
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import StateDatabase
from pistage.wire.entries import pack_command
from tests.support.core.plans import a_plan, a_task
from tests.support.master.costs import costs_of, without_clocks
from tests.support.master.fakes import a_replica

RUNS = "SELECT COUNT(*) FROM run"
COUNT_TO = f"WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT MAX(i), ({RUNS}) FROM n"
LONG, ENDLESS = 50_000, 1 << 60


@pytest.fixture
async def replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Replica]:
    without_clocks(monkeypatch)
    async with a_replica(tmp_path) as replica:
        yield replica


def a_run(run_id: str, tasks: int = 1, key: str | None = None) -> c.SubmitRun:
    plan = a_plan(*(a_task(f"t{n}") for n in range(tasks)))
    return c.SubmitRun(
        at=1, run_id=run_id, project="default", owner="o", plan=plan, source="", request_key=key, request_sha256=run_id
    )


async def test_long_query_moves_to_a_thread_with_the_same_snapshot(replica: Replica) -> None:
    async with replica.reader.snapshot() as snapshot:
        assert await snapshot.value(RUNS) == 0
        await replica.propose(a_run("r1"))
        for count, hand_overs in ((10, 0), (LONG, 1), (10, 0)):
            with costs_of(replica) as costs:
                assert tuple(await snapshot.row(COUNT_TO, (count,))) == (count, 0)
            assert costs["hand_overs"] == hand_overs
    async with replica.reader.snapshot() as snapshot:
        assert await snapshot.value(RUNS) == 1


@pytest.mark.real_clock("polls while a thread is busy")
async def test_cancelled_query_does_not_block_checkpoints(replica: Replica) -> None:
    async def read(has_begun: asyncio.Event) -> None:
        async with replica.reader.snapshot() as snapshot:
            await snapshot.value(RUNS)
            has_begun.set()
            await snapshot.row(COUNT_TO, (ENDLESS,))

    # More rounds than connections; cancels before, while and after the thread picks up the query.
    for turns in range(6):
        async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(read(has_begun := asyncio.Event()))
            await has_begun.wait()
            for _ in range(turns * turns):
                await asyncio.sleep(0)
            reading.cancel()
    await replica.propose(a_run("r1"))
    state = replica._driver.state
    state.checkpoint()
    assert state.durable_index == state.position.index
    async with replica.reader.snapshot() as snapshot:
        assert tuple(await snapshot.row(COUNT_TO, (LONG,))) == (LONG, 1)


@pytest.mark.real_clock("the reader measures how long its queries take")
async def test_many_short_queries_do_not_starve_the_event_loop(replica: Replica) -> None:
    has_run = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_run.set)
    for _ in range(100_000):
        async with replica.reader.single() as snapshot:
            await snapshot.value(RUNS)
        if has_run.is_set():
            break
    assert has_run.is_set()


@pytest.mark.real_clock("the reader measures how long its queries take")
async def test_many_readers_are_spread_over_event_loop_iterations(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.state.read_connection._TURN_S", 0.0)
    done: list[int] = []

    async def read() -> None:
        async with replica.reader.single() as snapshot:
            done.append(await snapshot.value(RUNS))

    async with asyncio.TaskGroup() as tasks:
        for _ in range(20):
            tasks.create_task(read())
        await asyncio.sleep(0)
        assert len(done) == 1
    assert done == [0] * 20


async def test_invalid_query_raises_its_sql_error(replica: Replica) -> None:
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        async with replica.reader.snapshot() as snapshot:
            await snapshot.rows("SELECT * FROM nowhere")


def test_batch_applied_in_several_slices_yields_the_same_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = [a_run("r1", key="k"), a_run("r2", key="k"), a_run("r3", 8), a_run("r4")]  # the second is refused
    entries = [
        raft.Entry(index=n, term=1, kind=raft.EntryKind.NORMAL, payload=pack_command(one))
        for n, one in enumerate(commands, 1)
    ]
    monkeypatch.setattr("pistage.master.state.step_budget._CHECK_EVERY", 1)
    without_clocks(monkeypatch)
    results, prepared = set(), set()
    for steps in (0, *range(1, 3_000, 211), 100_000):
        monkeypatch.setattr("pistage.master.state.step_budget.STEPS_MAX", steps)
        with closing(StateDatabase(tmp_path / f"{steps}.db")) as state:
            while steps and state.prepare(entries, slice_s=-1.0):
                pass
            prepared.add((steps > 0, state._db.in_transaction))
            results.add((state.apply(entries).digests, tuple(state._db.iterdump())))
    assert len(results) == 1
    assert prepared == {(False, False), (True, False), (True, True)}


def test_prepared_but_uncommitted_entries_are_discarded_on_close(tmp_path: Path) -> None:
    entry = raft.Entry(index=1, term=1, kind=raft.EntryKind.NORMAL, payload=pack_command(a_run("r1")))
    with closing(StateDatabase(tmp_path / "state.db")) as state:
        state.prepare([entry], slice_s=1.0)
        assert state.position.index == 0
    with closing(StateDatabase(tmp_path / "state.db")) as state:
        assert state.apply([entry]).outcomes[0].value["number"] == 1
