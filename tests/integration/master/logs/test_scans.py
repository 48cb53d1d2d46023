"""Tests that the background work on logs finds what needs it, and leaves the rest of the history unread."""

import hashlib
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from pistage import wire
from pistage.background import running
from pistage.core import ids, machine
from pistage.errors import Code, PistageError
from pistage.master.logs.compactor import LogCompactor
from pistage.master.logs.follower_feed import ReplicationTiming
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.service import Master
from pistage.master.state.checksums import open_read_only
from pistage.master.state.database import Reader
from pistage.wire.log_replication import Inventory
from tests.support.databases import open_database
from tests.support.master.backup.clusters import context_of
from tests.support.master.fakes import TOKEN, a_master, an_agent
from tests.support.master.logs.replicas import a_group, put
from tests.support.master.logs.retention import a_run, has_output
from tests.support.master.logs.run_rows import add_finished_runs
from tests.support.master.three_masters import three_masters
from tests.support.waiting import until

RUNS = [ids.make_id(number, bytes(10)) for number in range(1, 2_001)]  # oldest first
OFTEN = ReplicationTiming(sweep_interval_s=0.1, sweep_check_s=0.05)


class Job:
    """Background work that the runs in `needy` need once."""

    def __init__(self, directory: Path, reader: Reader) -> None:
        self._directory, self._reader = directory, reader
        self.needy: set[str] = set()
        self.visited: list[str] = []
        self.fails_at = ""

    def scan(self, *, is_of_dropped: bool = False) -> RunScan:
        """Return the scan of a master that has just started."""
        return RunScan(self._directory / "logs", "job", lambda: self._reader, self._visit, is_of_dropped=is_of_dropped)

    async def _visit(self, run_ids: Sequence[str]) -> int:
        if self.fails_at in run_ids:
            raise PistageError(Code.UNAVAILABLE, "try again")
        self.visited += run_ids
        done = self.needy.intersection(run_ids)
        self.needy -= done
        return len(done)


@asynccontextmanager
async def a_job(directory: Path, *statements: str) -> AsyncIterator[Job]:
    with closing(open_database(directory / "state.db")) as db:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("BEGIN")
        machine.create_tables(db)
        add_finished_runs(db, RUNS)
        for statement in statements:
            db.execute(statement)
        db.commit()
        reader = Reader(directory / "state.db")
        await reader.open()
        try:
            yield Job(directory, reader)
        finally:
            await reader.close()


async def test_an_idle_scan_reads_only_the_ends_of_the_history(tmp_path: Path) -> None:
    async with a_job(tmp_path) as job:
        scan = job.scan()
        await scan.check_recent()
        assert sorted(job.visited) == RUNS[:32] + RUNS[-32:]
        job.visited.clear()
        await scan.check_recent()
        assert sorted(job.visited) == RUNS[-32:]


async def test_a_backlog_continues_after_a_failure_and_a_restart(tmp_path: Path) -> None:
    async with a_job(tmp_path) as job:
        job.needy, job.fails_at = set(RUNS[-400:]), RUNS[-300]
        with pytest.raises(PistageError):
            await job.scan().check_recent()
        job.fails_at = ""
        await job.scan().check_recent()
        assert not job.needy and len(job.visited) < 1_000


async def test_a_backlog_that_another_master_began_is_finished(tmp_path: Path) -> None:
    async with a_job(tmp_path) as job:
        job.needy = set(RUNS[:700])
        await job.scan().check_recent()
        assert not job.needy


async def test_a_scan_of_all_runs_continues_where_it_failed(tmp_path: Path) -> None:
    async with a_job(tmp_path) as job:
        job.needy, job.fails_at = set(RUNS[:700]), RUNS[500]
        with pytest.raises(PistageError):
            await (scan := job.scan()).check_recent()
        job.fails_at, job.visited = "", []
        await scan.check_recent()
        assert not job.needy and RUNS[1_000] not in job.visited


async def test_queued_runs_do_not_hide_a_backlog(tmp_path: Path) -> None:
    async with a_job(tmp_path, f"UPDATE run SET finished_at = NULL WHERE id >= '{RUNS[-100]}'") as job:
        job.needy = set(RUNS[-200:-100])
        await job.scan().check_recent()
        assert not job.needy


async def test_a_marked_run_is_visited_despite_a_failure_and_a_restart(tmp_path: Path) -> None:
    async with a_job(tmp_path) as job:
        job.needy, job.fails_at = {RUNS[1_000]}, RUNS[1_000]
        (scan := job.scan()).mark(job.needy)
        with pytest.raises(PistageError):
            await scan.check_recent()
        job.fails_at = ""
        await job.scan().check_recent()
        assert not job.needy and not job.scan().is_marked(RUNS[1_000])


async def test_the_full_check_visits_every_run_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.scans._SHARE", 1.0)
    async with a_job(tmp_path) as job, running(job.scan().check_all()):
        await until(lambda: RUNS[0] in job.visited)
        assert job.visited == RUNS[::-1]


async def test_drops_and_removals_are_scanned_from_the_latest(tmp_path: Path) -> None:
    statements = (
        "UPDATE run SET output_dropped_at = 1000 - number / 100",  # the oldest runs were dropped last, in batches
        "INSERT INTO removed_run SELECT id, output_dropped_at, '' FROM run WHERE number % 2",
        "DELETE FROM run WHERE number % 2",
    )
    async with a_job(tmp_path, *statements) as job:
        job.needy = set(RUNS[:200])
        await job.scan(is_of_dropped=True).check_recent()
        assert not job.needy and len(set(job.visited)) == len(job.visited) < 500


async def test_logs_of_the_current_term_do_not_hide_what_a_follower_missed_earlier(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.logs.scans._FIRST_PAGE", 2)
    monkeypatch.setattr("pistage.master.logs.scans.LogScan.check_all", lambda _: until(lambda: True))
    async with a_group(tmp_path) as group:
        await group.stop("m3")
        for runs in (RUNS[:3], RUNS[3:8]):
            leader = await group.elect("m1")
            for run_id in runs:
                await put(leader, b"hello", run_id=run_id)
        group.lost = (Inventory,)
        await group.start("m3")
        for run_id in RUNS[3:8]:
            await group.until_alike(run_id)
        group.lost = ()
        for run_id in RUNS[:3]:
            assert await group.until_alike(run_id) == b"hello"


async def test_the_full_check_repairs_an_old_log_of_a_follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "_FIRST_PAGE": 2,
        "_PAGE_MAX": 2,
        "_SHARE": 0.5,
        "_FULL_EVERY_S": 0.01,
        "_RETRY_S": 0.01,
    }.items():
        monkeypatch.setattr(f"pistage.master.logs.scans.{name}", value)
    async with a_group(tmp_path, ("m1", "m2")) as group:
        leader = await group.elect("m1")
        for run_id in RUNS[:7]:
            await put(leader, b"hello", run_id=run_id)
        await group.stop("m2")
        shutil.rmtree(tmp_path / "m2" / RUNS[1])
        await group.start("m2")
        await group.elect("m1")
        assert await group.until_alike(RUNS[1]) == b"hello"


async def test_a_master_without_logs_gets_them_page_by_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.scans._FIRST_PAGE", 1)
    monkeypatch.setattr("pistage.master.logs.replication.ReplicationTiming", lambda: OFTEN)
    monkeypatch.delattr(OutputStore, "inventory")  # masters must not list their directories
    async with three_masters(tmp_path, election_timeout=3.0, lease=120.0) as masters:
        leader = await masters.leader()
        async with an_agent(leader) as (agent, _):
            runs = [await a_run(leader, agent) for _ in range(4)]
        away = next(url for url in masters.urls if url != leader.url)
        settings = masters.up[away]._settings
        await until(lambda: all(has_output(settings.data_dir, run) for run in runs))
        await masters.stop(away)
        shutil.rmtree(settings.data_dir / "logs")
        async with Master(settings, token=TOKEN):
            await until(lambda: all(has_output(settings.data_dir, run) for run in runs))


async def test_plain_logs_of_a_compacted_run_are_compressed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(LogCompactor.__init__.__kwdefaults__, "delay_s", 3_600.0)
    async with a_master(tmp_path, compact_after=0.001) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"hello")
        await agent.finish(assign, length=5, sha256=hashlib.sha256(b"hello").hexdigest())
        with closing(open_read_only(context_of(api).replica.reader.path)) as db:
            await until(lambda: bool(db.execute("SELECT 1 FROM compacted_run").fetchall()))
    async with a_master(tmp_path):
        await until((tmp_path / "logs" / run["id"] / f"{assign.attempt_id}.sealed").exists)
