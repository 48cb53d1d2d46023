"""Tests of the two log retention services on a state machine, without a master."""

import asyncio
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from pistage.background import running
from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine import meta
from pistage.core.machine.cluster.restores import RestoreMark
from pistage.core.retention import DROPS_MAX, Retention
from pistage.master.logs import retention
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.retention import OutputRemover, OutputRetention
from pistage.master.logs.store import OutputStore
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.master.logs.run_rows import add_finished_runs
from tests.support.waiting import until


def a_replica(runs: int) -> LocalReplica:
    replica = LocalReplica()
    add_finished_runs(replica.db, [f"{number:03}" for number in range(runs)])
    replica.apply(c.PutRetention(project="default", name="*", retention=Retention(runs_max=2)))
    return replica


async def retained_after_a_check(replica: LocalReplica) -> list[str]:
    async with running(OutputRetention(replica, replica.now_ms).serve()):
        await asyncio.sleep(0)  # a check of this replica never yields
    return [one for (one,) in replica.db.execute("SELECT id FROM run WHERE output_dropped_at IS NULL ORDER BY id")]


async def test_no_log_is_dropped_until_a_restore_is_confirmed() -> None:
    replica, mark = a_replica(4), codec.to_json(RestoreMark, RestoreMark(at=1, state_at=1))
    replica.db.execute("INSERT INTO meta VALUES (?, ?)", (meta.RESTORE, mark))
    assert len(await retained_after_a_check(replica)) == 4
    replica.db.execute("DELETE FROM meta WHERE key = ?", (meta.RESTORE,))
    assert await retained_after_a_check(replica) == ["002", "003"]


@pytest.mark.parametrize(("excess", "commands"), [(0, 0), (DROPS_MAX, 1), (DROPS_MAX + 1, 2)])
async def test_one_check_drops_every_excess_log_with_the_fewest_commands(excess: int, commands: int) -> None:
    index = (replica := a_replica(excess + 2)).index
    assert await retained_after_a_check(replica) == [f"{excess:03}", f"{excess + 1:03}"]
    assert replica.index - index == commands


@pytest.mark.parametrize("queue_max", [1, 2])
async def test_logs_are_removed_after_a_drop_a_queue_overflow_or_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, queue_max: int
) -> None:
    monkeypatch.setattr(retention, "_DUE_MAX", queue_max)
    replica, on_disk = a_replica(4), {"000", "001", "002", "003"}
    store, replication = create_autospec(OutputStore, instance=True), create_autospec(OutputReplication, instance=True)
    store.directory = tmp_path / "logs"
    store.present.side_effect, store.remove.side_effect = lambda ids: sorted(on_disk & set(ids)), on_disk.discard
    async with running(OutputRemover(replica, store, replication).serve()):
        await until(lambda: store.finish_removals.called)  # the scan at startup has ended
        await retained_after_a_check(replica)
        await until(lambda: on_disk == {"002", "003"})
        assert sorted(*replication.drop.call_args.args) == ["000", "001"]

        replica.db.execute("UPDATE run SET output_dropped_at = ? WHERE id = '002'", (replica.now,))
        replica.announce_snapshot()
        await until(lambda: on_disk == {"003"})


async def test_needed_logs_are_counted_once_across_pages() -> None:
    replica, last = a_replica(DROPS_MAX + 4), f"{DROPS_MAX + 3:03}"
    sql = "INSERT INTO kept_task (run_id, position, kept_from, kept_position) VALUES (?, 0, '002', 0)"
    replica.db.execute(sql, (last,))
    assert await retained_after_a_check(replica) == ["002", f"{DROPS_MAX + 2:03}", last]
