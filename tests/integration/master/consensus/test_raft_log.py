"""The Raft log on disk: durable writes survive a restart, corruption is detected, and erased entries leave no trace in
the files.
"""

import errno
import gc
import os
import shutil
import sqlite3
from enum import StrEnum
from pathlib import Path
from typing import Any

import pytest

from pistage import raft
from pistage.errors import PistageError
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.state.checksums import DamagedError, PageChecksums
from tests.support.master.fakes import a_log, write


def entries(first: int, last: int, term: int = 1) -> list[raft.Entry]:
    return [raft.Entry(index=n, term=term, payload=b"payload %d" % n) for n in range(first, last + 1)]


def reopened(directory: Path) -> RaftLog:
    return RaftLog(directory / "raft.db")


def test_the_raft_log_reads_back_everything_it_wrote(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 5), hard_state=raft.HardState(term=3, vote="m2"))
    write(store, entries(4, 6, term=3), truncate_from=4)
    store.close()
    store = reopened(tmp_path)
    assert store.hard_state == raft.HardState(term=3, vote="m2")
    assert [(entry.index, entry.term) for entry in store.entries] == [(1, 1), (2, 1), (3, 1), (4, 3), (5, 3), (6, 3)]
    store.close()


def test_compaction_removes_covered_entries_and_keeps_the_crc_chain(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 10))
    write(store, [], base=raft.Base(index=7, term=1, config=raft.Membership(voters=("m1", "m2"))))
    write(store, entries(11, 11))
    store.close()
    store = reopened(tmp_path)
    assert [entry.index for entry in store.entries] == [8, 9, 10, 11]
    assert store.base == raft.Base(index=7, term=1, config=raft.Membership(voters=("m1", "m2")))
    store.close()


def test_installing_a_snapshot_empties_the_log_and_increments_its_generation(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 3))
    write(store, [], install=raft.Base(index=50, term=4, config=raft.Membership(voters=("m2",))))
    write(store, entries(51, 52, term=4))
    store.close()
    store = reopened(tmp_path)
    assert (store.generation, store.base.index, [entry.index for entry in store.entries]) == (2, 50, [51, 52])
    store.close()


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """Return the data directory of a killed master, whose last writes are only in SQLite's write-ahead log."""
    (tmp_path / "alive").mkdir()
    store = a_log(tmp_path / "alive")
    write(store, entries(1, 10))
    write(store, entries(11, 50))
    shutil.copytree(tmp_path / "alive", tmp_path / "killed")
    store.close()
    assert (tmp_path / "killed" / "raft.db-wal").stat().st_size > 0
    return tmp_path / "killed"


@pytest.mark.parametrize("error", [KeyboardInterrupt, ValueError, MemoryError])
def test_an_interrupted_start_leaves_the_raft_log_unchanged(
    killed: Path, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    before = {path.name: path.read_bytes() for path in killed.iterdir() if path.suffix != ".db-shm"}

    def stumble(store: RaftLog, db: sqlite3.Connection) -> list[raft.Entry]:
        raise error("in the middle")

    with monkeypatch.context() as patched, pytest.raises((error, PistageError)):
        patched.setattr(RaftLog, "_verified", stumble)
        reopened(killed)
    gc.collect()
    assert {name: (killed / name).read_bytes() for name in before} == before
    store = reopened(killed)
    assert store.last_index == 50
    store.close()


def test_unclosed_raft_log_is_intact_at_the_next_start(killed: Path) -> None:
    store = reopened(killed)
    os.close(store._mark_fd)
    store._db.close()  # as at process exit: SQLite checkpoints its write-ahead log
    assert (killed / "raft.db-wal").exists() is False
    for _ in range(2):
        store = reopened(killed)
        assert store.last_index == 50
        store.close()
    assert (killed / "raft.db-sums").exists()


def test_reopened_log_keeps_its_checksums_after_a_failed_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    former = a_log(tmp_path)
    write(former, entries(1, 3))

    def is_full(sums: PageChecksums, db: sqlite3.Connection, mark: int) -> bool:
        raise OSError(errno.ENOSPC, "no space left")

    with monkeypatch.context() as patched:
        patched.setattr(PageChecksums, "checkpoint", is_full)
        former.close()
    assert not (tmp_path / "raft.db-sums").exists()
    reopened(tmp_path).close()
    del former
    gc.collect()
    assert (tmp_path / "raft.db-sums").exists()


def test_entries_of_another_version_are_not_reported_as_damage(killed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft, "EntryKind", StrEnum("EntryKind", ["other"]))
    with pytest.raises(PistageError, match="data that this version cannot read") as refusal:
        reopened(killed)
    assert not isinstance(refusal.value, DamagedError)


def test_a_write_to_a_full_disk_changes_nothing_in_the_raft_log(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 3))
    pages = store._db.execute("PRAGMA page_count").fetchone()[0]
    store._db.execute(f"PRAGMA max_page_count = {pages}")
    big = raft.Entry(index=4, term=1, payload=os.urandom(1 << 20))
    with pytest.raises(PistageError, match="disk is full"):
        write(store, [big], hard_state=raft.HardState(term=9))
    store._db.execute("PRAGMA max_page_count = 1000000")
    assert (store.last_index, store.generation) == (3, 1)
    write(store, [big])
    store.close()
    assert reopened(tmp_path).hard_state.term == 0


def test_a_transaction_that_cannot_begin_raises_the_error_of_the_database(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 3))
    store._db.execute("PRAGMA query_only = ON")
    with pytest.raises(sqlite3.OperationalError, match="readonly database"):
        write(store, entries(4, 4))
    store._db.execute("PRAGMA query_only = OFF")
    write(store, entries(4, 4))
    assert store.last_index == 4
    store.close()


SECRET = b"hunter2"


def files_with_it(directory: Path) -> list[str]:
    return [path.name for path in directory.iterdir() if path.is_file() and SECRET in path.read_bytes()]


def secret_entries(first: int, last: int) -> list[raft.Entry]:
    return [raft.Entry(index=n, term=1, payload=SECRET * 2_000) for n in range(first, last + 1)]


def base(index: int) -> raft.Base:
    return raft.Base(index=index, term=1, config=raft.Membership(voters=("m1",)))


@pytest.fixture
def with_traces(tmp_path: Path) -> RaftLog:
    """Return a Raft log with a secret in its entries, and in the free pages that removed entries left."""
    store = a_log(tmp_path)
    store._db.execute("PRAGMA secure_delete = OFF")  # some SQLite builds default to ON
    write(store, secret_entries(1, 30))
    write(store, [], base=base(10))
    assert "raft.db" in files_with_it(tmp_path)
    return store


def test_erased_entries_leave_no_trace_on_disk(tmp_path: Path, with_traces: RaftLog) -> None:
    with_traces.forgotten_to = 30
    write(with_traces, [], base=base(30))
    assert files_with_it(tmp_path) == []
    write(with_traces, entries(31, 40))
    with_traces.close()
    assert [entry.index for entry in reopened(tmp_path).entries] == list(range(31, 41))


@pytest.mark.parametrize("later", [0, 1, 40, 400])
@pytest.mark.parametrize("erased", [3, 30, 300])
@pytest.mark.parametrize("trimmed", [0, 2])
def test_small_erased_entries_leave_no_trace_in_pages_that_stay_in_use(
    tmp_path: Path, trimmed: int, erased: int, later: int
) -> None:
    store = a_log(tmp_path)
    store._db.execute("PRAGMA secure_delete = OFF")
    write(store, [raft.Entry(index=n, term=1, payload=SECRET * 40) for n in range(1, erased + 1)])
    if trimmed:
        write(store, [], base=base(trimmed))
    kept = entries(erased + 1, erased + later)
    write(store, kept)
    store.forgotten_to = erased
    write(store, [], base=base(erased))
    assert files_with_it(tmp_path) == []
    store.close()
    assert list(reopened(tmp_path).entries) == kept


def test_erased_entries_reach_no_temporary_file(tmp_path: Path) -> None:
    def temporary_files_with_it() -> set[str]:
        links = [link for link in Path("/proc/self/fd").iterdir() if link.is_file()]
        temporary = [link for link in links if link.readlink().name.startswith("etilqs")]  # SQLite's prefix
        return {link.readlink().name for link in temporary if SECRET in link.read_bytes()}

    before = temporary_files_with_it()
    store = a_log(tmp_path)
    store._db.execute("PRAGMA secure_delete = OFF")
    write(store, secret_entries(1, 300))
    write(store, [raft.Entry(index=n, term=1, payload=b"x" * 14_000) for n in range(301, 341)])
    write(store, [], base=base(200))
    store.forgotten_to = 300
    write(store, [], base=base(300))
    assert temporary_files_with_it() <= before
    store.close()


def test_snapshot_install_leaves_no_trace_of_earlier_entries(tmp_path: Path, with_traces: RaftLog) -> None:
    write(with_traces, [], install=base(50))
    assert files_with_it(tmp_path) == []
    with_traces.close()


def test_erased_entries_are_overwritten_after_a_crash(
    tmp_path: Path, with_traces: RaftLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_traces.forgotten_to = 30
    with monkeypatch.context() as patched:
        patched.setattr(RaftLog, "_overwrite_free_pages", lambda _: None)
        write(with_traces, [], base=base(30))
        with_traces.close()
    assert files_with_it(tmp_path) != []
    store = reopened(tmp_path)
    write(store, entries(31, 31))
    assert files_with_it(tmp_path) == []
    store.close()


def fill_disk_at(statement: str, store: RaftLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the SQL statements that start with this text fail as they do on a full disk."""
    execute = store._db.execute

    def on_a_full_disk(sql: str, *given: Any) -> sqlite3.Cursor:
        if sql.startswith(statement):
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error
        return execute(sql, *given)

    monkeypatch.setattr(store._db, "execute", on_a_full_disk)


STEPS_OF_AN_ERASE = ["INSERT INTO entries_copy", "DROP TABLE entries_copy", "PRAGMA user_version", "DROP TABLE zeros"]


@pytest.mark.parametrize("statement", [*STEPS_OF_AN_ERASE, "INSERT INTO zeros"])
def test_full_disk_postpones_overwriting_without_failing_writes(
    tmp_path: Path, with_traces: RaftLog, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    with_traces.forgotten_to = 30
    with monkeypatch.context() as patched:
        fill_disk_at(statement, with_traces, patched)
        write(with_traces, [], base=base(30))
        write(with_traces, entries(31, 31))
    write(with_traces, entries(32, 32))
    assert files_with_it(tmp_path) == []
    with_traces.close()


@pytest.fixture
def erased_by_earlier_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a data directory whose log was erased as 0.6.0 did it, which left the secret in a page that is in use."""
    store = a_log(tmp_path)
    store._db.execute("PRAGMA secure_delete = OFF")
    write(store, [raft.Entry(index=n, term=1, payload=SECRET * 40) for n in range(1, 31)])
    write(store, entries(31, 430))
    store.forgotten_to = 30
    with monkeypatch.context() as patched:
        patched.setattr(RaftLog, "_rewrite_entries", lambda _: None)
        write(store, [], base=base(30))
    store._db.execute("PRAGMA user_version = 0")
    store.close()
    assert files_with_it(tmp_path) == ["raft.db"]
    return tmp_path


def test_the_first_write_erases_what_an_earlier_release_left(erased_by_earlier_release: Path) -> None:
    store = reopened(erased_by_earlier_release)
    write(store, entries(431, 431))
    assert files_with_it(erased_by_earlier_release) == []
    store.close()
    store = reopened(erased_by_earlier_release)
    assert list(store.entries) == entries(31, 431)
    store.close()


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("statement", ["CREATE TABLE IF NOT EXISTS zeros", *STEPS_OF_AN_ERASE])
def test_full_disk_postpones_erasing_what_an_earlier_release_left(
    erased_by_earlier_release: Path, monkeypatch: pytest.MonkeyPatch, statement: str, is_restarted: bool
) -> None:
    store = reopened(erased_by_earlier_release)
    with monkeypatch.context() as patched:
        fill_disk_at(statement, store, patched)
        write(store, entries(431, 431))
    if is_restarted:
        store.close()
        store = reopened(erased_by_earlier_release)
    write(store, entries(432, 432))
    assert files_with_it(erased_by_earlier_release) == []
    store.close()
    store = reopened(erased_by_earlier_release)
    assert list(store.entries) == entries(31, 432)
    store.close()


def test_only_the_log_of_an_earlier_release_is_rewritten_and_only_once(
    erased_by_earlier_release: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    rewritten = []
    monkeypatch.setattr(RaftLog, "_rewrite_entries", lambda store: rewritten.append(store._path.parent))
    for directory in [erased_by_earlier_release, tmp_path_factory.mktemp("new")] * 2:
        store = a_log(directory)
        write(store, [])
        write(store, [])
        store.close()
    assert rewritten == [erased_by_earlier_release]


def test_a_changed_entry_of_the_raft_log_is_detected(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    write(store, entries(1, 5))
    store.close()
    db = sqlite3.connect(tmp_path / "raft.db")
    db.execute("UPDATE entries SET payload = x'00' WHERE idx = 3")
    db.commit()
    db.close()
    (tmp_path / "raft.db-sums").unlink()  # the page checksums would detect the change before the CRC chain does
    with pytest.raises(PistageError, match="entry 3 does not match"):
        reopened(tmp_path)


@pytest.mark.parametrize("is_killed", [False, True])
def test_changed_byte_anywhere_in_the_raft_log_is_detected(tmp_path: Path, is_killed: bool) -> None:
    store = a_log(tmp_path)
    store._unmoved_bytes = 0
    write(store, entries(1, 50))
    killed = {path: path.read_bytes() for path in tmp_path.glob("raft.*")}
    store.close()
    if is_killed:  # the entries are in the write-ahead log
        for one, content in killed.items():
            one.write_bytes(content)
    path = tmp_path / ("raft.db-wal" if is_killed else "raft.db")
    clean = path.read_bytes()
    others = {one: one.read_bytes() for one in tmp_path.glob("raft.*")}
    for at in range(100, len(clean), len(clean) // 40):
        for one, content in others.items():
            one.write_bytes(content)
        path.write_bytes(clean[:at] + bytes([clean[at] ^ 1]) + clean[at + 1 :])
        with pytest.raises(PistageError, match="is damaged"):
            reopened(tmp_path)


def test_a_truncated_raft_log_is_detected(tmp_path: Path) -> None:
    store = a_log(tmp_path)
    store._unmoved_bytes = 0
    for n in range(1, 20):
        write(store, entries(n, n))
    wal = (tmp_path / "raft.db-wal").read_bytes()
    others = {path: path.read_bytes() for path in tmp_path.glob("raft.*")}
    store.close()
    for path, content in others.items():
        path.write_bytes(content)
    (tmp_path / "raft.db-wal").write_bytes(wal[: len(wal) // 2])
    with pytest.raises(PistageError, match="writes are missing"):
        reopened(tmp_path)
