"""Tests of backups by clients before 0.5.0, which know neither compacted runs, nor zstd, nor polling for a snapshot."""

import asyncio
import shutil
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.core import limits
from pistage.core.machine.history import details
from pistage.errors import PistageError
from pistage.master.api.cluster import snapshot_download
from pistage.master.logs import run_archive
from pistage.master.logs.compacted_file import CompactedFile
from pistage.master.state import page_copy, snapshots
from pistage.master.state.queries.backup_queries import open_snapshot
from pistage.wire import codecs
from tests.support.master.backup.clusters import a_build, context_of, printed, read, restore
from tests.support.master.fakes import Api, a_master
from tests.support.master.history import compact_history
from tests.support.virtual_time import CLOCK
from tests.support.waiting import until

# The joins by which those clients list what to save.
LISTED = """
SELECT (SELECT COUNT(*) FROM run JOIN attempt ON run_id = run.id JOIN step ON step.attempt_id = attempt.id),
  (SELECT COUNT(*) FROM artifact JOIN task USING (run_id, position))
"""


async def download(api: Api, client: str, path: str = "snapshot") -> tuple[int, bytes]:
    async with api.session.get(f"{api.url}/api/v1/cluster/{path}", headers={"User-Agent": client}) as answer:
        return answer.status, await answer.read()


@pytest.mark.parametrize(("client", "listed"), [("pistage/0.3.0", 1), ("pistage/0.4.0", 1), ("curl/8", 0)])
async def test_an_older_client_finds_compacted_runs_in_its_snapshot(tmp_path: Path, client: str, listed: int) -> None:
    async with a_master(tmp_path / "m") as api:
        run_id = await a_build(api, "old")
        assert await compact_history(context_of(api).replica) == 1
        (tmp_path / "saved").write_bytes((await download(api, client))[1])
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))
    with closing(open_snapshot(tmp_path / "saved")) as db:
        assert db.execute(LISTED).fetchone() == (listed, listed)
    assert restore(tmp_path / "m", tmp_path / "saved", is_replacing=True).unreadable == []
    async with a_master(tmp_path / "m") as api:
        assert await read(api, run_id) == (printed("old"), printed("old"))


async def test_an_older_client_is_told_if_the_disk_has_no_room_for_the_uncompacted_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    room, usage = 8 * limits.MIB, shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(snapshots, "RESERVE_BYTES", usage.free - room)
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "old")
        assert await compact_history(context_of(api).replica) == 1
        assert (await download(api, "pistage/0.4.0"))[0] == 200
        fill = f"CREATE TABLE big AS SELECT zeroblob({2 * room})"
        monkeypatch.setattr(details, "unpack", lambda db, _: db.execute(fill))
        status, body = await download(api, "pistage/0.4.0")
        assert (status, b"upgrade Pistage on this machine" in body) == (507, True)
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))


@pytest.mark.parametrize("client", ["pistage/0.1.0", "pistage/0.4.0"])
@pytest.mark.parametrize("outcome", ["copied", "rebuilt", "failed", "abandoned"])
async def test_an_older_client_receives_bytes_while_its_snapshot_is_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, client: str, outcome: str
) -> None:
    may_copy, copy_verified = threading.Event(), page_copy.copy_verified

    def copy_late(*arguments: Any) -> Any:
        assert may_copy.wait(30)
        if outcome == "failed":
            raise OSError("a bad sector")
        return copy_verified(*arguments)

    async with a_master(tmp_path / "m") as api:
        await a_build(api, "old")
        await compact_history(context_of(api).replica)
        monkeypatch.setattr(snapshot_download, "_KEEPALIVE_S", 0.001)
        monkeypatch.setattr(page_copy, "copy_verified", copy_late)
        if outcome == "rebuilt":
            monkeypatch.setattr(page_copy.PageChecksums, "of_open_read", lambda _: None)
        async with api.session.get(f"{api.url}/api/v1/cluster/snapshot", headers={"User-Agent": client}) as answer:
            with CLOCK.flowing():  # the virtual clock nearly stands still while a thread is blocked
                early = await answer.content.readexactly(24)
            may_copy.set()
            if outcome == "failed":
                with pytest.raises(aiohttp.ClientPayloadError):
                    await answer.read()
                assert "a bad sector" in caplog.text
            elif outcome != "abandoned":
                (tmp_path / "saved").write_bytes(early + await answer.read())
                await asyncio.to_thread(restore, tmp_path / "new", tmp_path / "saved")
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))


@pytest.mark.parametrize("client", ["pistage/0.3.0", "pistage/0.4.0"])
async def test_an_older_client_gets_compressed_logs_that_need_no_zstd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, client: str
) -> None:
    async def save(user_agent: str) -> Path:
        (tmp_path / "tar").write_bytes((await download(api, user_agent, f"backup/output/{run_id}"))[1])
        run_archive.unpack_run(tmp_path / "tar", tmp_path / "run")
        return tmp_path / "run" / stored.name

    monkeypatch.setattr(run_archive, "_KEEPALIVE_BLOCKS", 1)
    word = "long" * 300  # several blocks
    async with a_master(tmp_path / "m") as api:
        run_id = await a_build(api, word, is_sealed=True)
        (stored,) = tmp_path.glob("m/logs/*/*.sealed")
        assert (await save("pistage/0.5.0")).read_bytes() == stored.read_bytes()
        saved = await save(client)
        with monkeypatch.context() as patch:
            patch.setattr(codecs, "_module", lambda: None)
            assert b"".join(CompactedFile.open(saved).blocks("1", 1)) == printed(word)
            with pytest.raises(PistageError, match="zstd"):
                CompactedFile.open(stored).read("1", 1, 0, 1)
        assert saved.stat().st_size < len(printed(word)) / 10

        stored.write_bytes(damaged := stored.read_bytes()[:20] + b"????" + stored.read_bytes()[24:])
        assert (await save(client)).read_bytes() == damaged
