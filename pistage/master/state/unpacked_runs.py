"""Lets unchanged SQL queries read the details of compacted runs.

Compaction moves a finished run's rows out of tables such as `task` and `attempt`, into one compressed value.

Each read connection has an in-memory database, `unpacked`, with empty copies of the tables that compaction empties. A
query about compacted runs is redirected to those tables, after the rows that it needs have been inserted. Rolling back
the read transaction discards them.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Iterable
from typing import Final

from pistage.core.machine.history.details import TABLES, CompactedRun

#: Selects the ids of the runs that a query may need, and whether each run is compacted. ?1 is a JSON list of run ids.
#: The `UNION` adds the earlier runs from which those runs have carried over or reused a task (`kept_from`).
SCOPE: Final = """
SELECT value, EXISTS (SELECT 1 FROM compacted_run WHERE run_id = value) FROM (
  SELECT value FROM json_each(?1)
  UNION SELECT kept_from FROM json_each(?1) CROSS JOIN kept_task ON kept_task.run_id = value)
"""
# A place where a query reads one of the compacted tables, such as "FROM task" or "JOIN attempt".
_TABLE: Final = re.compile(rf"\b(FROM|JOIN)\s+({'|'.join(TABLES)})\b")
# The CREATE statements of the tables in the JSON list, and of their indexes. The order puts tables before indexes.
_SCHEMA: Final = """
SELECT sql FROM main.sqlite_master WHERE type IN ('table', 'index') AND sql IS NOT NULL
AND tbl_name IN (SELECT value FROM json_each(?)) ORDER BY type DESC
"""
_CREATE: Final = re.compile(r"^CREATE (UNIQUE )?(TABLE|INDEX) ")


def attach(db: sqlite3.Connection) -> None:
    """Create the empty in-memory tables on a connection. Call this once, outside a transaction."""
    db.execute("ATTACH ':memory:' AS unpacked")
    for (sql,) in db.execute(_SCHEMA, (json.dumps([*TABLES]),)).fetchall():
        db.execute(_CREATE.sub(r"\g<0>unpacked.", sql))  # "CREATE TABLE task" becomes "CREATE TABLE unpacked.task"


def redirected(sql: str) -> str:
    """Return a query that reads the in-memory tables instead of the stored ones."""
    return _TABLE.sub(r"\1 unpacked.\2", sql)


class UnpackedRuns:
    """Tracks which rows one read transaction has put into the in-memory tables."""

    def __init__(self) -> None:
        self._filled: set[tuple[str, str]] = set()  # (run id, table)

    def missing(self, sql: str, run_ids: Iterable[str]) -> dict[str, list[str]]:
        """Return, for each run, the tables that a query reads and that lack the run's rows."""
        tables = {table for _keyword, table in _TABLE.findall(sql)}
        missing = {}
        for run_id in run_ids:
            lacking = [table for table in tables if (run_id, table) not in self._filled]
            if lacking:
                missing[run_id] = lacking
        return missing

    def fill(self, db: sqlite3.Connection, missing: dict[str, list[str]]) -> None:
        """Insert the rows that `missing` returned. This blocks for a few milliseconds per run."""
        for run_id, tables in missing.items():
            compacted = CompactedRun.load(db, run_id)
            for table in tables:
                # Copy the stored rows: all rows of a run that is not compacted, or the events since the compaction.
                condition, _order = TABLES[table]
                stored = f"SELECT * FROM main.{table} WHERE {condition}"
                db.execute(f"INSERT INTO unpacked.{table} {stored}", (run_id,))
                if compacted is not None:
                    compacted.insert(db, table, schema="unpacked")
                self._filled.add((run_id, table))
