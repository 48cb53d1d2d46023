"""Tests of the division of a task's time into phases, against a model that decides each millisecond separately."""

from itertools import pairwise
from random import Random

import pytest

from pistage.core.phases import AttemptTimes, Phase, PhaseInterval, partition, phases_of, totals_ms

ORDER = list(Phase)


def assert_consecutive(parts: list[PhaseInterval], start: int, end: int) -> None:
    assert (parts[0].start, parts[-1].end) == (start, end)
    assert all(part.start < part.end for part in parts)
    assert all(a.end == b.start and (a.phase, a.step) != (b.phase, b.step) for a, b in pairwise(parts))


def test_each_millisecond_belongs_to_the_active_interval_with_the_highest_precedence() -> None:
    for seed in range(300):
        random, whole = Random(seed), PhaseInterval(Phase.WAITING, 10, 50)
        intervals = []
        for start in random.sample(range(60), random.randrange(12)):
            phase = random.choice([Phase.STEP, random.choice(ORDER)])
            step = str(start) if phase is Phase.STEP else ""
            intervals.append(PhaseInterval(phase, start, start + random.randrange(-3, 30), step))
        parts = partition(whole, intervals)
        assert_consecutive(parts, 10, 50)
        for part in parts:
            for ms in range(part.start, part.end):
                active = [one for one in (whole, *intervals) if one.start <= ms < one.end]
                winner = min(active, key=lambda one: (ORDER.index(one.phase), -one.start))
                assert (part.phase, part.step) == (winner.phase, winner.step), seed


def test_phases_add_up_whatever_times_were_recorded() -> None:
    def at() -> int:
        return random.randrange(-50, 200)

    for seed in range(300):
        random = Random(seed)
        attempts = [
            AttemptTimes(
                assigned_at=at(),
                started_at=random.choice([None, at(), at()]),
                finished_at=at(),
                steps=[("1", at(), at()), ("2", at(), at())],
                pauses=[(at(), at())],
                reported=[(random.choice([*Phase, "future"]), at(), at()) for _ in range(3)],
            )
            for _ in range(random.randrange(4))
        ]
        assert_consecutive(phases_of(0, 150, attempts, (at(), at())), 0, 150)


@pytest.mark.parametrize("skew", [0, -900, 900, 86_400_000])
def test_clock_skew_of_an_agent_changes_no_measured_duration(skew: int) -> None:
    attempt = AttemptTimes(
        assigned_at=1_000,
        started_at=1_010 + skew,
        finished_at=1_990 + skew,
        steps=[("1", 1_400 + skew, 1_800 + skew)],
        pauses=[(1_500 + skew, 1_600 + skew)],
        reported=[("setup", 0, 900), ("checkout", 0, 300), ("pull", 100, 50), ("uploads", 900, 80)],
    )
    totals = totals_ms(phases_of(0, 2_000, [attempt], (0, 600)))
    assert totals.pop("setup") + totals.pop("other", 0) == 220
    measured = {"checkout": 250, "pull": 50, "step": 300, "paused": 100, "uploads": 80}
    assert totals == {"approval": 600, "waiting": 400, **measured}


def test_time_between_attempts_is_waiting_and_unreported_time_is_other() -> None:
    never_accepted = AttemptTimes(assigned_at=10, started_at=None, finished_at=20)
    lost = AttemptTimes(assigned_at=30, started_at=31, finished_at=50, steps=[("1", 40, 50)])
    last = AttemptTimes(assigned_at=70, started_at=70, finished_at=90, steps=[("1", 70, 90)])
    assert [(part.phase, part.end) for part in phases_of(0, 92, [never_accepted, lost, last])] == [
        *(("waiting", 30), ("setup", 31), ("other", 40), ("step", 50)),
        *(("waiting", 70), ("step", 90), ("other", 92)),
    ]
