"""The journal of a restore, which lets a repeated restore skip the logs and artifacts that it has already verified."""

from __future__ import annotations

import shutil
import sqlite3
import time
from pathlib import Path
from typing import Final

from pistage.file_status import exists
from pistage.master.state.layout import MasterPath

_TRUSTED_S: Final = 24 * 3600  # files may have been damaged since an older attempt


class RestoreJournal:
    """A set of strings in a master's data directory. `recovery.restore` deletes it after a complete restore."""

    def __init__(self, data_dir: Path) -> None:
        path = MasterPath.RESTORE_JOURNAL.within(data_dir) / "journal.db"
        if exists(path) and path.stat().st_mtime < time.time() - _TRUSTED_S:
            shutil.rmtree(path.parent)
        path.parent.mkdir(parents=True, exist_ok=True)
        self._db = sqlite3.connect(path)
        self._db.execute("CREATE TABLE IF NOT EXISTS verified (name TEXT PRIMARY KEY) WITHOUT ROWID")

    def __contains__(self, name: str) -> bool:
        return self._db.execute("SELECT 1 FROM verified WHERE name = ?", (name,)).fetchone() is not None

    def add(self, name: str) -> None:
        self._db.execute("INSERT OR IGNORE INTO verified (name) VALUES (?)", (name,))

    def commit(self) -> None:
        self._db.commit()

    def close(self) -> None:
        self._db.close()
