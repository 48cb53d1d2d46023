"""Tests that the command line of every release, installed without extras, backs up this version."""

import asyncio
import os
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pistage.client.transport import SILENCE_S
from pistage.core import limits
from pistage.core.machine.history import details
from pistage.master.backup.copies import write_block
from pistage.master.logs import run_archive
from pistage.master.state import page_copy
from pistage.wire.block_compression import compress_block
from tests.support import program
from tests.support.e2e.upgrade.releases import RELEASES, Release
from tests.support.executable import directory_for_programs
from tests.support.master.backup.clusters import a_build, context_of, printed, read, restore
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.history import compact_history

pytestmark = [pytest.mark.timeout(1800), pytest.mark.nightly("tests/integration/master/backup/test_older_clients.py")]
SAVES = [(one, "snapshot") for one in RELEASES] + [(one, "backup") for one in RELEASES[2:]]  # 0.3.0 added `backup`


@pytest.fixture(scope="module")
def clients() -> Iterator[dict[Release, Path]]:
    with directory_for_programs() as programs:
        yield {release: release.install(programs) for release in RELEASES}


async def save(api: Api, client: Path, command: str, path: Path) -> None:
    environ = {"PATH": os.environ["PATH"], "HOME": str(path.parent), "PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
    words = ["cluster", command, str(path)]
    code, out, err = await program.call(words, environ, directory=path.parent, program=[str(client)])
    assert code == 0, (client, out + err)


@pytest.mark.parametrize(("release", "command"), SAVES, ids=lambda one: getattr(one, "version", one))
async def test_what_a_released_client_saves_restores_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clients: dict[Release, Path], release: Release, command: str
) -> None:
    monkeypatch.setattr(run_archive, "_KEEPALIVE_BLOCKS", 2)
    async with a_master(tmp_path / "m") as api:
        runs = {word: await a_build(api, word, is_sealed=True) for word in ("short", "long" * 300)}
        assert await compact_history(context_of(api).replica) == 2
        for block in list(tmp_path.glob("m/files/??/*")):  # as a real agent sends them
            write_block(tmp_path / "m", bytes.fromhex(block.name), compress_block(block.read_bytes()))
        await save(api, clients[release], command, tmp_path / "saved")
        runs["recent"] = await a_build(api, "recent")
        await save(api, clients[release], command, tmp_path / "saved")
    (tmp_path / "new").mkdir()
    for name in ("logs", "files") if command == "snapshot" else ():
        (tmp_path / "m" / name).rename(tmp_path / "new" / name)
    contents = restore(tmp_path / "new", tmp_path / "saved", is_replacing=True)
    assert (contents.runs, contents.artifacts, contents.unreadable) == (3, 3, [])
    async with a_master(tmp_path / "new") as api:
        for word, run_id in runs.items():
            assert await read(api, run_id) == (printed(word), printed(word))


async def test_released_clients_wait_for_a_slow_and_large_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clients: dict[Release, Path]
) -> None:
    copy_verified, unpack, size = page_copy.copy_verified, details.unpack, 520 * limits.MIB

    def copy_slowly(*arguments: Any) -> Any:
        monkeypatch.setattr(page_copy, "copy_verified", copy_verified)
        time.sleep(2 * SILENCE_S + 10)  # longer than a request and its retry
        return copy_verified(*arguments)

    def unpack_much(db: sqlite3.Connection, run_id: str) -> None:
        unpack(db, run_id)
        db.execute("CREATE TABLE ballast (content)")
        db.executemany("INSERT INTO ballast VALUES (zeroblob(?))", [(limits.MIB,)] * (size // limits.MIB))

    async with a_master(tmp_path / "m") as api:
        await a_build(api, "old")
        await compact_history(context_of(api).replica)
        monkeypatch.setattr(page_copy, "copy_verified", copy_slowly)
        monkeypatch.setattr(details, "unpack", unpack_much)
        await asyncio.gather(*(save(api, clients[one], "snapshot", tmp_path / one.version) for one in RELEASES))
    for version in ("0.3.0", "0.4.0"):
        assert (tmp_path / version).stat().st_size > size
        (tmp_path / version).unlink()
