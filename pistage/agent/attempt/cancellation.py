"""Stopping an attempt early: the reason, and scopes that end at a stop or at a deadline."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, When
from pistage.value import Frozen

#: The `when` of a step and of the blocks around it: in which cases it runs.
Cases = frozenset[When]
NO_CASES: Final[Cases] = frozenset()


class Stop(Frozen):
    """Why the attempt ends early, and how the attempt and its running steps are reported."""

    state: State
    reason: str
    failure: FailureClass | None = None
    #: It was ordered, not caused by a failure: the attempt is proven gone before its end is reported.
    is_ordered: bool = False
    #: Steps that run in one of these cases are cleanup: they may continue or start for as long as the stop allows.
    spares: Cases = NO_CASES

    def result(self, cases: Cases = NO_CASES) -> Result:
        """The result of an attempt that this ended, or of a step that runs in `cases`."""
        more = ", and the time for clean-up is over" if cases & self.spares else ""
        return Result(state=self.state, failure=self.failure, reason=self.reason + more)


class StopConditions(NamedTuple):
    """What ends a command early: a deadline on the loop's clock, and a stop that does not spare its cases."""

    deadline: float | None = None
    cases: Cases = NO_CASES


class StoppedError(Exception):
    """A scope ended because of a stop or, with `stop` None, because of its own deadline."""

    def __init__(self, stop: Stop | None) -> None:
        super().__init__(stop.reason if stop else "out of time")
        self.stop = stop


class Brake:
    """Holds the attempt's stop and ends all scopes at it. The first stop counts; later ones only shorten cleanup.

    `check_lease` is called before each scope, and may request a stop itself.
    """

    def __init__(self, check_lease: Callable[[], None] = lambda: None) -> None:
        self.stop: Stop | None = None
        self._check_lease = check_lease
        self._cleanup_until = math.inf
        self._scopes: dict[asyncio.Timeout, Cases] = {}

    def request(self, stop: Stop, *, cleanup_s: float = 0.0) -> None:
        """End all scopes, present and future; those of cleanup after `cleanup_s`."""
        self.stop = self.stop or stop
        self._cleanup_until = min(self._cleanup_until, asyncio.get_running_loop().time() + cleanup_s)
        for scope, cases in self._scopes.items():
            if not scope.expired():  # an expired scope ends anyway, and cannot be rescheduled
                scope.reschedule(min(self._end_of(cases), math.inf if (when := scope.when()) is None else when))

    @property
    def cleanup_left_s(self) -> float:
        """How long cleanup may still run after the stop."""
        return self._cleanup_until - asyncio.get_running_loop().time()

    def is_over(self, cases: Cases = NO_CASES) -> bool:
        """Whether nothing may start in these cases any more."""
        return self._end_of(cases) <= asyncio.get_running_loop().time()

    def _end_of(self, cases: Cases) -> float:
        """When scopes of these cases end, on the loop's clock."""
        if self.stop is None:
            return math.inf
        return self._cleanup_until if cases & self.stop.spares else 0.0

    @asynccontextmanager
    async def scope(self, deadline: float | None = None, cases: Cases = NO_CASES) -> AsyncIterator[None]:
        """Cancel the block at a stop or at `deadline` (loop's clock), and raise StoppedError."""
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
