"""Limits how long SQL may run on the event loop, by interrupting SQLite after a number of virtual machine steps."""

from __future__ import annotations

import math
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

#: The budget in SQLite virtual machine steps, about two milliseconds.
STEPS_MAX: Final = 50_000
#: A time limit for steps that are slow because their rows are large or not cached.
SECONDS_MAX: Final = 0.05
_CHECK_EVERY: Final = 500  # steps between budget checks


class OverBudgetError(Exception):
    """A SQL statement was interrupted because it would block the event loop for too long.

    The interruption rolls back a write transaction, but leaves a read transaction intact.
    """


class StepBudget:
    """Interrupts SQL statements on one connection that would block the event loop for too long.

    The budget limits both SQLite's virtual machine steps and the elapsed time.

    It applies only inside `with enforced()`. Elsewhere, statements have no limit and may run on any thread.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._checks_left = 0.0  # a float, so that it can be infinite
        self._until_s = 0.0

    @contextmanager
    def enforced(self) -> Iterator[None]:
        """Limit how long the SQL statements in the `with` block may run in total.

        If they exceed the limit on SQLite steps or on time, they are interrupted with OverBudgetError.
        """
        self._checks_left = STEPS_MAX // _CHECK_EVERY
        self._until_s = time.monotonic() + SECONDS_MAX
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
        """Return True to interrupt the statement. SQLite calls this every `_CHECK_EVERY` steps."""
        self._checks_left -= 1
        if self._checks_left >= 0 and time.monotonic() <= self._until_s:
            return False
        # Lift both limits, because cleanup statements after the error must not be interrupted.
        self._checks_left = math.inf
        self._until_s = math.inf
        return True
