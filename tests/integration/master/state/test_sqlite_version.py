"""Tests that a master refuses an SQLite that cannot run its statements."""

import sqlite3
from pathlib import Path

import pytest

from pistage.errors import PistageError
from pistage.master.state.database import StateDatabase


def test_old_sqlite_is_refused_before_the_state_is_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    with pytest.raises(PistageError, match=r"needs SQLite 3\.35 or newer"):
        StateDatabase(tmp_path / "state.db")
    assert list(tmp_path.iterdir()) == []
