"""Collects SQLite's query plans for a master's queries."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence

from pistage.core import machine
from pistage.master.state.database import Snapshot
from tests.support.databases import open_database


class Explained(Snapshot):
    """A `Snapshot` that collects SQLite's plan for each query instead of reading data."""

    def __init__(self) -> None:
        self.db = open_database()
        machine.create_tables(self.db)
        self.steps: list[str] = []

    async def of_runs(self, run_ids: Iterable[str]) -> Snapshot:
        return self

    async def rows(self, sql: str, parameters: Sequence[object] = ()) -> list[sqlite3.Row]:
        plan = self.db.execute("EXPLAIN QUERY PLAN " + sql, parameters).fetchall()  # type: ignore[arg-type]
        self.steps += [step for *_, step in plan]
        return []
