"""Tests that snapshots are shared, verified, free of deleted content, and deleted when they are unused."""

import sqlite3
import threading
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pistage.background import running
from pistage.errors import PistageError
from pistage.master.state import page_copy, snapshots
from pistage.master.state.checksums import DamagedError
from pistage.master.state.snapshots import Manifest, SnapshotProgress, Snapshots
from tests.support.master.consensus.replicas import eventually
from tests.support.master.state.manifests import manifest_of
from tests.support.master.state_files import a_padded_state, entry_at


@pytest.fixture
async def offered(tmp_path: Path) -> AsyncIterator[Snapshots]:
    made = Snapshots(tmp_path / "snapshots")
    async with running(made.serve()):
        yield made


def copies_in(tmp_path: Path) -> list[str]:
    return sorted(path.name for path in tmp_path.glob("snapshots/*"))


async def test_retries_and_other_users_share_one_copy(
    tmp_path: Path, offered: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_finish, made, copy_verified = threading.Event(), [], page_copy.copy_verified

    def slow(*arguments: Any) -> Any:
        made.append(1)
        assert may_finish.wait(60)
        return copy_verified(*arguments)

    monkeypatch.setattr(page_copy, "copy_verified", slow)
    with closing(a_padded_state(tmp_path / "state.db")) as state:
        for user in ("a", "a", "b"):
            assert isinstance(await offered.prepare(state.path, 0, user, wait_s=0), SnapshotProgress)
        may_finish.set()
        first = await offered.prepare(state.path, 0, "a")
        state.apply([entry_at(1)])
        assert (await offered.prepare(state.path, 0, "b"), made) == (first, [1])
        await offered.prepare(state.path, 1, "a")
        assert copies_in(tmp_path) == ["0.db", "1.db"]
        offered.release("b")
        await eventually(lambda: copies_in(tmp_path) == ["1.db"])
        with pytest.raises(PistageError, match="no snapshot at 0"):
            offered.part(0, 0)


async def test_unused_copy_is_deleted(tmp_path: Path, offered: Snapshots, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(a_padded_state(tmp_path / "state.db")) as state:
        await offered.prepare(state.path, 0, "a")
        monkeypatch.setattr(snapshots, "UNUSED_S", 0.01)
        offered.release("nobody")
        await eventually(lambda: not copies_in(tmp_path))


@pytest.mark.parametrize("is_legacy", [False, True])
async def test_copy_is_complete_and_has_no_deleted_rows(tmp_path: Path, offered: Snapshots, is_legacy: bool) -> None:
    with closing(a_padded_state(tmp_path / "state.db", is_legacy=is_legacy)) as state:
        # Inserting in a scattered order makes SQLite rebalance pages, which leaves stale cells in them.
        for n in range(5_000):
            text = f"{'hunter2' if n % 2 else 'visible'}{'.' * (n % 97)}"
            state._db.execute("INSERT INTO padding (rowid, text) VALUES (?, ?)", (10_000 + n * 7919 % 5_003, text))
        state.checkpoint()
        state._db.execute("DELETE FROM padding WHERE text LIKE 'hunter2%'")
        state.apply([entry_at(1)])
        manifest = await offered.prepare(state.path, 1, "a")
    assert isinstance(manifest, Manifest)
    parts = [offered.part(1, number) for number in range(len(manifest.sha256))]
    (tmp_path / "copy.db").write_bytes(raw := b"".join(parts))
    assert manifest_of(tmp_path / "copy.db", 1) == manifest
    assert b"hunter2" not in raw
    with closing(sqlite3.connect(tmp_path / "copy.db")) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert db.execute("SELECT COUNT(*) FROM padding WHERE text LIKE 'visible%'").fetchone() == (2_500,)
        assert db.execute("PRAGMA auto_vacuum").fetchone() == (page_copy.INCREMENTAL,)


async def test_page_that_is_damaged_after_startup_is_not_copied(tmp_path: Path, offered: Snapshots) -> None:
    with closing(a_padded_state(tmp_path / "state.db")) as state:
        with state.path.open("r+b") as file:
            file.seek(-10, 2)
            file.write(b"!")
        with pytest.raises(DamagedError, match="does not match its checksum"):
            await offered.prepare(state.path, 0, "a")
        with pytest.raises(DamagedError, match="does not match its checksum"):
            state.verify(lambda: False)
    assert not copies_in(tmp_path)


async def test_copy_that_would_fill_the_disk_is_refused_until_there_is_room(
    tmp_path: Path, offered: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(a_padded_state(tmp_path / "state.db")) as state:
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "RESERVE_BYTES", 1 << 60)
            with pytest.raises(PistageError, match="cannot create a snapshot: it needs"):
                await offered.prepare(state.path, 0, "a")
        assert isinstance(await offered.prepare(state.path, 0, "a"), Manifest)


async def test_snapshot_on_a_full_disk_leaves_no_file_behind(
    tmp_path: Path, offered: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(state_path: Path, to: Path, report: object) -> None:
        to.write_bytes(b"a part of it")
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setattr(page_copy, "copy_verified", full)
    with closing(a_padded_state(tmp_path / "state.db")) as state, pytest.raises(PistageError, match="disk is full"):
        await offered.prepare(state.path, 0, "a")
    assert not copies_in(tmp_path)
