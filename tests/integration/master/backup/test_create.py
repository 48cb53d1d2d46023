"""Tests of creating backups of a real master.

A backup contains the database state, logs and artifacts, shares unchanged files with the previous backup, and lists
anything that is missing.
"""

import io
import shutil
import tarfile
from pathlib import Path

import pytest

from pistage import wire
from pistage.client.backup import BackupCalls
from pistage.errors import PistageError
from pistage.master.backup.create import newest_backup
from pistage.master.logs.run_archive import pack_run, unpack_run
from tests.support.master.backup.clusters import a_build, back_up, files_below, printed, read, restore, unpack
from tests.support.master.fakes import a_master, an_agent
from tests.support.master.history import compact_history


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_backup_is_sufficient_to_restore_logs_and_artifacts(tmp_path: Path, is_compacted: bool) -> None:
    async with a_master(tmp_path / "old") as api:
        runs = {word: await a_build(api, word, is_sealed=word == "sealed") for word in ("plain", "sealed")}
        if is_compacted:
            assert await compact_history(api.master.context.replica) == 2
        async with an_agent(api) as (agent, _):
            going = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.print(assign, b"so far\n")
            taken = await back_up(api, tmp_path / "backups #1")
    assert (taken.runs, taken.artifacts, taken.unreadable) == (3, 2, [])
    shutil.rmtree(tmp_path / "old")
    assert restore(tmp_path / "new", tmp_path / "backups #1").unreadable == []
    async with a_master(tmp_path / "new") as api:
        for word, run_id in runs.items():
            assert await read(api, run_id) == (printed(word), printed(word))
        assert (await read(api, going["id"]))[0] == b"so far\n"


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_backup_lists_lost_data_and_saves_the_rest(tmp_path: Path, is_compacted: bool) -> None:
    async with a_master(tmp_path / "m") as api:
        lost, _ = await a_build(api, "lost"), await a_build(api, "whole")
        if is_compacted:
            assert await compact_history(api.master.context.replica) == 2
    shutil.rmtree(tmp_path / "m" / "logs" / lost)
    next(path for path in tmp_path.glob("m/files/*/*") if path.read_bytes().startswith(b"lost 0")).unlink()
    async with a_master(tmp_path / "m") as api:
        taken = await back_up(api, tmp_path / "backups")
    assert list(map(str, taken.unreadable)) == [
        "the artifact Hello#1 main/out: no master has 1 of its 3 blocks",
        f"the logs of Hello#1: {len(printed('lost')):,} bytes are missing",
    ]
    contents = restore(tmp_path / "new", taken.path)
    assert (contents.runs, contents.artifacts, len(contents.unreadable)) == (1, 1, 2)


@pytest.mark.parametrize("is_on_its_way", [False, True])
async def test_logs_removed_during_a_backup_are_not_reported_as_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_on_its_way: bool
) -> None:
    save, removed = BackupCalls.save_output, []

    async def remove_and_save(calls: BackupCalls, run_id: str, path: Path) -> bool:
        if not removed:
            removed.append(await api.call("DELETE", f"/api/v1/runs/{run_id}"))
            if is_on_its_way:  # the master has started its response, but finds no file
                return bool(path.write_bytes(b"".join(pack_run(tmp_path / "gone", 0))))
        return await save(calls, run_id, path)

    monkeypatch.setattr(BackupCalls, "save_output", remove_and_save)
    async with a_master(tmp_path / "old") as api:
        gone, kept = await a_build(api, "gone"), await a_build(api, "kept")
        taken = await back_up(api, tmp_path / "backups")
    assert taken.unreadable == restore(tmp_path / "new", taken.path).unreadable == []
    async with a_master(tmp_path / "new") as api:
        assert b"removed while the backup was taken" in (await read(api, gone))[0]
        assert await read(api, kept) == (printed("kept"), printed("kept"))


async def test_unreadable_backup_file_affects_only_its_run(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        bad, _ = await a_build(api, "bad", is_sealed=True), await a_build(api, "good")
        taken = await back_up(api, tmp_path / "backups")
    unpack(taken.path)
    [sealed] = taken.path.glob(f"logs/{bad}/*.sealed")
    sealed.unlink()
    sealed.symlink_to("nothing")
    contents = restore(tmp_path / "new", taken.path)
    assert (contents.runs, [one.what for one in contents.unreadable]) == (1, ["the logs of Hello#1"])


async def test_partial_snapshot_of_a_killed_backup_is_discarded(tmp_path: Path) -> None:
    (tmp_path / "backups" / "unfinished").mkdir(parents=True)
    (tmp_path / "backups" / "unfinished" / ".state.backup.1.part").write_bytes(b"half")
    async with a_master(tmp_path / "m") as api:
        taken = await back_up(api, tmp_path / "backups")
    assert {path.name for path in taken.path.iterdir()} == {"state.backup", "packs"}


async def test_backup_into_another_clusters_directory_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        first = await back_up(api, tmp_path / "backups")
    async with a_master(tmp_path / "empty") as api:
        with pytest.raises(PistageError, match="is a backup of another cluster"):
            await back_up(api, tmp_path / "backups")
    assert newest_backup(tmp_path / "backups") == first.path


def test_logs_compacted_during_a_backup_are_restored_in_compacted_form(tmp_path: Path) -> None:
    attempt = tmp_path / "run" / wire.new_id()
    attempt.mkdir(parents=True)
    for name in ("1.1", "2.1"):
        (attempt / name).write_bytes(b"plain")
    pieces = pack_run(attempt.parent, 0)
    begun = next(pieces)
    attempt.with_suffix(".sealed").write_bytes(b"sealed")
    shutil.rmtree(attempt)
    (tmp_path / "packed").write_bytes(begun + b"".join(pieces))
    unpack_run(tmp_path / "packed", tmp_path / "copy")
    assert files_below(tmp_path / "copy") == {Path(f"{attempt.name}.sealed")}


def test_log_archive_with_path_traversal_is_rejected(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "packed", "w") as archive:
        archive.addfile(tarfile.TarInfo("../index"), io.BytesIO())
    with pytest.raises(PistageError, match="invalid archive of a run's logs"):
        unpack_run(tmp_path / "packed", tmp_path / "copy")
    assert files_below(tmp_path) == {Path("packed")}
