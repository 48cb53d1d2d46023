"""SQLite connections that close themselves. A connection left open fails the test."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from pistage.core.machine.stored_reasons import RELEASED_TEXT
from pistage.core.reason_sentences import SENTENCES
from pistage.core.reasons import Reason


class ClosedAtLast(sqlite3.Connection):
    """A connection that closes itself when nothing refers to it any more."""

    def __del__(self) -> None:
        self.close()


def open_database(path: Path | str = ":memory:", *, cached_statements: int = 128) -> sqlite3.Connection:
    """Open a database in autocommit mode. Its SQL function `sentence` gives a stored reason its released text."""
    db = sqlite3.connect(
        path,
        isolation_level=None,
        cached_statements=cached_statements,
        factory=ClosedAtLast,
        check_same_thread=False,  # garbage collection may close it from any thread
    )
    db.create_function("sentence", 1, lambda stored: Reason.load(stored).worded({**SENTENCES, **RELEASED_TEXT}))
    return db
