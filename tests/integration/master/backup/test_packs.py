"""Tests of incremental backups: what they read, share, repair and free."""

import errno
import hashlib
import os
import shutil
import tarfile
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from pistage.client.backup import BackupCalls
from pistage.errors import PistageError
from pistage.master.backup import copies, packs
from pistage.master.state import backup_catalog
from pistage.master.state.queries import backup_queries
from pistage.wire.block_compression import compress_block
from tests.support.master.backup.clusters import a_build, back_up, damage, files_below, printed, read, restore, unpack
from tests.support.master.fakes import a_master


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record each download, and each read of logs, blocks or a run's details."""
    made: list[str] = []

    def spy(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def recorded(*arguments: Any, **more: Any) -> Any:
            made.append(name)
            return original(*arguments, **more)

        monkeypatch.setattr(owner, name, recorded)

    spy(BackupCalls, "save_output")
    spy(BackupCalls, "fetch_block")
    spy(copies, "verify_logs")
    spy(packs, "_read_member")
    spy(backup_queries, "run_with_output")
    return made


def first_block(word: str) -> str:
    data = printed(word)
    return f"files/*/{hashlib.sha256(data[: len(data) // 2 + 1]).hexdigest()}"


def packed_names(backup: Path) -> str:
    names = []
    for pack in backup.glob("packs/*.tar"):
        with tarfile.open(pack) as archive:
            names += archive.getnames()
    return " ".join(names)


async def test_a_backup_works_only_on_new_data_and_outlives_the_previous_one(tmp_path: Path, calls: list[str]) -> None:
    async with a_master(tmp_path / "m") as api:
        runs = {"first": await a_build(api, "first")}
        await back_up(api, tmp_path / "backups")
        for_one_run = calls.copy()
        runs |= {word: await a_build(api, word, is_sealed=True) for word in ("a", "b", "c")}
        earlier = (await back_up(api, tmp_path / "backups")).path
        runs["new"] = await a_build(api, "new")
        calls.clear()
        taken = await back_up(api, tmp_path / "backups")
    assert (calls, taken.runs, taken.artifacts) == (for_one_run, 5, 5)
    assert [pack.samefile(taken.path / "packs" / pack.name) for pack in earlier.glob("packs/*.tar")] == [True, True]
    shutil.copytree(taken.path, tmp_path / "elsewhere")
    shutil.rmtree(tmp_path / "backups")
    assert restore(tmp_path / "new", tmp_path / "elsewhere" / "state.backup").unreadable == []
    async with a_master(tmp_path / "new") as api:
        for word, run_id in runs.items():
            assert await read(api, run_id) == (printed(word), printed(word))


@pytest.mark.parametrize("is_silent", [False, True])
async def test_damage_in_an_old_pack_is_found_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calls: list[str], is_silent: bool
) -> None:
    monkeypatch.setattr(backup_catalog, "CHECK_PERIOD", 3)
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "kept", is_sealed=True)
        rotten = await a_build(api, "rots")
        first = (await back_up(api, tmp_path / "backups")).path
        for name in (first_block("rots"), f"logs/{rotten}/*/1.1"):
            damage(first, name, is_silent=is_silent)
        calls.clear()
        for _ in range(3 if is_silent else 1):
            last = await back_up(api, tmp_path / "backups")
    assert (calls.count("save_output"), calls.count("fetch_block"), last.unreadable) == (1, 1, [])
    lost = [one.what for one in restore(tmp_path / "1", first).unreadable]
    assert lost == ["the logs of Hello#2", "the artifact Hello#2 main/out"]
    assert restore(tmp_path / "2", tmp_path / "backups").unreadable == []


@pytest.mark.parametrize("name", [first_block("rots"), "logs/*/index", "logs/*.sealed"], ids=["block", "index", "log"])
async def test_damage_that_a_restore_found_does_not_pass_to_the_next_backup(tmp_path: Path, name: str) -> None:
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "rots", is_sealed=True)
        older = (await back_up(api, tmp_path / "backups")).path
        await back_up(api, tmp_path / "backups")
        damage(older, name, is_silent=True)
        assert restore(tmp_path / "1", older, is_trial=True).unreadable
        await back_up(api, tmp_path / "backups")
    assert restore(tmp_path / "2", tmp_path / "backups").unreadable == []


@pytest.mark.parametrize("is_compressed", [True, False])
async def test_a_backup_copies_blocks_as_stored_and_a_restore_does_not_inflate_them(
    tmp_path: Path, is_compressed: bool
) -> None:
    def blocks_in(directory: Path) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in directory.glob("files/??/*")}

    async with a_master(tmp_path / "m") as api:
        run_id = await a_build(api, "report")
        compressed = {name: compress_block(data) for name, data in blocks_in(tmp_path / "m").items()}
        assert compressed != blocks_in(tmp_path / "m")
        for name, data in compressed.items() if is_compressed else ():
            copies.write_block(tmp_path / "m", bytes.fromhex(name), data)
        backup = (await back_up(api, tmp_path / "backups")).path
    assert restore(tmp_path / "new", backup).unreadable == []
    unpack(backup)
    assert (blocks_in(backup), blocks_in(tmp_path / "new")) == (blocks_in(tmp_path / "m"), compressed)
    async with a_master(tmp_path / "new") as api:
        assert await read(api, run_id) == (printed("report"), printed("report"))


@pytest.mark.parametrize("name", ["*.tar", "catalog.db"])
async def test_a_backup_replaces_a_file_that_the_previous_one_has_lost(tmp_path: Path, name: str) -> None:
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "kept")
        next((await back_up(api, tmp_path / "backups")).path.glob(f"packs/{name}")).unlink()
        await back_up(api, tmp_path / "backups")
    contents = restore(tmp_path / "new", tmp_path / "backups")
    assert (contents.runs, contents.artifacts, contents.unreadable) == (1, 1, [])


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
async def test_a_failed_copy_of_a_pack_is_repeated_or_repaired_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calls: list[str], code: int
) -> None:
    def refuse(source: Path, target: Path) -> None:
        raise OSError(errno.EPERM, "no hard links")

    def copy_partly(source: Path, target: Path) -> None:
        shutil.copyfile(source, target)
        if target.suffix == ".tar":
            os.truncate(target, 100)
            raise OSError(code, "copy failed")

    async with a_master(tmp_path / "m") as api:
        await a_build(api, "kept")
        await back_up(api, tmp_path / "backups")
        calls.clear()
        monkeypatch.setattr(os, "link", refuse)
        with monkeypatch.context() as patch:
            patch.setattr(copies, "copy_file", copy_partly)
            with pytest.raises(PistageError, match="copy failed") if code == errno.ENOSPC else nullcontext():
                await back_up(api, tmp_path / "backups")
        await back_up(api, tmp_path / "backups")
    assert calls.count("save_output") == (code == errno.EIO)
    contents = restore(tmp_path / "new", tmp_path / "backups")
    assert (contents.runs, contents.artifacts, contents.unreadable) == (1, 1, [])


@pytest.mark.parametrize(("removed", "backups"), [(1, 3), (3, 1), (4, 1)])
async def test_deleted_runs_leave_the_packs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, removed: int, backups: int
) -> None:
    monkeypatch.setattr(backup_catalog, "CHECK_PERIOD", 3)
    async with a_master(tmp_path / "m") as api:
        runs = [await a_build(api, word) for word in "abcd"]
        first = (await back_up(api, tmp_path / "backups")).path
        for run_id in runs[:removed]:
            await api.call("DELETE", f"/api/v1/runs/{run_id}")
        for _ in range(backups):
            last = (await back_up(api, tmp_path / "backups")).path
    names = packed_names(last)
    assert [run_id for run_id in runs if run_id in names] == runs[removed:]
    assert [word for word in "abcd" if first_block(word)[-64:] in names] == list("abcd")[removed:]
    for backup, count in ((first, 4), (last, 4 - removed)):
        contents = restore(tmp_path / backup.name, backup)
        assert (contents.runs, contents.artifacts, contents.unreadable) == (count, count, [])


async def test_a_backup_with_plain_files_is_restored_and_continued(tmp_path: Path, calls: list[str]) -> None:
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "old", is_sealed=True)
        unpack(released := (await back_up(api, tmp_path / "backups")).path)
        shutil.rmtree(released / "packs")
        for part in ("logs", "files"):
            assert files_below(released / part) <= files_below(tmp_path / "m" / part)
        calls.clear()
        taken = await back_up(api, tmp_path / "backups")
    assert not {"save_output", "fetch_block"} & set(calls)
    for backup in (released, taken.path):
        contents = restore(tmp_path / backup.name, backup)
        assert (contents.runs, contents.artifacts, contents.unreadable) == (1, 1, [])


async def test_the_hint_for_a_damaged_catalog_makes_the_backup_restorable(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "kept")
        backup = (await back_up(api, tmp_path / "backups")).path
    (backup / "packs" / "catalog.db").write_bytes(b"damaged")
    with pytest.raises(PistageError, match=r"catalog\.db is damaged") as raised:
        restore(tmp_path / "new", backup)
    assert "`for pack in packs/*.tar; do tar -xf $pack; done`" in raised.value.hint
    unpack(backup)
    contents = restore(tmp_path / "new", backup)
    assert (contents.runs, contents.artifacts, contents.unreadable) == (1, 1, [])
