"""Moves the details of a finished run between their tables and `compacted_run`.

The details are the run's rows in `TABLES`, and its pipeline file. Commands read only the tables. A command that needs
the details of a finished run therefore calls `unpack` first, and the leader compacts that run again later.

The pipeline file and the tasks' `spec` column are often the same in many runs. They are therefore stored apart, in the
table `definition`, once for each distinct text. `compacted_run` refers to them in `source_id` and `specs_id`.

A table's rows are held as `Columns`, which maps each column's name to its values. It is empty if there are no rows.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
import zlib
from collections import Counter
from typing import Any, Final

from pistage.core.machine.history import packing
from pistage.core.machine.history.packing import Columns, PackedTables
from pistage.core.plans.secrets import GIVEN_NAME

#: The tables that compaction empties, each with the condition and order for the rows of one run. `step` comes before
#: `attempt`, which its condition needs.
TABLES: Final = {
    "task": ("run_id = ?", "position"),
    "task_values": ("run_id = ?", "position"),
    "task_summary": ("run_id = ?", "position"),
    "step": ("attempt_id IN (SELECT id FROM attempt WHERE run_id = ?)", "attempt_id, id"),
    "attempt": ("run_id = ?", "id"),
    "event": ("run_id = ?", "id"),
    "test_report": ("run_id = ?", "attempt_id"),
}
#: Selects the compressed pipeline file of the compacted run `run`; see `text_of`. NULL if `run.source` has the file.
PACKED_SOURCE: Final = """
(SELECT definition.packed FROM compacted_run JOIN definition ON definition.id = source_id WHERE run_id = run.id)
"""
#: SQL expression: the name of the task that stored `artifact`.
ARTIFACT_TASK: Final = """
COALESCE(artifact.task_name,
         (SELECT task.name FROM task WHERE task.run_id = artifact.run_id AND task.position = artifact.position))
"""
_PACKED: Final = """
SELECT details, definition.packed FROM compacted_run JOIN definition ON definition.id = specs_id WHERE run_id = ?
"""
_ADD_DEFINITION: Final = "INSERT INTO definition (sha256, secret_inputs, packed) VALUES (?, ?, ?) RETURNING id"
# Deletes the definition with the id ?1, unless a compacted run still refers to it.
_DELETE_UNUSED: Final = """
DELETE FROM definition WHERE id = ?1 AND NOT EXISTS (SELECT 1 FROM compacted_run WHERE source_id = ?1)
AND NOT EXISTS (SELECT 1 FROM compacted_run WHERE specs_id = ?1)
"""


class CompactedRun:
    """The decompressed details of one run."""

    def __init__(self, run_id: str, details: bytes, specs: bytes) -> None:
        self._run_id = run_id
        self._tables = PackedTables(details)
        self._specs = specs

    @classmethod
    def load(cls, db: sqlite3.Connection, run_id: str) -> CompactedRun | None:
        """Return the details of a run, or None if the run is not compacted."""
        row = db.execute(_PACKED, (run_id,)).fetchone()
        return None if row is None else cls(run_id, *row)

    def insert(self, db: sqlite3.Connection, table: str, *, schema: str = "main") -> None:
        """Insert the run's rows of `table` into the table of that name in `schema`."""
        columns = self.columns_of(table)
        if not columns:
            return
        if table != "step":  # the only table without `run_id`
            row_count = len(next(iter(columns.values())))
            columns["run_id"] = [self._run_id] * row_count
        if table == "task":
            columns["spec"] = json.loads(text_of(self._specs))
        sql = f"INSERT INTO {schema}.{table} ({', '.join(columns)}) VALUES ({', '.join('?' * len(columns))})"
        rows = zip(*columns.values(), strict=True)
        db.executemany(sql, rows)

    def columns_of(self, table: str) -> Columns:
        """Return the run's rows of `table`, without `run_id` and `spec`."""
        return self._tables.columns_of(table)


def pack(db: sqlite3.Connection, run_id: str, *, task_counts: str, keeps_source: bool) -> None:
    """Compact a finished run. With `keeps_source`, its pipeline file stays in `run.source`."""
    # Artifacts stay in their table, so they need a copy of their task's name before the tasks are removed.
    db.execute(f"UPDATE artifact SET task_name = {ARTIFACT_TASK} WHERE run_id = ?", (run_id,))
    tables = {table: _select(db, table, run_id) for table in TABLES}
    _delete_rows(db, run_id)
    specs = tables["task"].pop("spec", ())  # removes the column, which is stored in `definition` instead
    specs_id = _store_definition(db, json.dumps(specs, ensure_ascii=False))
    (source,) = db.execute("SELECT source FROM run WHERE id = ?", (run_id,)).fetchone()
    source_id = None if keeps_source else _store_definition(db, source)
    db.execute(
        "INSERT INTO compacted_run (run_id, source_id, specs_id, details) VALUES (?, ?, ?, ?)",
        (run_id, source_id, specs_id, packing.pack(tables)),
    )
    sql = "UPDATE run SET task_counts = ?, source = IIF(?, source, '') WHERE id = ?"
    db.execute(sql, (task_counts, keeps_source, run_id))
    _count_tasks(db, Counter(tables["task"].get("state", ())), sign=1)


def unpack(db: sqlite3.Connection, run_id: str) -> None:
    """Restore the details of a run to their tables. Do nothing if the run is not compacted."""
    if (run := CompactedRun.load(db, run_id)) is None:
        return
    for table in TABLES:
        run.insert(db, table)
    # `packed_source` is None if the file has stayed in `run.source`, which COALESCE then leaves unchanged.
    (packed_source,) = db.execute(f"SELECT {PACKED_SOURCE} FROM run WHERE id = ?", (run_id,)).fetchone()
    sql = "UPDATE run SET task_counts = NULL, source = COALESCE(?, source) WHERE id = ?"
    source = text_of(packed_source) if packed_source else packed_source
    db.execute(sql, (source, run_id))
    _delete_packed(db, run_id, run)


def delete(db: sqlite3.Connection, run_id: str) -> None:
    """Delete the details of a run, whether or not it is compacted."""
    if (run := CompactedRun.load(db, run_id)) is not None:
        _delete_packed(db, run_id, run)
    _delete_rows(db, run_id)  # a compacted run can have later events


def load_rows(db: sqlite3.Connection, run_id: str, *tables: str) -> list[list[dict[str, Any]]]:
    """Return a run's rows of each of `tables` without changing the database, which may have any released schema."""
    may_be_compacted = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'compacted_run'").fetchone()
    run = CompactedRun.load(db, run_id) if may_be_compacted else None
    found = [_select(db, table, run_id) if run is None else run.columns_of(table) for table in tables]
    return [_as_rows(columns) for columns in found]


def text_of(packed: bytes) -> str:
    """Decompress `definition.packed`."""
    return zlib.decompress(packed).decode()


def _as_rows(columns: Columns) -> list[dict[str, Any]]:
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _select(db: sqlite3.Connection, table: str, run_id: str) -> Columns:
    """Return the rows of a run that are in `table` itself. The run's id is left out."""
    condition, order = TABLES[table]
    cursor = db.execute(f"SELECT * FROM {table} WHERE {condition} ORDER BY {order}", (run_id,))
    values = zip(*cursor.fetchall(), strict=True)  # transposes rows into columns; empty if there are no rows
    names = [name for name, *_ in cursor.description]
    return {name: column for name, column in zip(names, values, strict=False) if name != "run_id"}


def _delete_rows(db: sqlite3.Connection, run_id: str) -> None:
    for table, (condition, _) in TABLES.items():
        db.execute(f"DELETE FROM {table} WHERE {condition}", (run_id,))


def _store_definition(db: sqlite3.Connection, text: str) -> int:
    """Return the id of the row of `definition` with this text, and add the row if there is none."""
    encoded = text.encode()
    digest = hashlib.sha256(encoded).digest()
    row = db.execute("SELECT id FROM definition WHERE sha256 = ?", (digest,)).fetchone()
    if row is None:
        # The names of the secret inputs are stored in plain text, because SQL cannot search the compressed text.
        secret_inputs = " ".join(sorted(set(GIVEN_NAME.findall(text))))
        [row] = db.execute(_ADD_DEFINITION, (digest, secret_inputs, zlib.compress(encoded))).fetchall()
    return int(row[0])


def _delete_packed(db: sqlite3.Connection, run_id: str, run: CompactedRun) -> None:
    sql = "DELETE FROM compacted_run WHERE run_id = ? RETURNING source_id, specs_id"
    [(source_id, specs_id)] = db.execute(sql, (run_id,)).fetchall()
    db.executemany(_DELETE_UNUSED, [(source_id,), (specs_id,)])
    _count_tasks(db, Counter(run.columns_of("task").get("state", ())), sign=-1)


def _count_tasks(db: sqlite3.Connection, states: Counter[str], sign: int) -> None:
    """Add compacted tasks to `task_count` if `sign` is 1, or subtract them if it is -1.

    The table `task_count` has the number of tasks in each state, including compacted ones. Its triggers see only the
    rows of `task`, so the compacted tasks are counted here.
    """
    sql = "UPDATE task_count SET count = count + ? WHERE state = ?"
    db.executemany(sql, [(sign * count, state) for state, count in states.items()])
