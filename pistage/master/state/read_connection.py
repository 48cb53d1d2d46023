"""A read-only connection to the state that runs short queries on the event loop and long ones in a thread."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiosqlite

from pistage.background import run_in_thread
from pistage.master.state import unpacked_runs
from pistage.master.state.directories import read_only_uri
from pistage.master.state.step_budget import OverBudgetError, StepBudget

_TURN_S: Final = 0.01
_INTERRUPT_EVERY_S: Final = 0.01


class LoopTurn:
    """Limits the total query time per event loop iteration, so that many short queries cannot block the loop."""

    def __init__(self) -> None:
        self._spent_s: float | None = None  # None until the first query of this iteration

    async def until_time_is_left(self) -> None:
        """Yield to the event loop for as long as this iteration's query time is used up."""
        while (self._spent_s or 0.0) > _TURN_S:  # noqa: ASYNC110 - waits for the next loop iteration
            await asyncio.sleep(0)

    def spend(self, seconds: float) -> None:
        """Count the duration of a query. The first query of an iteration schedules the reset for the next iteration."""
        is_first_query = self._spent_s is None
        if is_first_query:
            asyncio.get_running_loop().call_soon(self._begin)
        self._spent_s = (self._spent_s or 0.0) + seconds

    def _begin(self) -> None:
        self._spent_s = None


class ReadConnection:
    """A read-only SQLite connection that runs short queries on the event loop and long ones in a thread.

    Both use the same connection, one at a time, so they see the same transaction.
    """

    def __init__(self, db: sqlite3.Connection, thread: aiosqlite.Connection, turn: LoopTurn) -> None:
        self._db = db
        self._thread = thread
        self._turn = turn
        self._budget = StepBudget(db)
        self._on_thread = 0  # number of queries running on the thread

    @classmethod
    async def open(cls, path: Path, turn: LoopTurn) -> ReadConnection:
        """Open the database and start the connection's thread."""
        opened = []  # `connect` runs on the new thread, and hands the plain connection back through this list

        def connect() -> sqlite3.Connection:
            db = sqlite3.connect(
                read_only_uri(path), uri=True, isolation_level=None, check_same_thread=False, cached_statements=512
            )
            db.row_factory = sqlite3.Row
            db.execute("PRAGMA wal_autocheckpoint = 0")
            unpacked_runs.attach(db)
            opened.append(db)
            return db

        thread = await aiosqlite.Connection(connect, iter_chunk_size=64)
        return cls(opened[0], thread, turn)

    def begin(self) -> None:
        """Start a read transaction, unless one is open. Its view of the state is fixed by its first query."""
        if not self._db.in_transaction:
            self._db.execute("BEGIN")

    def end(self) -> None:
        """End the read transaction. An open one would prevent SQLite from checkpointing its write-ahead log."""
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> Iterable[sqlite3.Row]:
        """Run a query and return its rows.

        When this returns or raises, even on cancellation, the thread has finished with the query.
        """
        await self._turn.until_time_is_left()
        if not self._on_thread:
            began_s = time.monotonic()
            try:
                with self._budget.enforced():
                    return self._db.execute(sql, parameters).fetchall()
            except OverBudgetError:
                pass  # too slow for the event loop, so run it again in the thread
            finally:
                self._turn.spend(time.monotonic() - began_s)
        return await self._fetch_on_thread(sql, parameters)

    async def fill(self, work: Callable[[sqlite3.Connection], None]) -> None:
        """Run `work`, which writes to the in-memory tables, in a thread. On cancellation, wait for it to end."""
        self._on_thread += 1
        try:
            await run_in_thread(work, self._db)
        finally:
            self._on_thread -= 1

    async def _fetch_on_thread(self, sql: str, parameters: Sequence[object]) -> Iterable[sqlite3.Row]:
        self._on_thread += 1
        fetching = asyncio.ensure_future(self._thread.execute_fetchall(sql, parameters))  # noqa: TID251 - awaited below
        try:
            return await asyncio.shield(fetching)
        except asyncio.CancelledError:
            await self._end_query(fetching)
            raise
        finally:
            self._on_thread -= 1

    async def _end_query(self, fetching: asyncio.Future[Iterable[sqlite3.Row]]) -> None:
        while not fetching.done():
            self._db.interrupt()  # repeated, because it has no effect on a query that has not started
            with suppress(asyncio.CancelledError):
                await asyncio.wait([fetching], timeout=_INTERRUPT_EVERY_S)
        if not fetching.cancelled():
            fetching.exception()  # mark the exception as retrieved

    async def close(self) -> None:
        """Close the database and stop the thread."""
        await self._thread.close()
