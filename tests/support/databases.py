"""SQLite connections that close themselves. From Python 3.13 on, a connection left open fails the test."""

from __future__ import annotations

import sqlite3
from pathlib import Path


class ClosedAtLast(sqlite3.Connection):
    """A connection that closes itself when nothing refers to it any more."""

    def __del__(self) -> None:
        self.close()


def open_database(path: Path | str = ":memory:", *, cached_statements: int = 128) -> sqlite3.Connection:
    """Open a database in autocommit mode."""
    return sqlite3.connect(
        path,
        isolation_level=None,
        cached_statements=cached_statements,
        factory=ClosedAtLast,
        check_same_thread=False,  # garbage collection may close it from any thread
    )
