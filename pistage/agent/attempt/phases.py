"""Measures the phases of an attempt outside its steps, such as the checkout. `pistage.core.phases` adds them up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import nlargest

from pistage.core import limits
from pistage.core.attempt_events import ReportedPhases
from pistage.core.phases import Phase
from pistage.value import Frozen
from pistage.wire import now_ms


class PhaseTimer:
    """Collects time intervals, which are sent to the masters with the attempt's next event. They may nest and overlap.

    The times come from the same clock as those of the steps. A restart of the agent loses the unreported intervals.
    """

    def __init__(self) -> None:
        self._ended: list[_Interval] = []
        self._status: tuple[Phase, int] | None = None  # the phase that `switch` has begun, and its start

    @contextmanager
    def timed(self, phase: Phase, *, applies: object = True) -> Iterator[None]:
        """Count the time in the `with` block as `phase`, unless `applies` is false."""
        start = now_ms()
        try:
            yield
        finally:
            if applies:
                self._end(phase, start)

    def switch(self, phase: Phase | None) -> None:
        """End the current phase and begin `phase`, or no phase if it is None. Repeating the same phase does nothing.

        This suits a status that a runtime reports now and then.
        """
        if self._status is not None:
            current_phase, start = self._status
            if current_phase is phase:
                return
            self._end(current_phase, start)
            self._status = None
        if phase is not None:
            self._status = (phase, now_ms())

    def take(self, accepted_at: int) -> ReportedPhases:
        """Return and forget the intervals that have ended. If there are too many, return the longest.

        Each is the phase, its start in milliseconds since `accepted_at`, and its duration in milliseconds.
        """
        longest = nlargest(limits.PHASES_PER_EVENT_MAX, self._ended, key=lambda one: one.duration_ms)
        self._ended = []
        return tuple((one.phase.value, max(0, one.start_ms - accepted_at), one.duration_ms) for one in longest)

    def _end(self, phase: Phase, start: int) -> None:
        ms = now_ms() - start
        if ms > 1:  # work that takes no time still measures 1 ms if the clock ticks during it
            self._ended.append(_Interval(phase=phase, start_ms=start, duration_ms=ms))


class _Interval(Frozen):
    phase: Phase
    start_ms: int
    duration_ms: int
