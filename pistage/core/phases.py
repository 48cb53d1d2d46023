"""The phases of a task, such as waiting, checkout and each step, whose durations add up to the task's.

Activities overlap: steps run in parallel, and a checkout may pull an image. Each millisecond belongs to the one active
interval whose phase comes first in `Phase`, so the sum is exact whatever was reported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from heapq import heappop, heappush
from itertools import pairwise
from typing import Final

from pistage.value import Frozen


class Phase(StrEnum):
    """What a task spends time on, in order of precedence."""

    PAUSED = "paused"  # a failed step is paused for debugging
    STEP = "step"
    CAPACITY = "capacity"  # the task has an agent, whose runtime has no room for it yet
    PULL = "pull"
    CONTAINER = "container"  # a container or pod is created and started
    CHECKOUT = "checkout"
    DOWNLOADS = "downloads"
    CACHE_RESTORE = "cache_restore"
    CACHE_SAVE = "cache_save"
    SERVICES = "services"
    ENGINE = "engine"  # the start of the private engine
    UPLOADS = "uploads"
    CLEANUP = "cleanup"
    SETUP = "setup"  # the rest of the agent's work before and between steps
    OTHER = "other"  # time of an attempt that no report explains
    APPROVAL = "approval"
    WAITING = "waiting"


_RANKS: Final = {phase: rank for rank, phase in enumerate(Phase)}
#: An interval as (rank, -start, end, step, phase). The smallest has the highest precedence, and then the latest start.
_HeapEntry = tuple[int, int, int, str, Phase]


class PhaseInterval(Frozen, kw_only=False):
    """The time from `start` to `end`, in UTC milliseconds. `step` is the step's id if the phase is a step."""

    phase: Phase
    start: int
    end: int
    step: str = ""


class AttemptTimes(Frozen):
    """The recorded times of a finished attempt. `assigned_at` is on the masters' clock, and the rest on the agent's."""

    assigned_at: int
    started_at: int | None  # None if the agent never accepted the attempt
    finished_at: int
    steps: Sequence[tuple[str, int, int]] = ()  # id, start, end
    pauses: Sequence[tuple[int, int]] = ()
    reported: Sequence[tuple[str, int, int]] = ()  # phase, start after `started_at`, duration; see `ReportedPhases`


def phases_of(
    ready_at: int, finished_at: int, attempts: Sequence[AttemptTimes], approval: tuple[int, int] | None = None
) -> list[PhaseInterval]:
    """Divide the time from `ready_at` to `finished_at` of a task into consecutive phases. Pass attempts in order."""
    intervals = [] if approval is None else [PhaseInterval(Phase.APPROVAL, *approval)]
    for attempt, later in pairwise(attempts):
        intervals += _intervals_of(attempt, later.assigned_at)
    if attempts and attempts[-1].started_at is not None:
        intervals += _intervals_of(attempts[-1], finished_at)
        intervals.append(PhaseInterval(Phase.OTHER, attempts[-1].assigned_at, finished_at))  # until the result is in
    return partition(PhaseInterval(Phase.WAITING, ready_at, finished_at), intervals)


def partition(whole: PhaseInterval, intervals: Iterable[PhaseInterval]) -> list[PhaseInterval]:
    """Divide `whole` into consecutive parts, each of which belongs to one of the overlapping `intervals` or to `whole`.

    The phase with the highest precedence wins. Among steps, the one that started last wins, so that a background step
    does not hide the others.
    """
    pending = sorted((whole, *intervals), key=lambda one: -one.start)  # the next interval to start is the last item
    times = {at for one in pending for at in (one.start, one.end)}
    bounds = {at for at in times if whole.start <= at <= whole.end}
    active: list[_HeapEntry] = []  # the intervals that have started, with the winner on top
    parts: list[PhaseInterval] = []
    for start, end in pairwise(sorted(bounds)):
        while pending and pending[-1].start <= start:
            one = pending.pop()
            heappush(active, (_RANKS[one.phase], -one.start, one.end, one.step, one.phase))
        phase, step = _winner_at(start, active)
        if parts and (parts[-1].phase, parts[-1].step) == (phase, step):
            parts[-1] = PhaseInterval(phase, parts[-1].start, end, step)
        else:
            parts.append(PhaseInterval(phase, start, end, step))
    return parts


def totals_ms(parts: Iterable[PhaseInterval]) -> Counter[str]:
    """Add up the durations of each phase, in order of first appearance."""
    totals = Counter[str]()
    for part in parts:
        totals[part.phase] += part.end - part.start
    return totals


def _winner_at(time: int, active: list[_HeapEntry]) -> tuple[Phase, str]:
    """Return the phase and step of the top interval in the heap `active`, after removing those that have ended."""
    while True:
        _rank, _negated_start, end, step, phase = active[0]
        if end > time:
            return phase, step
        heappop(active)


def _intervals_of(attempt: AttemptTimes, until: int) -> Iterator[PhaseInterval]:
    """Yield the intervals of an attempt that was over at `until` on the masters' clock.

    If the agent's clock is off, its times are shifted just enough to lie between the assignment and `until`.
    """
    started_at = attempt.started_at
    if started_at is None:
        return
    shift_to_end_in_time = min(0, until - attempt.finished_at)
    least_shift = attempt.assigned_at - started_at  # the start must not come before the assignment
    shift = max(least_shift, shift_to_end_in_time)
    yield PhaseInterval(Phase.SETUP, attempt.assigned_at, min(started_at + shift, until))

    def on_masters_clock(phase: Phase, start: int, end: int, step: str = "") -> PhaseInterval:
        return PhaseInterval(phase, max(start + shift, attempt.assigned_at), min(end + shift, until), step)

    yield on_masters_clock(Phase.OTHER, started_at, attempt.finished_at)
    for name, offset_ms, duration_ms in attempt.reported:
        if name in _RANKS:  # a newer agent may report phases that this version does not know
            yield on_masters_clock(Phase(name), started_at + offset_ms, started_at + offset_ms + duration_ms)
    for step, start, end in attempt.steps:
        yield on_masters_clock(Phase.STEP, start, end, step)
    for start, end in attempt.pauses:
        yield on_masters_clock(Phase.PAUSED, start, end)
