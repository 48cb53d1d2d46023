"""The budget of SQL that runs on the event loop: SQLite counts its own steps, and gives up when they are spent."""

from __future__ import annotations

import math
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

#: Steps of SQLite's virtual machine: about two milliseconds.
STEPS_MAX: Final = 50_000
#: For steps that are slow because their rows are large, or are not in memory.
SECONDS_MAX: Final = 0.05
_CHECK_EVERY: Final = 500  # steps


class OverBudgetError(Exception):
    """A statement was given up. That ends a transaction that writes, and leaves one that reads as it was."""


class StepBudget:
    """Limits the statements of one connection. Outside `enforced` they have no limit, and any thread may run them."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._checks_left = self._until_s = 0.0

    @contextmanager
    def enforced(self) -> Iterator[None]:
        """OverBudgetError if the statements of the block together take more than the budget."""
        self._checks_left, self._until_s = STEPS_MAX // _CHECK_EVERY, time.monotonic() + SECONDS_MAX
        self._db.set_progress_handler(self._is_spent, _CHECK_EVERY)
        try:
            yield
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT:
                raise OverBudgetError from None
            raise
        finally:
            self._db.set_progress_handler(None, 0)

    def _is_spent(self) -> bool:
        self._checks_left -= 1
        if self._checks_left >= 0 and time.monotonic() <= self._until_s:
            return False
        self._checks_left = self._until_s = math.inf  # statements that clean up after the error must not fail, too
        return True
