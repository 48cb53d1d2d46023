"""Cancellation of an attempt.

A "stop" is a request to end the attempt early, for example because of a timeout or a user's cancellation. A "scope" is
a block of code that is interrupted by a stop or by its own deadline.
"""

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
_LONG_AGO: Final = 0.0  # an event loop time that has always passed


class Stop(Frozen):
    """A request to stop an attempt early, with the state and reason to report for it and its running steps."""

    state: State
    reason: str
    failure: FailureClass | None = None
    #: Whether the stop was requested, as opposed to caused by a failure. If so, the attempt's processes must be
    #: confirmed gone before its result is reported.
    is_ordered: bool = False
    #: Steps with one of these `when` conditions are cleanup steps. They may continue or start until the cleanup time is
    #: up.
    spares: Cases = NO_CASES

    def result(self, cases: Cases = NO_CASES) -> Result:
        """Return the result to report for an attempt or a step that was ended early, such as by a timeout.

        For a step, pass its `when` conditions as `cases`. If the step is a cleanup step (such as `when: always`), the
        result's reason also states that the cleanup time ran out.
        """
        more = ", and the cleanup time ran out" if cases & self.spares else ""
        return Result(state=self.state, failure=self.failure, reason=self.reason + more)


class StopConditions(NamedTuple):
    """Specifies when a step's command is interrupted.

    `deadline` is the command's timeout, in event loop time. `cases` are the step's `when` conditions, such as `always`.
    They determine whether the command may continue as a cleanup step when its attempt is stopped early.
    """

    deadline: float | None = None
    cases: Cases = NO_CASES


class StoppedError(Exception):
    """Raised when an attempt's work is interrupted by a cancellation, a timeout or a similar event.

    `stop` is the request to end the whole attempt early. `stop` is None if only one operation timed out, by reaching
    the deadline that was passed to `StopController.scope`.
    """

    def __init__(self, stop: Stop | None) -> None:
        super().__init__(stop.reason if stop else "out of time")
        self.stop = stop


class StopController:
    """Ends an attempt early, for example on cancellation or timeout, by interrupting its running work.

    Interruptible work runs inside `async with scope()`. The first request to stop determines the attempt's result.
    Later requests can only shorten the time left for cleanup steps.

    The callback `check_lease` runs before each scope is entered. It may request a stop if the agent has been out of
    contact with the masters for too long.
    """

    def __init__(self, check_lease: Callable[[], None] = lambda: None) -> None:
        self.stop: Stop | None = None
        self._check_lease = check_lease
        self._cleanup_until = math.inf
        self._scopes: dict[asyncio.Timeout, Cases] = {}

    def request(self, stop: Stop, *, cleanup_s: float = 0.0) -> None:
        """Request that the attempt end early.

        All its interruptible work (code inside `scope`) is cancelled, including work that starts later.

        Cleanup steps, such as those with `when: always`, get `cleanup_s` more seconds.
        """
        self.stop = self.stop or stop
        self._cleanup_until = min(self._cleanup_until, asyncio.get_running_loop().time() + cleanup_s)
        for scope, cases in self._scopes.items():
            if not scope.expired():  # an expired scope ends anyway, and cannot be rescheduled
                deadline = scope.when()
                scope.reschedule(min(self._end_of(cases), math.inf if deadline is None else deadline))

    @property
    def cleanup_left_s(self) -> float:
        """Return how many more seconds cleanup steps may run, now that the attempt has been requested to end early."""
        return self._cleanup_until - asyncio.get_running_loop().time()

    def is_over(self, cases: Cases = NO_CASES) -> bool:
        """Return whether a step may no longer start, because the attempt was requested to end early.

        `cases` are the step's `when` conditions. A cleanup step, such as one with `when: always`, may still start until
        the time allowed for cleanup is up.
        """
        return self._end_of(cases) <= asyncio.get_running_loop().time()

    def _end_of(self, cases: Cases) -> float:
        """Return when a step must be interrupted because its attempt is ending early, in event loop time.

        `cases` are the step's `when` conditions. Return infinity if no early end has been requested. Otherwise return
        the cleanup deadline for a cleanup step (such as `when: always`), and a time in the past for any other step.
        """
        if self.stop is None:
            return math.inf
        is_cleanup_step = bool(cases & self.stop.spares)
        return self._cleanup_until if is_cleanup_step else _LONG_AGO

    @asynccontextmanager
    async def scope(self, deadline: float | None = None, cases: Cases = NO_CASES) -> AsyncIterator[None]:
        """Run the body of an `async with` statement so that a cancellation or a timeout can interrupt it.

        The body is cancelled and StoppedError is raised when the attempt must end early, or at `deadline` (in event
        loop time). `cases` are the `when` conditions of the step being run. A cleanup step, such as `when: always`,
        gets extra time before the interruption.
        """
        self._check_lease()
        if self.is_over(cases):
            raise StoppedError(self.stop)
        own_deadline = math.inf if deadline is None else deadline
        end = min(own_deadline, self._end_of(cases))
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
            reached_own_deadline = timeout.when() == own_deadline
            raise StoppedError(None if reached_own_deadline else self.stop) from None
