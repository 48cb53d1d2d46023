"""Reads a state machine's database as a master's services do, without threads."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any


class Snapshot:
    """A snapshot of the state, optionally pausing between reads."""

    def __init__(self, db: sqlite3.Connection, pause: Callable[[], Any] | None = None) -> None:
        self._cursor = db.cursor()
        self._cursor.row_factory = sqlite3.Row
        self._pause = pause

    async def of_runs(self, run_ids: Any) -> Snapshot:
        """Return this snapshot, because the simulation compacts nothing."""
        return self

    of_run_alone = of_runs

    async def rows(self, sql: str, parameters: Any = ()) -> list[sqlite3.Row]:
        if self._pause is not None:
            await self._pause()
        return self._cursor.execute(sql, parameters).fetchall()

    async def row(self, sql: str, parameters: Any = ()) -> sqlite3.Row | None:
        found = await self.rows(sql, parameters)
        return found[0] if found else None

    async def value(self, sql: str, parameters: Any = ()) -> Any:
        found = await self.rows(sql, parameters)
        return found[0][0] if found else None

    async def applied_index(self) -> int:
        return int(await self.value("SELECT value FROM meta WHERE key = 'applied_index'") or 0)
