"""Tests of moving old step logs to the archive (an object store), with real masters and a directory as the archive.

Compacted logs are uploaded once and deleted when retention drops them. When they are old, the master replaces its copy
with a stub (a small file that points to the archive) and reads them from the archive.
"""

import asyncio
import contextlib
import hashlib
import os
import shutil
import sqlite3
import struct
import threading
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.archive import Archive
from pistage.master.logs.compacted_file import CompactedFile, StreamFile, write
from pistage.master.logs.compactor import LogCompactor
from pistage.master.logs.run_index import RECORD_BYTES
from pistage.wire import Codec
from pistage.wire.log_replication import Copy, pack_copy_question, unpack_copy_question
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.logs.retention import keep
from tests.support.master.stored_logs import a_store, bytes_in
from tests.support.master.three_masters import three_masters
from tests.support.waiting import until

LINES = b"".join(b"line %d\n" % number for number in range(20_000))


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.archiver._CHECK_EVERY_S", 0.05)
    monkeypatch.setitem(LogCompactor.__init__.__kwdefaults__, "delay_s", 0.05)


@pytest.fixture
def url(tmp_path: Path) -> str:
    (tmp_path / "archive").mkdir()
    return f"file://{tmp_path}/archive"


async def a_run(api: Api, agent: FakeAgent) -> dict[str, Any]:
    run = await api.submit()
    assign: wire.Assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.print(assign, LINES[:100_000])
    await agent.print(assign, LINES[100_000:], 100_000)
    await agent.finish(assign, length=len(LINES), sha256=hashlib.sha256(LINES).hexdigest())
    return await api.ended(run["id"])


def files_of(data_dir: Path, run: dict[str, Any], logs: str = "logs") -> set[str]:
    return {path.suffix or path.name for path in (data_dir / logs / run["id"]).iterdir()}


def is_archived(data_dir: Path, run: dict[str, Any]) -> bool:
    """Return whether the state database marks the run as archived."""
    with contextlib.closing(sqlite3.connect(f"file:{data_dir}/state/1/state.db?mode=ro", uri=True)) as state:
        return bool(state.execute("SELECT 1 FROM archived WHERE run_id = ?", (run["id"],)).fetchone())


def stored(tmp_path: Path) -> list[str]:
    return sorted(path.suffix or path.name for path in (tmp_path / "archive").glob("*/*/*/*"))


async def read(api: Api, run: dict[str, Any]) -> bytes:
    headers = {"Accept": "application/octet-stream"}
    async with api.session.get(f"{api.url}/api/v1/runs/{run['id']}/logs", headers=headers) as response:
        assert response.status == 200
        return await response.read()


async def test_archived_logs_stay_readable_until_retention_deletes_them(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    async with a_master(data_dir, archive=url, archive_after="1ms") as api, an_agent(api) as (agent, _):
        old = await a_run(api, agent)
        live = await api.submit()
        await until(lambda: files_of(data_dir, old) == {"index", ".stub"})
        assert stored(tmp_path) == [".sealed", "index"]
        assert await read(api, old) == LINES
        await keep(api, runs_max=None, age_s=0.001)
        await until(lambda: stored(tmp_path) == [] and not (data_dir / "logs" / old["id"]).exists())
        assert (await api.run(live["id"]))["output_dropped_at"] is None


async def test_recent_logs_also_stay_on_the_master(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: stored(tmp_path) == [".sealed", "index"])
        await asyncio.sleep(0.2)  # a stub would have come by now
        assert files_of(data_dir, run) == {"index", ".sealed"}
        Archive(url).delete_below("")
        assert await read(api, run) == LINES


async def test_local_file_is_replaced_by_a_stub_only_if_the_archive_has_the_same_logs(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: is_archived(data_dir, run))
    [path] = (tmp_path / "archive").glob("*/*/*/*.sealed")
    [(part, sealed)] = CompactedFile.open(path).streams.items()
    for output in (b"x" * len(LINES), LINES):
        (tmp_path / "plain").write_bytes(output)
        write(path, [StreamFile(*part, tmp_path / "plain", sealed.length)], codec=Codec.RAW)
        async with a_master(data_dir, archive=url, archive_after="1ms") as api:
            if output == LINES:
                await until(lambda: files_of(data_dir, run) == {"index", ".stub"})
            else:
                await asyncio.sleep(0.3)
                assert files_of(data_dir, run) == {"index", ".sealed"}
            assert await read(api, run) == LINES


async def test_master_that_joins_later_gets_stubs_of_archived_logs(tmp_path: Path, url: str) -> None:
    async with a_master(tmp_path / "m1", archive=url, archive_after="1ms") as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: files_of(tmp_path / "m1", run) == {"index", ".stub"})
        store = api.master.context.output_store  # type: ignore[attr-defined]
        batch = await store.read_batch(run["id"], 0, 1_000, 1 << 22)
        fetched = await store.fetch(run["id"], 0, b"", 1 << 22)
    assert batch.data == fetched.data == b"" and batch.stubs == fetched.stubs
    [question] = [unpack_copy_question(pack_copy_question("g", Copy(1, (batch,))))[1]]
    assert isinstance(question, Copy)
    attempt_id = batch.stubs[0][0]
    async with a_store(tmp_path / "m2") as store:
        half = replace(
            batch, records=batch.records[:RECORD_BYTES], data=LINES[: run_index.unpack(batch.records)[0].kept]
        )
        # The store already has these records, and the stub also covers their bytes.
        await store.extend(1, (replace(half, stubs=()),))
        (fit,) = await store.extend(1, question.batches)
        assert fit.is_taken
        assert files_of(tmp_path, run, "m2") == {"index", ".stub"}
        assert bytes_in(store, run["id"], (attempt_id, "1", 1), 5, 1 << 20) == LINES[5 : 5 + (1 << 20)]
    async with a_store(tmp_path / "m2") as store:
        assert (await store.survey(1, (run["id"],)))[0].count == fit.count
        for body in (
            None,
            b"",
            b"\1\0\1\0\xff\xff",
            b"\0" * 4 + b"x" * 80,
            b"\0" * 4 + b"\1" * 47,
            b"\0" * 4 + b"\0" * 8 + b"\1" * 40,
            b"\0" * 4 + b"\0" * 7,
        ):
            poison = (
                b"x"
                if body is None
                else b"stub..1\n" + body + struct.pack("<IQ8s", zlib.crc32(body), len(body), b"sealed1\n")
            )
            with pytest.raises(PistageError, match="not a stub"):
                await store.extend(1, (replace(batch, run_id=wire.new_id(), stubs=((attempt_id, poison),)),))


async def test_upload_is_retried_after_an_archive_outage(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    (tmp_path / "archive").rmdir()
    (tmp_path / "archive").write_text("no directory")
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        archiving = api.master.context.archiver  # type: ignore[attr-defined]
        await until(lambda: bool(archiving.last_error))
        assert "could not be stored" in archiving.last_error
        (tmp_path / "archive").unlink()
        (tmp_path / "archive").mkdir()
        await until(lambda: stored(tmp_path) == [".sealed", "index"])
        assert await read(api, run) == LINES
        await until(lambda: not archiving.last_error)


async def test_a_run_that_is_dropped_during_its_upload_leaves_no_object(
    tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, puts = Archive.put, 0

    def slow_put(self: Archive, name: str, path: Path) -> None:
        nonlocal puts
        put(self, name, path)
        shutil.rmtree(path.parent)
        puts += 1

    monkeypatch.setattr(Archive, "put", slow_put)
    async with a_master(tmp_path / "m1", archive=url) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: puts == 1 and stored(tmp_path) == [])
        assert (await api.run(run["id"]))["state"] == "succeeded"
        assert not api.master.context.archiver.last_error  # type: ignore[attr-defined]


async def test_an_incomplete_run_is_not_archived(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    async with a_master(data_dir) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: files_of(data_dir, run) == {"index", ".sealed"})
    [path] = (data_dir / "logs" / run["id"]).glob("*.sealed")
    other = path.rename(path.with_name(f"{wire.new_id()}.sealed"))
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        await a_run(api, agent)
        await until(lambda: stored(tmp_path) == [".sealed", "index"])
        other.rename(path)
        await until(lambda: stored(tmp_path) == [".sealed", ".sealed", "index", "index"])


async def test_unreachable_former_archive_does_not_block_uploads(
    tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = tmp_path / "m1"
    delete_below = Archive.delete_below

    def away(self: Archive, name: str) -> int:
        if self.url == url:
            raise PistageError(Code.UNAVAILABLE, "it does not answer")
        return delete_below(self, name)

    monkeypatch.setattr(Archive, "delete_below", away)
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        first = await a_run(api, agent)
        await until(lambda: is_archived(data_dir, first))
    (tmp_path / "other").mkdir()
    async with a_master(data_dir, archive=f"file://{tmp_path}/other") as api, an_agent(api) as (agent, _):
        archiving = api.master.context.archiver  # type: ignore[attr-defined]
        runs = [await a_run(api, agent) for _ in range(2)]
        await until(lambda: len(list((tmp_path / "other").glob("*/*/*/index"))) == 2)
        await keep(api, runs_max=1, age_s=None)
        await until(lambda: "does not answer" in archiving.last_error)
        runs.append(await a_run(api, agent))
        there = {runs[1]["id"], runs[2]["id"]}  # the dropped run is deleted, and new ones are added
        await until(lambda: {path.parent.parent.name for path in (tmp_path / "other").glob("*/*/*/index")} == there)


async def test_damaged_file_does_not_block_stubs_for_other_runs(tmp_path: Path, url: str) -> None:
    data_dir = tmp_path / "m1"
    async with a_master(data_dir, archive=url) as api, an_agent(api) as (agent, _):
        runs = [await a_run(api, agent) for _ in range(3)]
        await until(lambda: stored(tmp_path) == [".sealed"] * 3 + ["index"] * 3)
    damaged = next(run_id for run_id in os.listdir(data_dir / "logs") if run_id != "term")  # noqa: PTH208 - in directory order
    [path] = (data_dir / "logs" / damaged).glob("*.sealed")
    path.write_bytes(path.read_bytes()[:-5])
    async with a_master(data_dir, archive=url, archive_after="1ms"):
        rest = [run for run in runs if run["id"] != damaged]
        await until(lambda: all(files_of(data_dir, run) == {"index", ".stub"} for run in rest))


@pytest.mark.parametrize("end", ["goes on", "times out"])
@pytest.mark.real_clock("polls while a thread is blocked")
async def test_delayed_upload_of_a_former_leader_is_harmless(
    tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    put, delete_below = Archive.put, Archive.delete_below
    is_stuck, go_on, is_through, stuck = threading.Event(), threading.Event(), threading.Event(), set[int]()

    def slow_put(self: Archive, name: str, path: Path) -> None:
        if is_stuck.is_set():
            put(self, name, path)
            return
        stuck.add(threading.get_ident())
        is_stuck.set()
        assert go_on.wait(60)
        if end == "times out":
            raise PistageError(Code.UNAVAILABLE, "no answer in time")
        put(self, name, path)

    def told_delete(self: Archive, name: str) -> int:
        deleted = delete_below(self, name)
        if threading.get_ident() in stuck and go_on.is_set():
            is_through.set()
        return deleted

    monkeypatch.setattr(Archive, "put", slow_put)
    monkeypatch.setattr(Archive, "delete_below", told_delete)
    async with three_masters(tmp_path, archive=url, archive_after="1ms", election_timeout=3.0, lease=300.0) as masters:
        first = await masters.leader()
        async with an_agent(first) as (agent, _):
            run = await a_run(first, agent)
        await until(is_stuck.is_set)
        _, cluster = await first.call("GET", "/api/v1/cluster")
        others = {one["id"]: tmp_path / one["url"].rpartition(":")[2] for one in cluster["masters"]}
        former = others.pop(cluster["leader"])

        def heirs() -> list[str]:  # masters that have compacted the run; others would have to fetch it first
            there = {master: path for master, path in others.items() if (path / "logs" / run["id"]).is_dir()}
            return [master for master, path in there.items() if ".sealed" in files_of(path, run)]

        await until(lambda: bool(heirs()))
        heir = heirs()[0]
        assert (await first.call("POST", "/api/v1/cluster/transfer", json={"master": heir}))[0] == 200
        second = await masters.leader(other_than=first.url)
        await until(lambda: files_of(former, run) == files_of(others[heir], run) == {"index", ".stub"})
        go_on.set()
        await until(is_through.is_set)
        assert stored(tmp_path) == [".sealed", "index"]
        assert await read(second, run) == LINES


async def test_a_file_that_was_missing_during_an_upload_is_uploaded_next_time(
    tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, delete, away = Archive.put, Archive.delete_below, list[Path]()

    def overtaken(archive: Archive, name: str, path: Path) -> None:
        if path.suffix == ".sealed" and not away:  # more log data arrived
            away.append(path.rename(path.with_suffix(".away")))
        put(archive, name, path)

    def slow(archive: Archive, name: str) -> None:
        delete(archive, name)
        if away[0].exists():  # the new data has been compacted
            away[0].rename(away[0].with_suffix(".sealed"))

    monkeypatch.setattr(Archive, "put", overtaken)
    monkeypatch.setattr(Archive, "delete_below", slow)
    async with a_master(tmp_path / "m1", archive=url) as api, an_agent(api) as (agent, _):
        run = await a_run(api, agent)
        await until(lambda: is_archived(tmp_path / "m1", run))
        assert away
