"""Tests that the queries which a leader repeats, or runs when it is elected, use an index to skip the history."""

import sqlite3
from contextlib import closing
from importlib.resources import files

import pytest

from pistage.master.state.queries import attempt_queries, file_queries, scheduler_queries


@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        pytest.param(attempt_queries._OVERDUE_CLEANUPS, 1, id="overdue cleanups"),
        pytest.param(attempt_queries._TO_EVICT, 2, id="attempts to evict"),
        pytest.param(scheduler_queries._LIVE_ATTEMPTS, 0, id="live attempts"),
        pytest.param(file_queries._EXPIRED, 2, id="expired artifacts"),
        pytest.param(file_queries._IS_UNUSED, 1, id="unused caches"),
        pytest.param(file_queries._BUNDLE_NAMES, 2, id="bundle names"),
        pytest.param(file_queries._STORED_BUNDLES, 1, id="stored bundles"),
    ],
)
def test_query_scans_no_growing_table(sql: str, parameters: int) -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(files("pistage.core.machine").joinpath("schema.sql").read_text())
        plan = [row[3].split() for row in db.execute(f"EXPLAIN QUERY PLAN {sql}", [None] * parameters)]
    assert {words[1] for words in plan if words[0] == "SCAN"} <= {"agent", "json_each"}
