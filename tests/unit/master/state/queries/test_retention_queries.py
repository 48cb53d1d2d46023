"""Tests of the totals that retention uses, and of the cost of its queries on a long history."""

import sqlite3
from collections.abc import Sequence

import pytest

from pistage.core import machine
from pistage.core.retention import RetainedTotals, Retention
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import log_scan_queries, retention_queries
from pistage.master.state.queries.retention_queries import RetentionSettings
from tests.support.databases import open_database
from tests.support.master.logs.run_rows import add_finished_runs
from tests.support.paths import RELEASED

HELLO = ("default", "Hello")
CHANGES = (
    "UPDATE run SET is_untrusted = 1 WHERE number % 3 = 0",
    "UPDATE run SET is_pinned = 1 WHERE number % 4 = 0",
    "UPDATE run SET output_dropped_at = 1 WHERE number % 5 = 0",
    "UPDATE run SET finished_at = NULL, output_bytes = NULL WHERE number % 7 = 0",
    "UPDATE run SET finished_at = 1, output_bytes = 99 WHERE number % 14 = 0",
    "UPDATE run SET is_pinned = 0 WHERE number % 8 = 0",
    "DELETE FROM run WHERE number % 11 = 0",
)


class CountingState(Snapshot):
    """A state of `count` finished runs that counts SQLite's steps."""

    def __init__(self, count: int, *, schema: str = "") -> None:
        self.db, self.steps = open_database(), 0
        if schema:
            self.db.executescript((RELEASED / f"schema-{schema}.sql").read_text(encoding="utf-8"))
            self.db.execute("INSERT INTO meta VALUES ('schema', ?)", (schema,))
        else:
            machine.create_tables(self.db)
        add_finished_runs(self.db, [f"{number:06}" for number in range(count)])

    async def rows(self, sql: str, parameters: Sequence[object] = ()) -> list[sqlite3.Row]:
        cursor = self.db.cursor()
        cursor.row_factory = sqlite3.Row
        self.db.set_progress_handler(self._count, 1)
        return cursor.execute(sql, parameters).fetchall()

    def _count(self) -> None:
        self.steps += 1


@pytest.mark.parametrize("schema", ["", "10"])
async def test_totals_agree_with_the_runs(schema: str) -> None:
    state = CountingState(100, schema=schema)
    for statement in CHANGES:
        state.db.execute(statement)
    machine.create_tables(state.db)
    for is_untrusted in (None, False, True):
        rows = await state.rows("SELECT * FROM run WHERE finished_at IS NOT NULL AND NOT is_pinned")
        runs = [run for run in rows if is_untrusted in {None, bool(run["is_untrusted"])}]
        sizes = [run["output_bytes"] for run in runs if run["output_dropped_at"] is None]
        usage = await retention_queries.usage(state, HELLO, is_untrusted=is_untrusted)
        assert usage == RetainedTotals(runs=len(sizes), output_bytes=sum(sizes))
        assert (await retention_queries.history(state, HELLO, is_untrusted=is_untrusted)).runs == len(runs)
    state.db.execute("DELETE FROM run")
    assert not await state.rows("SELECT * FROM retained_total")


@pytest.mark.parametrize(
    ("within", "beyond", "is_history"),
    [
        (Retention(age_ms=101), Retention(age_ms=100), False),
        (Retention(runs_max=9), Retention(runs_max=8), False),
        (Retention(bytes_max=90), Retention(bytes_max=89), False),
        (Retention(history_age_ms=101), Retention(history_age_ms=100), True),
        (Retention(history_runs_max=9), Retention(history_runs_max=8), True),
    ],
)
async def test_only_runs_beyond_a_limit_are_due(within: Retention, beyond: Retention, is_history: bool) -> None:
    state = CountingState(10)
    state.db.execute("UPDATE run SET is_untrusted = 1 WHERE number = 5")
    for policy, due in ((within, []), (beyond, [(HELLO, False)])):
        settings = RetentionSettings({HELLO: policy})
        assert await retention_queries.exceeding(state, settings, 100, is_history=is_history) == due


@pytest.mark.parametrize("untrusted", ["number = 0", "number != 0"])
async def test_queries_cost_the_same_with_ten_times_the_runs(untrusted: str) -> None:
    costs = []
    for count in (100, 1_000):
        state = CountingState(count)
        state.db.execute(f"UPDATE run SET is_untrusted = 1 WHERE {untrusted}")
        state.db.execute("UPDATE run SET output_dropped_at = 1 WHERE number % 2")
        state.db.execute("INSERT INTO removed_run SELECT 'x' || id, 1, '' FROM run")
        for is_so in (False, True):
            await retention_queries.exceeding(state, RetentionSettings({}), 0, is_history=is_so)
            await retention_queries.oldest(state, HELLO, None, 5, is_untrusted=is_so)
            await retention_queries.oldest_runs(state, HELLO, "", 5, now=0, is_untrusted=is_so)
            await retention_queries.history(state, HELLO, is_untrusted=is_so)
        await retention_queries.usage(state, ("default", "*"))
        await log_scan_queries.after_oldest(state, 5)
        for page in (log_scan_queries.retained_runs, log_scan_queries.dropped_runs):
            await page(state, (await page(state, "", 5))[1], 5)
        await log_scan_queries.dropped_runs(state, "1 000020", 5)
        costs.append(state.steps)
    assert costs[0] == costs[1]
