"""A connection that reads the state: on the event loop, and on its own thread once a query turns out to be long."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiosqlite

from pistage.master.state.directories import read_only_uri
from pistage.master.state.step_budget import OverBudgetError, StepBudget

_TURN_S: Final = 0.01
_INTERRUPT_EVERY_S: Final = 0.01


class LoopTurn:
    """Limits the time of all queries in one turn of the event loop, so that many short ones cannot hold it."""

    def __init__(self) -> None:
        self._spent_s: float | None = None  # None before the first query of this turn

    async def until_time_is_left(self) -> None:
        while (self._spent_s or 0.0) > _TURN_S:  # noqa: ASYNC110 - the next turn is what it waits for
            await asyncio.sleep(0)

    def spend(self, seconds: float) -> None:
        if self._spent_s is None:
            asyncio.get_running_loop().call_soon(self._begin)
        self._spent_s = (self._spent_s or 0.0) + seconds

    def _begin(self) -> None:
        self._spent_s = None


class ReadConnection:
    """One read-only connection. The loop and the thread use it in turn, so both see the same transaction."""

    def __init__(self, db: sqlite3.Connection, thread: aiosqlite.Connection, turn: LoopTurn) -> None:
        self._db, self._thread, self._turn = db, thread, turn
        self._budget = StepBudget(db)
        self._on_thread = 0  # queries

    @classmethod
    async def open(cls, path: Path, turn: LoopTurn) -> ReadConnection:
        """Open the file on a new thread."""
        opened = []

        def connect() -> sqlite3.Connection:
            db = sqlite3.connect(
                read_only_uri(path), uri=True, isolation_level=None, check_same_thread=False, cached_statements=512
            )
            db.row_factory = sqlite3.Row
            db.execute("PRAGMA wal_autocheckpoint = 0")
            opened.append(db)
            return db

        thread = await aiosqlite.Connection(connect, iter_chunk_size=64)
        return cls(opened[0], thread, turn)

    def begin(self) -> None:
        """Begin a transaction. It sees the state as its first query finds it."""
        self._db.execute("BEGIN")

    def end(self) -> None:
        """End the transaction, which would block checkpoints."""
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")

    async def execute_fetchall(self, sql: str, parameters: Sequence[object]) -> Iterable[sqlite3.Row]:
        """The rows of a query. The thread is done with it when this returns or raises, even after a cancellation."""
        await self._turn.until_time_is_left()
        if not self._on_thread:
            began_s = time.monotonic()
            try:
                with self._budget.enforced():
                    return self._db.execute(sql, parameters).fetchall()
            except OverBudgetError:
                pass
            finally:
                self._turn.spend(time.monotonic() - began_s)
        return await self._fetch_on_thread(sql, parameters)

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
            self._db.interrupt()  # again and again: it has no effect on a query that has not begun
            with suppress(asyncio.CancelledError):
                await asyncio.wait([fetching], timeout=_INTERRUPT_EVERY_S)
        if not fetching.cancelled():
            fetching.exception()  # nobody needs it any more

    async def close(self) -> None:
        """Close the file, and end the thread."""
        await self._thread.close()
