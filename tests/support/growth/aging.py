"""Ages a stopped master by copying all its runs into the past, with their rows, logs and artifacts.

The tables come from the schema. One with a `run_id` or `attempt_id` is copied unless `BOUNDED` lists it. Any other
must be listed in `BOUNDED` or `_ALSO_GROWING`, so that a new table cannot be left out unnoticed.
"""

import hashlib
import itertools
import os
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from pistage.core import ids
from pistage.core.machine import meta
from pistage.master.state.layout import MasterPath, find_states
from pistage.value import replace
from pistage.wire.bundles import block_of, unpack_root

#: The tables that do not grow with the number of runs, by reason.
BOUNDED = {
    "settings, which users add and remove": """
        action after_pipeline after_rule agent agent_credential agent_invitation agent_projects backfill
        branch_suspension data_key environment forge former_user head linked_account login login_link master member meta
        protected_branch
        project queue receiver repository retention schedule scheduled_commit secret suspension token user webhook""",
    "totals": "compaction_backlog project_stored retained_total run_count run_total task_count untrusted_stored",
    "one row for each pipeline, ref or key": """
        cache failing_notice last_pass last_result pipeline pull_comment split_timing task_result""",
    "only the latest rows are kept": """
        after_due fire former_schedule push removed_project removed_run repository_event request split_partition
        time_follower time_result webhook_delivery""",
}
_ALSO_GROWING = {"run", "audit", "definition"}
_APART_MS = 3_600_000  # between two copies
_YEAR_MS = 365 * 86_400_000
_NUMBERS_APART = 1_000  # more than the original has of any kind
_ID = re.compile(r"\b[0-7][0-9a-hjkmnp-tv-z]{25}\b")
_SEQUENCES = {"deployment.id", "deployment.age", "deployment.release", "deployment.begun"}


def growing_tables(db: sqlite3.Connection) -> list[str]:
    """Return the tables that grow with the number of runs. Raise AssertionError for a table that is not classified."""
    bounded = {name for names in BOUNDED.values() for name in names.split()}
    tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    growing = [name for name in tables if name not in bounded]
    for table in set(growing) - _ALSO_GROWING:
        columns = {column[1] for column in db.execute(f"PRAGMA table_info({table})")}
        assert columns & {"run_id", "attempt_id"}, f"does the table {table} grow with runs? Classify it in {__file__}"
    return growing


def age(data_dir: Path, copies: int) -> None:
    """Add `copies` copies of the master's history. Masters with the same state get the same copies."""
    (state,) = find_states(data_dir)
    with closing(sqlite3.connect(state)) as db, db:
        originals = {table: db.execute(f"SELECT * FROM {table}") for table in growing_tables(db)}
        columns = {table: [one[0] for one in cursor.description] for table, cursor in originals.items()}
        rows = {table: cursor.fetchall() for table, cursor in originals.items()}
        run_ids = [run_id for (run_id,) in db.execute("SELECT id FROM run")]
        own_ids = run_ids + [attempt_id for (attempt_id,) in db.execute("SELECT id FROM attempt")]
        row_ids = itertools.count(1)  # real events and audit entries have much higher ids
        for number in range(copies, 0, -1):
            copy = _Copy(data_dir, number, own_ids, row_ids)
            for table, names in columns.items():
                copied = ([copy.value(table, *cell) for cell in zip(names, row, strict=True)] for row in rows[table])
                db.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(names))})", copied)
            for run_id in run_ids:
                copy.link_logs(run_id)
        db.execute("DELETE FROM meta WHERE key = ?", (meta.REDACTED_BEFORE,))
        db.execute("UPDATE pipeline SET last_number = last_number + ?", (copies * _NUMBERS_APART,))
    state.with_name(f"{state.name}-sums").unlink()  # the master computes new checksums
    # These record how far background work has come, which does not hold for runs that appear in the past.
    shutil.rmtree(MasterPath.CHECKS.within(data_dir))


class _Copy:
    """The copy of a history that is `number` steps older than the original."""

    def __init__(self, data_dir: Path, number: int, own_ids: list[str], row_ids: Iterator[int]) -> None:
        self._data_dir, self._number, self._row_ids = data_dir, number, row_ids
        self._earlier_ms = number * _APART_MS
        self._ids = {one: ids.make_id(ids.time_of(one) - self._earlier_ms, ids.to_bytes(one)[6:]) for one in own_ids}

    def value(self, table: str, column: str, value: Any) -> Any:  # noqa: PLR0911 - one for each kind of column
        """Return the copy's value for a cell of the original."""
        name = f"{table}.{column}"
        if value is None:
            return None
        if name in {"event.id", "audit.id"}:
            return next(self._row_ids)
        if name in _SEQUENCES:
            return value - self._number * _NUMBERS_APART
        if name == "run.number":
            return value + self._number * _NUMBERS_APART
        if name in {"run.git_commit", "commit_status.commit_id"}:
            return hashlib.sha1(f"{value} {self._number}".encode()).hexdigest()
        if name == "artifact.bundle":
            return self._distinct_bundle(value)
        if name == "deployment.is_kept":  # only the latest deployments are kept
            return 0
        if name == "deployment.tests":
            return None
        if column == "nominal":
            return value - self._number * _YEAR_MS
        if column == "at" or column.endswith("_at"):
            return value and value - self._earlier_ms
        return _ID.sub(lambda found: self._ids.get(found[0], found[0]), value) if isinstance(value, str) else value

    def link_logs(self, run_id: str) -> None:
        """Give the copy of a run the log files of the original."""
        logs = MasterPath.OUTPUT.within(self._data_dir)
        if (logs / run_id).exists():
            shutil.copytree(logs / run_id, logs / self._ids[run_id], copy_function=os.link)

    def _distinct_bundle(self, bundle: str) -> str:
        """Store a bundle with the same file names and sizes, but other contents, and return its name."""
        root = unpack_root(self._block_path(bundle).read_bytes())
        *others, last = root.contents
        data = hashlib.shake_128(last.digest).digest(last.length - 2) + self._number.to_bytes(2)
        packed = replace(root, contents=(*others, block_of(data))).pack()
        for block in (data, packed):
            path = self._block_path(block_of(block).name)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(block)
        return block_of(packed).name

    def _block_path(self, name: str) -> Path:
        return MasterPath.BLOCKS.within(self._data_dir) / name[:2] / name
