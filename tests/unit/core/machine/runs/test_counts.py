"""Tests that the state machine's run and task counters match the rows that they count."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from random import Random

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.retention import Drop
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task
from tests.support.databases import open_database
from tests.support.paths import RELEASED

RUNS = """
SELECT state, IIF(state IN ('pending', 'queued', 'running'), queue, ''),
  IIF(state IN ('pending', 'queued', 'running'), project, ''), COUNT(*) FROM run GROUP BY 1, 2, 3
"""


def assert_counted(db: sqlite3.Connection) -> None:
    assert set(db.execute("SELECT state, queue, project, count FROM run_count")) == set(db.execute(RUNS))
    totals = set(db.execute("SELECT state, count FROM run_total"))
    assert totals == set(db.execute("SELECT state, COUNT(*) FROM run GROUP BY state"))
    tasks = set(db.execute("SELECT state, count FROM task_count WHERE count != 0"))
    assert tasks == set(db.execute("SELECT state, COUNT(*) FROM task GROUP BY state"))


def a_history(cluster: Cluster, rng: Random) -> None:
    cluster.register(slots=100)
    plan, made = a_plan(a_task("a"), a_task("b", needs=("a",))), ["none"]
    for n in range(200):
        run_id = rng.choice(made[-8:])
        match rng.randrange(7):
            case 0 | 1:
                made.append(f"r{n}")
                cluster.submit(replace(plan, queue=rng.choice("xy")), f"r{n}")
            case 2:
                made.append(f"r{n}")
                cluster.apply(c.RetryRun(at=cluster.now, run_id=f"r{n}", retry_of=run_id, owner="o"))
            case 3:
                cluster.apply(c.CancelRun(at=cluster.now, run_id=run_id, owner="o", reason="enough"))
            case 4:
                cluster.apply(c.RemoveRuns(at=cluster.now, removals=(Drop(run_id=run_id, reason="old"),), owner="o"))
            case _:
                cluster.run_to(rng.choice("ab"), rng.choice((DONE, DONE, FAILED)), run_id)
        assert_counted(cluster.db)


def test_counters_match_the_rows_after_changes_and_migration() -> None:
    cluster = Cluster()
    with closing(cluster.db), closing(open_database()) as old:
        a_history(cluster, Random(1))
        assert cluster.db.execute("SELECT COUNT(*) FROM removed_run").fetchone()[0] > 0
        old.executescript((RELEASED / "schema-8.sql").read_text(encoding="utf-8"))
        old.execute("INSERT INTO meta VALUES ('schema', '8')")
        for table in ("run", "task"):
            columns = [row[1] for row in old.execute(f"PRAGMA table_info({table})")]
            rows = cluster.db.execute(f"SELECT {', '.join(columns)} FROM {table}").fetchall()
            old.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})", rows)
        machine.create_tables(old)
        assert_counted(old)
        assert len(old.execute(RUNS).fetchall()) > 3
