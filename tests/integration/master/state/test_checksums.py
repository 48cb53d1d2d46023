"""Tests that checksums detect disk corruption in a master's SQLite files: the Raft log and the state database.

A changed byte is either detected at the next start or has no effect. A full disk is not mistaken for corruption.
Checksums are written at each SQLite checkpoint.
"""

import errno
import os
import random
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from pistage import raft
from pistage.core import commands as c
from pistage.errors import PistageError
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.state.checksums import DamagedError, PageChecksums, is_disk_full
from pistage.master.state.database import StateDatabase
from pistage.master.state.snapshots import copy_state
from pistage.wire.entries import pack_command
from tests.support.core.plans import a_plan
from tests.support.master.fakes import a_log

FLIPS = 25  # random positions per file, in addition to its first and last bytes


def places(path: Path, seed: int) -> list[int]:
    size, rng = path.stat().st_size, random.Random(seed)
    return sorted({*range(0, min(40, size), 3), size - 1, *(rng.randrange(size) for _ in range(FLIPS))})


def flip(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x10]))


def submitted(index: int) -> raft.Entry:
    run = c.SubmitRun(at=index, run_id=f"r{index:04}", project="default", owner="o", plan=a_plan(), source="x" * 300)
    return raft.Entry(index=index, term=1, payload=pack_command(run))


def crashed(directory: Path, name: str) -> Path:
    """Copy `directory` as a process killed at this moment would leave it, and return the copy."""
    return Path(shutil.copytree(directory, directory.with_name(name)))


def persist(log: RaftLog, entries: list[raft.Entry]) -> None:
    log.write([raft.Persist(seq=1, term=1, last_index=entries[-1].index, entries=tuple(entries))])


def a_crashed_log(tmp_path: Path) -> Path:
    """Return the directory of a crashed Raft log.

    Some entries are in the database file and some in its write-ahead log, which also supersedes pages of the file.
    """
    log = a_log(tmp_path / "live")
    for first in range(1, 40, 3):
        persist(log, [submitted(n) for n in range(first, first + 3)])
    log.close()
    log = RaftLog(tmp_path / "live" / "raft.db")
    log._checkpoint()
    for n in range(40, 60):
        persist(log, [submitted(n)])
    left = crashed(tmp_path / "live", "left")
    log.close()
    return left


@pytest.mark.parametrize("name", ["raft.db", "raft.db-wal", "raft.db-sums"])
def test_flipped_byte_in_the_raft_log_is_detected_or_harmless(tmp_path: Path, name: str) -> None:
    (tmp_path / "live").mkdir()
    left = a_crashed_log(tmp_path)
    whole = RaftLog(crashed(left, "whole") / "raft.db")
    found = 0
    for at in places(left / name, 1):
        shutil.rmtree(tmp_path / "damaged", ignore_errors=True)
        damaged = crashed(left, "damaged")
        flip(damaged / name, at)
        try:
            log = RaftLog(damaged / "raft.db")
        except PistageError as error:
            assert "raft.db" in error.message and "pistage cluster join" in (error.hint or ""), at
            found += 1
            continue
        assert (log.entries, log.hard_state, log.base, log.identity) == (
            whole.entries,
            whole.hard_state,
            whole.base,
            whole.identity,
        ), at
        log.close()
    whole.close()
    assert found


@pytest.mark.parametrize("cut", [0.0, 0.5, 0.99])
@pytest.mark.parametrize("name", ["raft.db", "raft.db-wal", "raft.db-sums"])
def test_truncated_raft_log_is_rejected_unless_nothing_is_lost(tmp_path: Path, name: str, cut: float) -> None:
    (tmp_path / "live").mkdir()
    left = a_crashed_log(tmp_path)
    whole = RaftLog(crashed(left, "whole") / "raft.db")
    entries = whole.entries
    whole.close()
    with (left / name).open("r+b") as file:
        file.truncate(int((left / name).stat().st_size * cut))
    try:
        log = RaftLog(left / "raft.db")
    except PistageError as error:
        assert "raft.db" in error.message and "pistage cluster join" in (error.hint or "")
        return
    # The write-ahead log may hold newer copies of the last pages of the database.
    assert (name, cut, log.entries) == ("raft.db", 0.99, entries)
    log.close()


def dump(path: Path) -> list[str]:
    db = sqlite3.connect(path)
    rows = list(db.iterdump())
    db.close()
    return rows


def a_crashed_state(tmp_path: Path, *, while_checkpointed: bool) -> tuple[Path, int]:
    """Return the directory of a crashed state, and its durable index.

    It is applied up to entry 60 and checkpointed at 40. With `while_checkpointed`, a reader has blocked a later
    checkpoint at 50.
    """
    (tmp_path / "live").mkdir()
    state = StateDatabase(tmp_path / "live" / "state.db")
    state.apply([submitted(n) for n in range(1, 41)])
    state.checkpoint()
    state.apply([submitted(n) for n in range(41, 51)])
    reader = sqlite3.connect(f"file:{state.path}?mode=ro", uri=True, isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT COUNT(*) FROM run").fetchone()
    state.apply([submitted(n) for n in range(51, 61)])
    if while_checkpointed:
        state.checkpoint()
    assert state.durable_index == 40
    left = crashed(tmp_path / "live", "left")
    reader.close()
    state.close()
    return left, 40


def brought_up(path: Path, least: int) -> list[str]:
    """Apply the remaining entries to the state, and return its content and digest.

    The Raft log has the entries after `least`.
    """
    state = StateDatabase(path)
    assert least <= state.position.index <= 60
    for n in range(state.position.index + 1, 61):
        state.apply([submitted(n)])
    state.close()
    return [*dump(path), state.position.digest.hex()]


@pytest.mark.parametrize("while_checkpointed", [False, True])
@pytest.mark.parametrize("name", ["state.db", "state.db-wal", "state.db-sums"])
def test_flipped_byte_in_the_state_is_detected_or_harmless(tmp_path: Path, name: str, while_checkpointed: bool) -> None:
    left, durable = a_crashed_state(tmp_path, while_checkpointed=while_checkpointed)
    whole = brought_up(crashed(left, "whole") / "state.db", durable)
    found = 0
    for at in places(left / name, 2):
        shutil.rmtree(tmp_path / "damaged", ignore_errors=True)
        damaged = crashed(left, "damaged")
        flip(damaged / name, at)
        try:
            assert brought_up(damaged / "state.db", durable) == whole, at
        except PistageError as error:
            assert "state.db" in error.message and "pistage cluster join" in (error.hint or ""), at
            found += 1
    # The state's write-ahead log may lose its end, as in a power failure. Replaying raft.db repairs that.
    assert found or (name, while_checkpointed) == ("state.db-wal", False)


def test_a_checkpoint_does_not_wait_for_a_reader(tmp_path: Path) -> None:
    state = StateDatabase(tmp_path / "state.db")
    state.apply([submitted(1)])
    reader = sqlite3.connect(f"file:{state.path}?mode=ro", uri=True, isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT COUNT(*) FROM run").fetchone()
    state.apply([submitted(2)])
    durable = state.durable_index
    assert state._db.execute("PRAGMA busy_timeout").fetchone() == (0,), "it waits for nobody"
    state.checkpoint()
    assert state.durable_index == durable < 2
    reader.close()
    state.checkpoint()
    assert state.durable_index == 2
    state.close()


def killed_in(step: str, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that makes the next checkpoint abort at the start of `step`, as if killed."""

    def die(*_: object) -> None:
        raise KeyboardInterrupt

    return lambda: monkeypatch.setattr(f"pistage.master.state.checksums.PageChecksums.{step}", die)


def test_a_snapshot_killed_during_its_first_checkpoint_is_not_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "live").mkdir()
    state = StateDatabase(tmp_path / "live" / "state.db")
    state.apply([submitted(n) for n in range(1, 10)])
    copy_state(state.path, tmp_path / "installed.db")
    state.close()
    with monkeypatch.context() as patch:
        killed_in("_write", patch)()
        with pytest.raises(KeyboardInterrupt):
            StateDatabase(tmp_path / "installed.db")
    again = StateDatabase(tmp_path / "installed.db")
    assert again.position.index == 9
    again.close()


def test_failed_checksum_write_is_not_reported_as_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk is full during a checkpoint, the log receives more writes, and then the process is killed."""
    (tmp_path / "live").mkdir()
    log = a_log(tmp_path / "live")
    persist(log, [submitted(1)])
    persist(log, [submitted(n) for n in range(2, 400)])
    write, written = PageChecksums._write, 0

    def full(sums: PageChecksums, mark: int) -> None:
        nonlocal written
        written += 1
        if written > 1:
            raise OSError(errno.ENOSPC, "full")
        write(sums, mark)

    with monkeypatch.context() as patch:
        patch.setattr(PageChecksums, "_write", full)
        log._checkpoint()
    assert written == 2
    persist(log, [submitted(400)])
    again = RaftLog(crashed(tmp_path / "live", "left") / "raft.db")
    assert again.last_index == 400
    again.close()
    log._checkpoint()
    persist(log, [submitted(401)])
    left = crashed(tmp_path / "live", "later")
    flip(left / "raft.db", (left / "raft.db").stat().st_size // 2)
    with pytest.raises(DamagedError):
        RaftLog(left / "raft.db")
    log.close()


@pytest.mark.parametrize(
    ("code", "said"),
    [
        (sqlite3.SQLITE_FULL, "its disk is full"),
        (sqlite3.SQLITE_CANTOPEN, "cannot be opened"),
        (sqlite3.SQLITE_READONLY_DIRECTORY, "cannot be opened"),
        (sqlite3.SQLITE_IOERR_SHMSIZE, "cannot be opened"),
    ],
)
def test_disk_or_permission_errors_are_not_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, said: str
) -> None:
    def refuse(*given: object, **named: object) -> sqlite3.Connection:
        error = sqlite3.OperationalError("refused")
        error.sqlite_errorcode = code
        raise error

    a_log(tmp_path).close()
    StateDatabase(tmp_path / "state.db").close()
    monkeypatch.setattr("pistage.master.consensus.raft_log.sqlite3.connect", refuse)
    for opened in (lambda: RaftLog(tmp_path / "raft.db"), lambda: StateDatabase(tmp_path / "state.db")):
        with pytest.raises(PistageError, match=said) as caught:
            opened()
        assert not isinstance(caught.value, DamagedError)
        assert caught.value.hint and "pistage cluster join" not in caught.value.hint


@pytest.mark.parametrize(("reason", "is_full_then"), [(errno.EDQUOT, True), (errno.ENOSPC, True), (None, False)])
def test_an_exhausted_quota_counts_as_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: int | None, is_full_then: bool
) -> None:
    """SQLite can report the same write error for an exhausted quota, a full disk and a broken disk."""

    def reserve(file: int, start: int, length: int) -> None:
        if reason is not None:
            raise OSError(reason, os.strerror(reason))

    monkeypatch.setattr(os, "posix_fallocate", reserve)
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
    assert is_disk_full(error, tmp_path / "raft.db") is is_full_then
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
    assert not is_disk_full(error, tmp_path / "raft.db")
    assert list(tmp_path.iterdir()) == []


def test_a_state_in_use_is_locked_against_other_processes(tmp_path: Path) -> None:
    (tmp_path / "live").mkdir()
    state = StateDatabase(tmp_path / "live" / "state.db")
    state.apply([submitted(1)])
    state.checkpoint()
    state.apply([submitted(2)])
    look = f"import sqlite3; sqlite3.connect({str(state.path)!r}, timeout=0).execute('SELECT COUNT(*) FROM run')"
    looked = subprocess.run([sys.executable, "-c", look], capture_output=True, text=True, check=False)
    assert "database is locked" in looked.stderr
    again = StateDatabase(crashed(tmp_path / "live", "left") / "state.db")
    assert again.position.index == 2
    again.close()
    state.close()


def test_checksums_are_durable_before_the_wal_is_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power failure must not leave the old checksums together with an empty write-ahead log."""
    state = StateDatabase(tmp_path / "state.db")
    state.apply([submitted(1)])  # the first apply always checkpoints
    state.apply([submitted(2)])
    synced: list[tuple[bool, int]] = []

    def sync(directory: Path) -> None:
        size = (directory / "state.db-wal").stat().st_size
        synced.append((size > 0, PageChecksums(state.path)._read()))

    monkeypatch.setattr("pistage.master.state.checksums.sync_directory", sync)
    state.checkpoint()
    assert synced == [(True, 2)]
    assert (tmp_path / "state.db-wal").stat().st_size == 0
    state.close()


def test_raft_log_append_succeeds_if_its_progress_marker_hits_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    log = a_log(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("pistage.master.consensus.raft_log.os.pwrite", full)
        persist(log, [submitted(1)])
    persist(log, [submitted(2)])
    log.close()
    log = RaftLog(tmp_path / "raft.db")
    assert log.last_index == 2
    log.close()
