"""Tests that an interrupted snapshot, backup or restore continues, and leaves no copy behind."""

import asyncio
import hashlib
import os
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.screen import meter
from pistage.client import Client, backup
from pistage.client.network import BrokenError
from pistage.errors import PistageError
from pistage.master.backup import copies, packs
from pistage.master.backup import restore as restoring
from pistage.master.state import page_copy
from tests.support.master.backup.clusters import a_build, back_up, restore, save_snapshot
from tests.support.master.fakes import TOKEN, a_master
from tests.support.waiting import until


class KilledError(BaseException):
    """Stands for the end of the process."""


def spy(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, failures: dict[int, BaseException]) -> list[Any]:
    """Record the arguments of each call that is let through. Fail the calls whose numbers are in `failures`."""
    original, calls = getattr(owner, name), []

    def recorded(*arguments: Any, **more: Any) -> Any:
        if failure := failures.pop(len(calls), None):
            raise failure
        calls.append(arguments)
        return original(*arguments, **more)

    monkeypatch.setattr(owner, name, recorded)
    return calls


def is_intact(snapshot: Path) -> bool:
    data = snapshot.read_bytes()
    return data.startswith(b"SQLite") and hashlib.sha256(data[:-32]).digest() == data[-32:]


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_a_repeated_command_waits_for_the_same_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy_verified, may_finish, made = page_copy.copy_verified, threading.Event(), []

    def slow(*arguments: Any) -> Any:
        copied = copy_verified(*arguments)
        made.append(copied)
        assert may_finish.wait(120)
        return copied

    def kill_while_copying(phase: str, done: int, total: int) -> None:
        if phase == "the master is copying its state" and made:
            raise KilledError

    monkeypatch.setattr(page_copy, "copy_verified", slow)
    async with a_master(tmp_path / "m") as api, Client([api.url], TOKEN) as client:
        with pytest.raises(KilledError):
            await client.save_snapshot(tmp_path / "saved", progress=kill_while_copying)
        await api.submit()
        may_finish.set()
        await client.save_snapshot(tmp_path / "saved")
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))
    assert (len(made), is_intact(tmp_path / "saved")) == (1, True)
    assert sorted(await asyncio.to_thread(os.listdir, tmp_path)) == ["m", "saved"]


@pytest.mark.parametrize("failure", [BrokenError("reset"), KilledError()])
@pytest.mark.parametrize("is_same_copy", [True, False])
async def test_a_download_continues_only_the_same_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: BaseException, is_same_copy: bool
) -> None:
    """The master keeps its copy, as it does if its response was larger than the socket's buffers."""
    take, received = backup._Download._take, []

    def take_then_fail(download: backup._Download, piece: bytes) -> None:
        is_first = not received
        received.append(piece[:100] if is_first else piece)
        take(download, received[-1])
        if is_first:
            download._etag = download._etag if is_same_copy else '"other"'
            download._saved.write_text(f"{download._transfer} {download._etag}")
            raise failure

    monkeypatch.setattr(backup._Download, "_take", take_then_fail)
    monkeypatch.setattr("pistage.master.state.snapshots._Copy.is_abandoned", False)
    async with a_master(tmp_path / "m") as api:
        if isinstance(failure, KilledError):
            with pytest.raises(KilledError):
                await save_snapshot(api, tmp_path / "saved")
        saved = await save_snapshot(api, tmp_path / "saved")
    assert is_intact(saved)
    assert sum(map(len, received)) + 32 == saved.stat().st_size + (0 if is_same_copy else len(received[0]))


async def test_two_snapshots_cannot_be_written_to_one_file(tmp_path: Path) -> None:
    first = backup._Download(tmp_path / "saved")
    async with a_master(tmp_path / "m") as api:
        with pytest.raises(PistageError, match="another snapshot is being written"):
            await save_snapshot(api, tmp_path / "saved")
        first.close()
        assert is_intact(await save_snapshot(api, tmp_path / "saved"))


async def test_a_repeated_backup_keeps_what_was_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packs, "_CHECKPOINT_S", 0.0)
    logs = spy(monkeypatch, backup.BackupCalls, "save_output", {2: KilledError()})
    blocks = spy(monkeypatch, backup.BackupCalls, "fetch_block", {6: KilledError()})
    async with a_master(tmp_path / "m") as api:
        for word in "abc":
            await a_build(api, word)
        for _ in range(2):
            with pytest.raises(KilledError):
                await back_up(api, tmp_path / "backups")
        await back_up(api, tmp_path / "backups")
    assert (len(logs), len(blocks)) == (3, len({digest for _, digest in blocks}))
    contents = restore(tmp_path / "new", tmp_path / "backups")
    assert (contents.runs, contents.artifacts, contents.unreadable) == (3, 3, [])


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_repeated_restore_skips_what_is_verified_and_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    async with a_master(tmp_path / "m") as api:
        for word in "abc":
            await a_build(api, word)
        await back_up(api, tmp_path / "backups")
    monkeypatch.setattr(restoring, "_BATCH", 1)
    runs = spy(monkeypatch, restoring.RestoredContents, "_bring_run", {2: KilledError()})
    spy(monkeypatch, copies, "sync_tree", {0: KilledError()})
    for _ in range(2):
        with pytest.raises(KilledError):
            restore(tmp_path / "new", tmp_path / "backups")
    assert len(runs) == 3
    for part in ("logs", "files") if is_deleted else ():
        shutil.rmtree(tmp_path / "new" / part)
    blocks = spy(monkeypatch, restoring.RestoredContents, "_bring_block", {})
    contents = restore(tmp_path / "new", tmp_path / "backups")
    assert (contents.runs, contents.artifacts, contents.unreadable) == (3, 3, [])
    assert (len(runs), len(blocks)) == ((6, 12) if is_deleted else (3, 3))  # a bundle's index is always read
    assert not (tmp_path / "new" / "restore-journal").exists()


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_progress_is_shown_in_place_or_as_lines(monkeypatch: pytest.MonkeyPatch, is_terminal: bool) -> None:
    shown: list[str] = []
    monkeypatch.setattr(meter, "_TERMINAL_S" if is_terminal else "_LOG_S", 0.001)
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    monkeypatch.setattr(meter.terminal, "echo", lambda text, err, nl: shown.append(text + "\n" * nl))
    with meter.progress_meter() as progress:
        progress("saving 8 artifacts", 2, 8)
        await until(lambda: any(line.startswith("saving 8 artifacts: 25% (") for line in shown))
    assert {line[-1] for line in shown} == {"\r" if is_terminal else "\n"}
