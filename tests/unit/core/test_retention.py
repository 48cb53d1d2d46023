"""Tests of log retention: which runs have their logs deleted ("dropped") under the age, count and size limits.

A user can pin a run to exempt it.
"""

import random
from itertools import islice

import pytest

from pistage.core import limits
from pistage.core.retention import DROPS_MAX, EndedRun, RetainedTotals, Retention, RetentionDecision, decide
from tests.support.cases import each

DAY_MS = 86_400_000
NOW = 1_000 * DAY_MS
FOREVER = Retention(age_ms=None)


def a_run(number: int, *, output_bytes: int = 10, days_ago: float = 1, **about: bool) -> EndedRun:
    finished_at = NOW - round(days_ago * DAY_MS)
    return EndedRun(run_id=f"r{number}", finished_at=finished_at, output_bytes=output_bytes, **about)


def kept_of(runs: list[EndedRun]) -> RetainedTotals:
    counted = [run for run in runs if not run.is_pinned]
    return RetainedTotals(runs=len(counted), output_bytes=sum(run.output_bytes for run in counted))


def decided(retention: Retention, *runs: EndedRun) -> RetentionDecision:
    """Return the retention decision for `runs`, which are all existing runs, oldest first."""
    return decide(retention, runs, kept_of(list(runs)), NOW)


def dropped(retention: Retention, *runs: EndedRun) -> list[str]:
    return [drop.run_id for drop in decided(retention, *runs).drops]


def test_logs_of_any_size_are_retained_for_90_days_by_default() -> None:
    old, young = a_run(1, days_ago=90), a_run(2, days_ago=89.9, output_bytes=1 << 50)
    (drop,) = decided(Retention(), old, young).drops
    assert (drop.run_id, drop.reason) == ("r1", "it ended more than 90 days ago")
    assert dropped(FOREVER, old, young) == []


def test_newest_runs_are_retained_up_to_the_count_limit() -> None:
    runs = [a_run(number, days_ago=10 - number) for number in range(1, 6)]
    decision = decided(Retention(runs_max=2), *runs)
    assert [drop.run_id for drop in decision.drops] == ["r1", "r2", "r3"]
    assert {drop.reason for drop in decision.drops} == {"only the newest 2 runs of its pipeline are kept"}
    assert decision.kept == RetainedTotals(runs=2, output_bytes=20) and decision.is_all


def test_newest_logs_are_retained_up_to_the_size_limit() -> None:
    sizes = (1, 5 * limits.MIB, 3 * limits.MIB, limits.MIB)
    runs = [a_run(number, output_bytes=size, days_ago=10 - number) for number, size in enumerate(sizes, 1)]
    decision = decided(Retention(bytes_max=4 * limits.MIB), *runs)
    # r1 is small, but older than the run that exceeds the limit.
    assert [drop.run_id for drop in decision.drops] == ["r1", "r2"]
    assert decision.drops[1].reason == "the logs of its pipeline exceeded 4 MiB"


def test_newest_run_is_dropped_for_age_but_never_for_size() -> None:
    huge = a_run(2, output_bytes=1 << 40)
    bound = Retention(bytes_max=1)
    assert dropped(bound, huge) == []
    assert dropped(bound, a_run(1, days_ago=2), huge) == ["r1"]
    assert dropped(bound, a_run(1, days_ago=100), a_run(2, days_ago=91)) == ["r1", "r2"]


def test_a_pinned_run_is_never_dropped_and_does_not_count() -> None:
    pinned = a_run(1, days_ago=500, output_bytes=1 << 40, is_pinned=True)
    others = [a_run(2, days_ago=3), a_run(3, days_ago=2)]
    bounds = Retention(runs_max=2, bytes_max=20)
    assert dropped(bounds, pinned, *others) == []
    assert dropped(bounds, pinned, *others, a_run(4)) == ["r2"]


def test_logs_that_a_retry_displays_are_not_dropped() -> None:
    read = a_run(2, days_ago=4, is_read=True)
    runs = [a_run(1, days_ago=5), read, a_run(3, days_ago=3), a_run(4)]
    decision = decided(Retention(runs_max=2), *runs)
    assert [drop.run_id for drop in decision.drops] == ["r1"]
    assert decision.kept == RetainedTotals(runs=2, output_bytes=20)  # r3 is still within the limit


@pytest.mark.parametrize(
    ("age_ms", "said"),
    [
        (DAY_MS, "1 day"),
        (36 * 3_600_000, "36 hours"),
        (90_000, "90 seconds"),
        (60_000, "1 minute"),
        (1, "0.001 seconds"),
    ],
)
def test_the_reason_has_the_age_in_a_readable_unit(age_ms: int, said: str) -> None:
    (drop,) = decided(Retention(age_ms=age_ms), a_run(1, days_ago=9)).drops
    assert drop.reason == f"it ended more than {said} ago"


@each("seed", range(300))
def test_random_decisions_respect_all_limits_in_pages_of_any_size(seed: int) -> None:
    chance = random.Random(seed)
    runs = sorted(
        (
            a_run(
                number,
                days_ago=chance.uniform(0, 9),
                output_bytes=chance.choice((0, 1, 50, 1_000)),
                is_pinned=chance.random() < 0.2,
                is_read=chance.random() < 0.1,
            )
            for number in range(chance.randrange(40))
        ),
        key=lambda run: run.finished_at,
    )
    retention = Retention(
        age_ms=chance.choice((None, round(chance.uniform(0, 9) * DAY_MS))),
        bytes_max=chance.choice((None, 1, 500, 5_000)),
        runs_max=chance.choice((None, 1, 3, 20)),
    )
    gone = set(dropped(retention, *runs))
    for run in runs:
        assert not (run.is_pinned and run.run_id in gone) and not (run.is_read and run.run_id in gone)
    # Counting back from the newest run, everything from the first run over a limit is dropped.
    bound = [run for run in reversed(runs) if not run.is_pinned]
    total, is_over = 0, False
    for number, run in enumerate(bound, 1):
        total += run.output_bytes
        is_over = is_over or (
            (retention.age_ms is not None and NOW - run.finished_at >= retention.age_ms)
            or (retention.runs_max is not None and number > retention.runs_max)
            or (retention.bytes_max is not None and total > retention.bytes_max and number > 1)
        )
        assert (run.run_id in gone) is (is_over and not run.is_read)
    assert gone == set(_in_pages(retention, runs, chance.randrange(1, 7)))


def _in_pages(retention: Retention, runs: list[EndedRun], size: int) -> list[str]:
    found: list[str] = []
    kept, left = kept_of(runs), iter(runs)
    while page := list(islice(left, size)):
        decision = decide(retention, page, kept, NOW)
        found += [drop.run_id for drop in decision.drops]
        kept = decision.kept
        if decision.is_all:
            break
    return found


def test_number_of_drops_per_command_is_limited() -> None:
    assert DROPS_MAX <= 500
