"""An oracle for history compaction: a second state that compacts each run as soon as the run has finished."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from typing import Any

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.machine.history import details
from pistage.master.state import unpacked_runs
from pistage.master.state.database import Snapshot
from pistage.value import replace
from tests.support.databases import open_database

_UNCOMPACTED = "SELECT id FROM run WHERE finished_at IS NOT NULL AND task_counts IS NULL ORDER BY id"
#: Columns that only compaction sets.
_BOOKKEEPING = {"postponed_to", "task_name"}


def compact_all(db: sqlite3.Connection, index: int = 0, at: int = 0) -> int:
    """Compact every finished run that can be compacted, and return their number."""
    run_ids = tuple(run_id for (run_id,) in db.execute(_UNCOMPACTED))
    if not run_ids:
        return 0
    return int(str(machine.apply(db, index, c.CompactRuns(at=at, run_ids=run_ids)).value["compacted"]))


def unpacked_rows(db: sqlite3.Connection) -> dict[str, list[str]]:
    """Return the rows of every table as they are once all runs are unpacked. The database is not changed."""
    db.execute("SAVEPOINT dump")
    for (run_id,) in db.execute("SELECT run_id FROM compacted_run").fetchall():
        details.unpack(db, run_id)
    found = {}
    for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
        columns = sorted({row[1] for row in db.execute(f"PRAGMA table_info({table})")} - _BOOKKEEPING)
        found[table] = sorted(map(repr, db.execute(f"SELECT {', '.join(columns)} FROM {table}")))
    db.execute("ROLLBACK TO dump")
    db.execute("RELEASE dump")
    return found


class CompactedTwin:
    """A copy of the state `original`. It must give the same outcomes and answers as the original."""

    def __init__(self, original: sqlite3.Connection) -> None:
        self.db = open_database(cached_statements=1_024)
        original.backup(self.db)
        unpacked_runs.attach(self.db)
        self.compactions = compact_all(self.db)

    def follow(self, index: int, command: c.Command, expected: machine.Outcome, audited: Any = None) -> None:
        """Apply a command that the original has applied, and compare the outcomes."""
        self.db.execute("BEGIN")
        outcome = machine.apply(self.db, index, command, audited)
        self.compactions += compact_all(self.db, index, command.at)
        self.db.execute("COMMIT")
        assert repr(outcome.error) == repr(expected.error), f"compaction changed the result of {command}"
        assert replace(outcome, error=None) == replace(expected, error=None), f"compaction changed {command}"

    def snapshot(self) -> Snapshot:
        """Return a view for the master's queries."""
        me: Any = self
        for table in details.TABLES:
            self.db.execute(f"DELETE FROM unpacked.{table}")
        return Snapshot(me)

    # --- the methods of ReadConnection ---

    def begin(self) -> None:
        """Do nothing, because the state does not change while a test reads it."""

    async def fill(self, work: Callable[[sqlite3.Connection], None]) -> None:
        work(self.db)

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, parameters).fetchall()
