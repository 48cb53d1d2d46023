"""Randomized tests that a cron schedule accounts for every scheduled time (occurrence) over long periods.

They cover every catch-up mode, which decides whether times missed during an outage are run later.
"""

import random

import pytest

from pistage.core.cron import CatchUp, Schedule, Timer, schedules, times_between
from tests.support.cases import each
from tests.support.core.cron.clocks import instant

MINUTE = 60_000


@each("seed", range(40))
def test_every_occurrence_is_run_or_counted_as_missed_exactly_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "COUNTED_MAX", 10_000)
    chance = random.Random(seed)
    cron = chance.choice(["* * * * *", "*/7 * * * *", "0 * * * *", "*/20 * * * * *", "30 2 * * *", "0 3,17 29 * *"])
    schedule = Schedule(
        cron=cron,
        timezone=chance.choice(["UTC", "Europe/Berlin", "Australia/Lord_Howe"]),
        catch_up=chance.choice(list(CatchUp)),
        limit=chance.choice([1, 3, 100]),
        window_ms=chance.choice([MINUTE, 90 * MINUTE, 24 * 60 * MINUTE]),
        jitter_ms=chance.choice([0, 5 * MINUTE]),
    )
    ours = Timer.of(schedule, chance.random())
    begin = decided = now = instant("2026-10-24T12:00")
    fired: list[int] = []
    missed = 0
    while now < begin + 36 * 60 * MINUTE:
        now += chance.choice([500, 20_000, MINUTE, 200 * MINUTE])
        due = ours.due(decided, now)
        if due.missed is not None:
            assert due.missed.first > decided and due.missed.count is not None
            missed += due.missed.count
            decided = due.missed.last
        for nominal in due.fires:
            assert decided < nominal <= now
            fired.append(nominal)
            decided = nominal
    expected = times_between(ours.cron, ours.zone, begin, now - ours.delay_ms, 10**6)
    assert set(fired) <= set(expected) and len(set(fired)) == len(fired)
    assert len(fired) + missed == len(expected)
