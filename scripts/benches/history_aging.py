"""Ages a stopped cluster by copying finished runs: their rows, their logs and their artifacts.

Rows are copied from every table that has a `run_id`, and from the audit log. Log files are hard links. Each artifact
gets its own index block, and shares its content blocks with its model. A copy therefore needs almost no disk outside
the state.

Repacking a compacted run takes milliseconds, so only the newest copies get their own attempt ids. Statistics read those
runs together. Older copies are read one at a time, and keep the attempt ids of their model.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import time
import zlib
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from benches.history_cluster import KeptCluster
from pistage.core import ids
from pistage.core.machine import meta
from pistage.core.machine.history.packing import PackedTables
from pistage.master.files.placement import COPIES, placement_of
from pistage.master.state.layout import MasterPath
from pistage.wire.bundles import BundleRoot, block_of, unpack_root

ARTIFACTS_PER_RUN = 6
_AGE_MS = 80 * 86_400_000  # of the oldest copy, so that default retention deletes nothing
_LINKS_MAX = 50_000  # ext4 allows 65,000 links to one file
_EVENTS_PER_RUN_MAX = 512
_AUDIT_ROWS_PER_RUN_MAX = 64
_REPACKED_RUNS = 200

#: The values of a copy that differ from its model, as SQL over the model's row `t` and the row `c` of `copy`.
_CHANGES = {
    "run.id": "c.id",
    "run.number": "c.number",
    "run.git_commit": "c.commit_id",
    "run.output_dropped_at": "IIF(c.has_logs, NULL, t.finished_at - c.earlier_ms)",
    "run.output_dropped_reason": "IIF(c.has_logs, '', 'retention')",
    "compacted_run.details": "IIF(c.has_own_attempts, repack(t.details, c.id), t.details)",
    "commit_status.commit_id": "c.commit_id",
    "artifact.kept_until": f"IIF(c.has_logs, NULL, t.at + {_AGE_MS})",
    # Real ids are derived from Raft log indexes. The ids below those of the first run are unused.
    "event.id": f"c.position * {_EVENTS_PER_RUN_MAX} + t.position_in_run",
    "audit.id": f"c.number * {_AUDIT_ROWS_PER_RUN_MAX} + t.position_in_run - {1 << 30}",
    "audit.details": "REPLACE(t.details, c.model, c.id)",
}


@dataclass(frozen=True, slots=True)
class History:
    """The number of runs, of the newest runs that still have their logs, and of artifacts."""

    runs: int
    logs: int
    artifacts: int

    @staticmethod
    def complete(runs: int) -> History:
        """Return the history of runs that still have all their logs and artifacts."""
        return History(runs, runs, runs * ARTIFACTS_PER_RUN)

    def __str__(self) -> str:
        return f"{self.runs:,} runs, {self.logs:,} with logs, {self.artifacts:,} artifacts"


def history_of(cluster: KeptCluster) -> History:
    """Count what a stopped cluster has."""
    with closing(open_state(cluster.state(0))) as db:
        tables = ("run", "run WHERE output_dropped_at IS NULL", "artifact")
        return History(*(db.execute(f"SELECT COUNT(*) FROM {table}").fetchone()[0] for table in tables))


def oldest_run(cluster: KeptCluster, *, has_files: bool = False) -> str:
    """Return the id of a stopped cluster's oldest run, or of the oldest that has logs and artifacts."""
    files = "WHERE output_dropped_at IS NULL AND id IN (SELECT run_id FROM artifact)" if has_files else ""
    with closing(open_state(cluster.state(0))) as db:
        return str(db.execute(f"SELECT MIN(id) FROM run {files}").fetchone()[0])


def open_state(path: Path) -> sqlite3.Connection:
    """Open the state of a stopped master for reading."""
    return sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)


def add_history(cluster: KeptCluster, models: Sequence[str], added: History, *, is_recent: bool = False) -> None:
    """Add copies of the runs `models` to every master. They are spread over 80 days, or have just finished.

    Runs that are not compacted can be copied only once, because there are few unused event ids.
    """
    states = sorted(map(cluster.state, range(cluster.nodes)), key=_applied_index)  # the others replay the difference
    for state in states:
        state.with_name("state.db-sums").unlink(missing_ok=True)  # the master computes new checksums
    with closing(sqlite3.connect(states[0], isolation_level=None)) as db:
        for pragma in ("journal_mode = OFF", "synchronous = OFF", "cache_size = -500000"):
            db.execute(f"PRAGMA {pragma}")
        db.execute("BEGIN")
        db.create_function("repack", 2, _repack)
        db.create_function("attempt_of", 2, _attempt_of)
        has_attempts = db.execute("SELECT 1 FROM attempt WHERE run_id = ?", models[:1]).fetchone() is not None
        if has_attempts and added.runs * _EVENTS_PER_RUN_MAX > db.execute("SELECT MIN(id) FROM event").fetchone()[0]:
            raise SystemExit(f"there are too few unused event ids for {added.runs:,} runs that are not compacted")
        _plan_copies(
            db, models, added, is_recent=is_recent, own_attempts=added.runs if has_attempts else _REPACKED_RUNS
        )
        for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            _copy_rows(db, table)
        db.execute(
            "UPDATE pipeline SET last_number = (SELECT MAX(number) FROM copy) "
            "WHERE (project, name) = (SELECT project, name FROM run WHERE id = ?)",
            models[:1],
        )
        _write_artifacts(db, cluster)
        with_logs = db.execute("SELECT id, model, has_own_attempts FROM copy WHERE has_logs").fetchall()
        db.execute("COMMIT")
        db.execute("PRAGMA main.journal_mode = WAL")
    for state in states[1:]:
        for path in state.parent.glob("state.db*"):
            path.unlink()
        shutil.copyfile(states[0], state)
    for node in range(cluster.nodes):
        _link_logs(MasterPath.OUTPUT.within(cluster.data_dir(node)), with_logs)
    os.sync()


def _applied_index(state: Path) -> int:
    with closing(open_state(state)) as db:
        return meta.applied_index(db)


def _plan_copies(
    db: sqlite3.Connection, models: Sequence[str], added: History, *, is_recent: bool, own_attempts: int
) -> None:
    """Fill the temporary table `copy` with one row for each new run, the oldest first."""
    columns = "position INTEGER PRIMARY KEY, id, model, earlier_ms, number, commit_id, has_logs, has_artifacts, has_own_attempts"
    db.execute(f"CREATE TEMP TABLE copy ({columns})")
    (last_number,) = db.execute("SELECT MAX(number) FROM run").fetchone()
    newest_ms = time.time_ns() // 1_000_000 if is_recent else ids.time_of(models[0]) - 60_000
    every_ms = 1 if is_recent else _AGE_MS // added.runs
    created_ms = {model: ids.time_of(model) for model in models}
    rows = []
    for position in range(added.runs):
        model, newer = models[position % len(models)], added.runs - 1 - position
        at_ms = newest_ms - newer * every_ms
        identity = (position, ids.make_id(at_ms, os.urandom(10)), model, created_ms[model] - at_ms)
        kept = (newer < added.logs, newer * ARTIFACTS_PER_RUN < added.artifacts, newer < own_attempts)
        rows.append((*identity, last_number + 1 + position, os.urandom(20).hex(), *kept))
    db.executemany("INSERT INTO copy VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)


def _copy_rows(db: sqlite3.Connection, table: str) -> None:
    columns = [row[1] for row in db.execute(f"PRAGMA table_info({table})")]
    owners = {"run": "id", "step": "(SELECT run_id FROM attempt WHERE attempt.id = attempt_id)"}
    owners["audit"] = "json_extract(details, '$.run')"
    if (owner := owners.get(table, "run_id" if "run_id" in columns else None)) is None:
        return

    def value(column: str) -> str:
        if change := _CHANGES.get(f"{table}.{column}"):
            return change
        if column == "attempt_id" or (table, column) == ("attempt", "id"):
            return f"IIF(c.has_own_attempts AND t.{column} IS NOT NULL, attempt_of(c.id, t.{column}), t.{column})"
        if column == "at" or column.endswith("_at"):
            return f"t.{column} - c.earlier_ms"
        return "c.id" if column == "run_id" else f"t.{column}"

    db.execute(
        f"CREATE TEMP TABLE model AS SELECT *, {owner} AS model_id, "
        f"ROW_NUMBER() OVER (PARTITION BY {owner} ORDER BY {columns[0]}) AS position_in_run "
        f"FROM {table} WHERE {owner} IN (SELECT model FROM copy)"
    )
    db.execute("CREATE INDEX model_by_run ON model (model_id)")
    # A conflict means that the table holds only the latest run for some key, as `cache` does.
    db.execute(
        f"INSERT OR IGNORE INTO {table} SELECT {', '.join(map(value, columns))} "
        f"FROM copy AS c CROSS JOIN model AS t ON t.model_id = c.model "
        f"WHERE {'c.has_artifacts' if table == 'artifact' else 'TRUE'}"
    )
    db.execute("DROP TABLE model")


def _attempt_of(run_id: str, attempt_id: str) -> str:
    """Return the id that an attempt has in the copy `run_id`: the copy's time, and the attempt's random part."""
    return run_id[:10] + attempt_id[10:]


def _repack(details: bytes, run_id: str) -> bytes:
    text = zlib.decompress(details).decode()
    for attempt_id in PackedTables(details).columns_of("attempt")["id"]:
        text = text.replace(attempt_id, _attempt_of(run_id, attempt_id))
    return zlib.compress(text.encode())


def _write_artifacts(db: sqlite3.Connection, cluster: KeptCluster) -> None:
    """Give each copied artifact its own index block, on the masters that it belongs to."""
    stores = {id_: MasterPath.BLOCKS.within(cluster.data_dir(node)) for node, id_ in enumerate(cluster.node_ids())}
    for store in stores.values():
        for number in range(256):
            (store / f"{number:02x}").mkdir(exist_ok=True)
    roots: dict[str, BundleRoot] = {}

    def write(bundle: str, run_id: str) -> str:
        if bundle not in roots:
            paths = (store / bundle[:2] / bundle for store in stores.values())
            roots[bundle] = unpack_root(next(path for path in paths if path.exists()).read_bytes())
        old = roots[bundle]
        packed = BundleRoot(
            contents=old.contents, entries=old.entries, files=old.files, size=old.size, top=run_id
        ).pack()
        block = block_of(packed)
        first, *others = (
            f"{stores[id_]}/{block.name[:2]}/{block.name}" for id_ in placement_of(block.digest, stores)[:COPIES]
        )
        Path(first).write_bytes(packed)
        for other in others:
            os.link(first, other)
        return block.name

    db.create_function("write_index", 2, write)
    db.execute(
        "UPDATE artifact SET bundle = write_index(bundle, run_id) "
        "WHERE run_id IN (SELECT id FROM copy WHERE has_artifacts)"
    )


def _link_logs(logs: Path, copies: Sequence[tuple[str, str, bool]]) -> None:
    sources: dict[str, tuple[Path, list[str]]] = {}
    for number, (run_id, model, has_own_attempts) in enumerate(copies):
        if number % _LINKS_MAX == 0:
            sources.clear()
        if not (logs / model).exists():  # the other masters store this run's logs
            continue
        if has_own_attempts:
            _link_with_own_attempts(logs / model, logs / run_id)
        elif model not in sources:
            source = shutil.copytree(logs / model, logs / run_id)
            sources[model] = (source, [path.name for path in source.iterdir()])
        else:
            (target := logs / run_id).mkdir()
            source, names = sources[model]
            for name in names:
                os.link(f"{source}/{name}", f"{target}/{name}")


def _link_with_own_attempts(source: Path, target: Path) -> None:
    target.mkdir()
    index = (source / "index").read_bytes()
    for path in source.glob("*.sealed"):
        attempt_id = _attempt_of(target.name, path.stem)
        index = index.replace(ids.to_bytes(path.stem), ids.to_bytes(attempt_id))
        os.link(path, target / f"{attempt_id}.sealed")
    (target / "index").write_bytes(index)
