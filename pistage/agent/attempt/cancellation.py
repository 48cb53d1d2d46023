"""Cancellation of an attempt: the reason for stopping it, and scopes that are interrupted by a stop or a deadline."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, When
from pistage.value import Frozen

#: The `when` conditions of a step and of its enclosing blocks.
Cases = frozenset[When]
NO_CASES: Final[Cases] = frozenset()


class Stop(Frozen):
    """A request to stop an attempt early, with the state and reason to report for it and its running steps."""

    state: State
    reason: str
    failure: FailureClass | None = None
    #: The stop was requested rather than caused by a failure. The attempt's processes must be confirmed gone before its
    #: result is reported.
    is_ordered: bool = False
    #: Steps with one of these `when` conditions are cleanup steps. They may continue or start until the cleanup time is
    #: up.
    spares: Cases = NO_CASES

    def result(self, cases: Cases = NO_CASES) -> Result:
        """Return the result of the stopped attempt, or of a stopped step with the `when` conditions `cases`."""
        more = ", and the cleanup time ran out" if cases & self.spares else ""
        return Result(state=self.state, failure=self.failure, reason=self.reason + more)


class StopConditions(NamedTuple):
    """The conditions that interrupt a command: a deadline in event loop time, or a stop that does not spare `cases`."""

    deadline: float | None = None
    cases: Cases = NO_CASES


class StoppedError(Exception):
    """A scope was interrupted by `stop`, or by its own deadline if `stop` is None."""

    def __init__(self, stop: Stop | None) -> None:
        super().__init__(stop.reason if stop else "out of time")
        self.stop = stop


class StopController:
    """Records the request to stop an attempt, and cancels all of the attempt's scopes when it arrives.

    The first stop determines the result. Later ones can only shorten the cleanup time. `check_lease` is called before
    each scope is entered, and may itself request a stop.
    """

    def __init__(self, check_lease: Callable[[], None] = lambda: None) -> None:
        self.stop: Stop | None = None
        self._check_lease = check_lease
        self._cleanup_until = math.inf
        self._scopes: dict[asyncio.Timeout, Cases] = {}

    def request(self, stop: Stop, *, cleanup_s: float = 0.0) -> None:
        """Cancel all current and future scopes. Scopes of cleanup steps are cancelled after `cleanup_s`."""
        self.stop = self.stop or stop
        self._cleanup_until = min(self._cleanup_until, asyncio.get_running_loop().time() + cleanup_s)
        for scope, cases in self._scopes.items():
            if not scope.expired():  # an expired scope ends anyway, and cannot be rescheduled
                scope.reschedule(min(self._end_of(cases), math.inf if (when := scope.when()) is None else when))

    @property
    def cleanup_left_s(self) -> float:
        """Return the seconds left for cleanup steps after the stop."""
        return self._cleanup_until - asyncio.get_running_loop().time()

    def is_over(self, cases: Cases = NO_CASES) -> bool:
        """Return whether a stop prevents steps with these `when` conditions from starting."""
        return self._end_of(cases) <= asyncio.get_running_loop().time()

    def _end_of(self, cases: Cases) -> float:
        """Return the event loop time at which scopes with these `when` conditions are cancelled."""
        if self.stop is None:
            return math.inf
        return self._cleanup_until if cases & self.stop.spares else 0.0

    @asynccontextmanager
    async def scope(self, deadline: float | None = None, cases: Cases = NO_CASES) -> AsyncIterator[None]:
        """Cancel the block and raise StoppedError on a stop or at `deadline` (event loop time)."""
        self._check_lease()
        if self.is_over(cases):
            raise StoppedError(self.stop)
        own = math.inf if deadline is None else deadline
        end = min(own, self._end_of(cases))
        timeout = asyncio.timeout_at(None if end == math.inf else end)
        try:
            async with timeout:
                self._scopes[timeout] = cases
                try:
                    yield
                finally:
                    del self._scopes[timeout]
        except TimeoutError:
            if not timeout.expired():
                raise
            raise StoppedError(None if timeout.when() == own else self.stop) from None
