"""Tests of deciding which scheduled times (occurrences) of a cron schedule start a run, and which are missed.

They cover being on time, delays and outages. The catch-up mode (`last` or `all`) decides which missed times are run
later, within a time window.
"""

import pytest

from pistage.core.cron import CatchUp, DueOccurrences, MissedOccurrences, Schedule, Timer
from pistage.core.cron.schedules import LATE_MS
from tests.support.core.cron.clocks import instant

MINUTE = 60_000

NOON = instant("2026-11-22T12:00")


def timer(cron: str = "* * * * *", share: float = 0.0, **said: object) -> Timer:
    return Timer.of(Schedule(cron=cron, **said), share)  # type: ignore[arg-type]


def test_occurrence_is_due_at_its_time_and_not_before() -> None:
    assert timer().due(NOON, NOON + MINUTE - 1) == DueOccurrences()
    assert timer().due(NOON, NOON + MINUTE) == DueOccurrences(fires=(NOON + MINUTE,))
    assert timer().next_due(NOON) == NOON + MINUTE


@pytest.mark.parametrize("catch_up", CatchUp)
def test_slightly_delayed_occurrence_runs_without_catch_up(catch_up: CatchUp) -> None:
    hourly = timer("0 * * * *", catch_up=catch_up)
    assert hourly.due(NOON - 1, NOON + LATE_MS) == DueOccurrences(fires=(NOON,))
    assert timer("0 * * * *", catch_up=catch_up, window_ms=0).due(NOON - 1, NOON + 5) == DueOccurrences(fires=(NOON,))


def test_occurrences_during_an_outage_are_missed_without_catch_up() -> None:
    hourly = timer("0 * * * *")
    late = MissedOccurrences(NOON - 2 * 60 * MINUTE, NOON, 3)
    assert hourly.due(NOON - 180 * MINUTE, NOON + LATE_MS + 1) == DueOccurrences(late)
    assert timer().due(NOON, NOON + 3 * MINUTE) == DueOccurrences(
        MissedOccurrences(NOON + MINUTE, NOON + 2 * MINUTE, 2), (NOON + 3 * MINUTE,)
    )


def test_catch_up_last_skips_an_occurrence_outside_the_window() -> None:
    hourly = timer("0 * * * *", catch_up=CatchUp.LAST, window_ms=30 * MINUTE)
    since = NOON - 121 * MINUTE
    earlier = MissedOccurrences(NOON - 120 * MINUTE, NOON - 60 * MINUTE, 2)
    assert hourly.due(since, NOON + 30 * MINUTE) == DueOccurrences(earlier, (NOON,))
    assert hourly.due(since, NOON + 30 * MINUTE + 1) == DueOccurrences(MissedOccurrences(NOON - 120 * MINUTE, NOON, 3))


def test_catch_up_all_respects_the_limit_and_the_window() -> None:
    every = timer(catch_up=CatchUp.ALL, limit=3)
    fires = tuple(NOON + n * MINUTE for n in (8, 9, 10))
    assert every.due(NOON, NOON + 10 * MINUTE) == DueOccurrences(
        MissedOccurrences(NOON + MINUTE, NOON + 7 * MINUTE, 7), fires
    )
    few = timer(catch_up=CatchUp.ALL, window_ms=MINUTE)
    assert few.due(NOON, NOON + 10 * MINUTE).fires == tuple(NOON + n * MINUTE for n in (9, 10))
    assert timer(catch_up=CatchUp.ALL).due(NOON, NOON + 2 * MINUTE) == DueOccurrences(
        fires=(NOON + MINUTE, NOON + 2 * MINUTE)
    )


def test_missed_times_are_counted_up_to_a_limit() -> None:
    missed = timer("* * * * * *").due(NOON, NOON + 30 * 24 * 60 * MINUTE).missed
    assert missed is not None
    assert (missed.first, missed.last, missed.count) == (NOON + 1000, NOON + 30 * 24 * 60 * MINUTE - 1000, None)


def test_jitter_delays_an_occurrence_but_keeps_its_scheduled_time() -> None:
    late = timer("0 * * * *", share=0.5, jitter_ms=10 * MINUTE)
    assert late.next_due(NOON - 1) == NOON + 5 * MINUTE
    assert late.due(NOON - 1, NOON + 5 * MINUTE - 1) == DueOccurrences()
    assert late.due(NOON - 1, NOON + 5 * MINUTE) == DueOccurrences(fires=(NOON,))


def test_exhausted_schedule_is_never_due() -> None:
    over = timer("0 0 12 1 1 ? 2026")
    assert over.next_due(NOON) is None and over.due(NOON, NOON + 10**12) == DueOccurrences()
