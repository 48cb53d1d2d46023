"""Tests of a cron schedule's history after its expression or time zone changes.

Each run covers one period, a time interval with a date. Periods must never overlap, and time that no run covers is a
gap.
"""

import random
from datetime import date, datetime, timedelta
from itertools import pairwise

import pytest

from pistage.core.cron import Schedule
from pistage.core.cron.backfills import TimeState
from pistage.core.cron.timeline import END, Period, Recurrence, Timeline, inferred_period
from pistage.value import replace
from tests.support import nightly
from tests.support.core.cron.edits import DAILY, MIXED, ZONES


def at(text: str) -> int:
    return int(datetime.fromisoformat(f"2026-03-{text}Z").timestamp() * 1000)


def ran(cron: str, *times: str) -> list[Period]:
    periods = [Timeline(Schedule(cron=cron), []).regular_period(at(time)) for time in times]
    return [replace(one, state=TimeState.SUCCEEDED, run_id="r") for one in periods]


def intervals(timeline: Timeline, first: int, last: int) -> list[tuple[int, int, int, str]]:
    found = timeline.periods(date(2026, 3, first), date(2026, 3, last))
    return [(one.day.day, one.since, one.nominal, one.state) for one in found]


@pytest.mark.parametrize(
    ("old", "last", "new", "edited", "time", "previous"),
    [
        ("30 2 * * *", "02T02:30", "30 3 * * *", "02T12:00", "03T03:30", "02T02:30"),
        ("30 2 * * *", "02T02:30", "30 1 * * *", "02T12:00", "03T01:30", "02T02:30"),
        ("0 * * * *", "02T10:00", "30 2 * * *", "02T10:10", "03T02:30", "02T10:00"),
        ("30 2 * * *", "02T02:30", "0 * * * *", "02T15:10", "02T16:00", "02T02:30"),
        ("0 7 * * MON", "02T07:00", "0 7 * * *", "05T12:00", "06T07:00", "02T07:00"),
        ("30 2 * * *", "02T02:30", "30 1 * * *", "03T02:00", "04T01:30", "03T01:30"),  # March 3 is a gap
        ("30 2 * * *", "02T02:30", "0 * * * *", "02T15:10", "02T18:00", "02T17:00"),  # times were missed
    ],
)
def test_period_starts_where_the_last_one_ended_unless_an_occurrence_was_missed(
    *, old: str, last: str, new: str, edited: str, time: str, previous: str
) -> None:
    timeline = Timeline(Schedule(cron=new), ran(old, last), retimed_at=at(edited))
    assert timeline.regular_period(at(time)).since == at(previous)


def test_moving_a_daily_schedule_to_a_later_hour_does_not_run_it_twice_that_day() -> None:
    stored, schedule = ran("30 2 * * *", "02T02:30"), Schedule(cron="0 15 * * *")
    assert Timeline(schedule, stored).regular_period(at("02T15:00")) is None
    assert Timeline(replace(schedule, is_once=True), stored).regular_period(at("02T15:00")).since == at("02T02:30")


def test_earlier_hourly_run_covers_only_its_hour_of_a_daily_schedule() -> None:
    timeline = Timeline(Schedule(cron="30 2 * * *"), ran("0 * * * *", "02T14:00"))
    assert intervals(timeline, 2, 3) == [
        (2, at("01T02:30"), at("02T13:00"), "missing"),
        (2, at("02T13:00"), at("02T14:00"), "succeeded"),
        (3, at("02T14:00"), at("03T02:30"), "missing"),
    ]


def test_time_pushed_past_midnight_by_dst_keeps_its_date() -> None:
    timeline = Timeline(Schedule(cron="30 23 * * *", timezone="America/Nuuk"), [])
    times = [one.scheduled_time("s") for one in timeline.periods(date(2026, 3, 28), date(2026, 3, 29))]
    assert [(one.date, one.at) for one in times] == [
        ("2026-03-28", "2026-03-29T00:00:00-01:00"),
        ("2026-03-29", "2026-03-29T23:30:00-01:00"),
    ]


@pytest.mark.parametrize("cron", ["30 2 * * *", "30 1 * * *", "0 20 * * *"])
def test_results_stored_without_a_period_cover_only_their_own_days(cron: str) -> None:
    stored: list[Period] = []
    for time in ("02T02:30", "03T02:30", "05T02:30"):
        period = inferred_period(at(time), Recurrence(cron, "UTC"), stored)
        stored.append(replace(period, state=TimeState.SUCCEEDED))
    gaps = Timeline(Schedule(cron=cron), stored).gaps(END, at("05T03:00"))
    assert [(one.day.day, one.since, one.nominal) for one in gaps] == [(4, at("03T02:30"), at("04T02:30"))]


@pytest.mark.parametrize("crons", [DAILY, MIXED], ids=["daily", "mixed"])
def test_periods_stay_contiguous_across_edits_in_any_run_order(crons: tuple[str, ...]) -> None:
    first, last = date(2026, 3, 18), date(2026, 4, 8)
    for seed in range(nightly.seeds(10, 500)):
        rng, stored = random.Random(seed), []
        for _ in range(8):
            timeline = Timeline(Schedule(cron=rng.choice(crons), timezone=rng.choice(ZONES)), stored)
            periods = list(timeline.periods(first, last))
            assert all(one.nominal == other.since < other.nominal for one, other in pairwise(periods)), seed
            if crons is DAILY:
                assert [one.day for one in periods] == [first + timedelta(days=n) for n in range(22)], seed
            inner = [one for one in periods if date(2026, 3, 25) <= one.day <= date(2026, 4, 1)]
            for period in rng.sample(inner, min(2, len(inner))):
                assert period in timeline.periods(period.day, period.day, after=period.nominal - 1), seed
                timeline.add(period if period.run_id else replace(period, run_id="r"))
            stored = timeline.stored


def test_only_the_latest_gaps_are_computed() -> None:
    stored = ran("0 * * * *", *(f"02T{hour:02}:00" for hour in range(0, 24, 3)))
    timeline, until = Timeline(Schedule(cron="0 * * * *"), stored), at("02T21:00")
    every = timeline.gaps(END, until)
    assert [(one.since, one.nominal) for one in every] == [
        (one.nominal, other.since) for one, other in pairwise(stored)
    ]
    timeline.stored[0] = replace(stored[0], recurrence=Recurrence("invalid", "UTC"))  # raises if it is examined
    assert timeline.gaps(END, until, 2) == every[-2:]
