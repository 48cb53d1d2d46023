"""Tests of clock skew handling: measuring other machines' clocks over the network, and choosing which time to trust."""

import pytest

from pistage.core.clocks import (
    SETTLING_MS,
    STARTING_MS,
    ClockAgreement,
    ClockReading,
    ConservativeBase,
    measure,
    preferred_reading,
)

HOUR = 3_600_000
UP = HOUR  # this machine booted an hour ago
TRUE = 1_700_000_000_000  # the true time of that boot


def test_a_round_trip_measures_another_clock_within_half_its_duration() -> None:
    # Sent at 100 ms, handled from 7,050 to 7,080 on the remote clock, received at 150: 20 ms in transit.
    assert measure(100, 7_050, 7_080, 150) == ClockReading(base_ms=6_940, error_ms=11, at_ms=150)


def test_more_precise_reading_wins_until_it_is_outdated() -> None:
    quick, slow = ClockReading(5_000, 1, 1_000), ClockReading(5_080, 100, 2_000)
    assert preferred_reading(None, slow) is slow
    assert preferred_reading(quick, slow) is quick
    assert preferred_reading(slow, quick) is quick
    assert preferred_reading(quick, was_set := ClockReading(9_000, 100, 2_000)) is was_set
    assert preferred_reading(quick, late := ClockReading(5_080, 100, 70_000)) is late


@pytest.mark.parametrize(
    ("own", "others", "held", "expected"),
    [
        (TRUE, (), None, TRUE),
        (TRUE + 400, (TRUE, TRUE), None, TRUE + 400),  # a small difference is tolerated
        (TRUE + HOUR, (TRUE, TRUE + 3), None, TRUE + 3),
        (TRUE, (TRUE + 5, TRUE - HOUR), None, TRUE),
        (TRUE + HOUR, (TRUE,), TRUE, TRUE),  # of two clocks, the one that did not jump wins
        (TRUE, (TRUE + HOUR,), TRUE, TRUE),
        (TRUE + HOUR, (TRUE, TRUE, TRUE + 2 * HOUR, TRUE), None, TRUE),
    ],
)
def test_a_machine_uses_its_own_clock_unless_a_majority_disagrees(
    own: int, others: tuple[int, ...], held: int | None, expected: int
) -> None:
    assert ClockAgreement(held).look(own, others, UP) == expected


def test_clock_jump_without_a_majority_is_trusted_after_a_settling_time() -> None:
    agreement = ClockAgreement()
    assert agreement.look(TRUE, (), UP) == TRUE
    assert agreement.look(TRUE + HOUR, (), UP + 1_000) == TRUE
    assert agreement.look(TRUE, (), UP + 3_000) == TRUE  # the clock was ahead for two seconds
    assert agreement.look(TRUE + HOUR, (), UP + 5_000) == TRUE
    assert not agreement.is_sure(UP + 5_000)
    assert agreement.look(TRUE + HOUR, (), UP + 5_000 + SETTLING_MS) == TRUE + HOUR
    assert agreement.is_sure(UP + 5_000 + SETTLING_MS)


def test_time_is_trusted_right_after_startup_only_if_a_majority_agrees() -> None:
    agreement = ClockAgreement()
    agreement.look(0, (), STARTING_MS - 1)
    assert not agreement.is_sure(STARTING_MS - 1) and agreement.is_sure(STARTING_MS + 1)
    agreement.look(TRUE, (TRUE, TRUE), 1)
    assert agreement.is_sure(1)


def test_irreversible_decisions_ignore_a_forward_clock_jump_for_an_hour() -> None:
    sure = ConservativeBase(TRUE)
    sure.follow(TRUE + 24 * HOUR, UP)
    sure.follow(TRUE + 24 * HOUR, UP + HOUR - 1)
    assert sure.base_ms == TRUE
    sure.follow(TRUE + 24 * HOUR, UP + HOUR)
    assert sure.base_ms == TRUE + 24 * HOUR
    sure.follow(TRUE, UP + HOUR + 1)
    assert sure.base_ms == TRUE
