"""Tests that generated IDs are ordered and unpredictable."""

from itertools import pairwise
from random import Random

import pytest

from pistage.core import ids, limits

NOON = 1_800_000_000_000
MINUTE = 60_000


def drawn_at(times: list[int]) -> list[str]:
    rng, made = Random(1), [""]
    for at in times:
        made.append(ids.next_id(made[-1], at, rng.randbytes(10)))
    return made[1:]


@pytest.mark.parametrize("back_ms", [0, 1, 1_000, 59 * MINUTE])
def test_ids_increase_within_a_millisecond_and_when_the_clock_steps_back(back_ms: int) -> None:
    made = drawn_at([NOON] * 1_000 + [NOON - back_ms] * 1_000)
    assert all(ids.is_id(second) and first < second for first, second in pairwise(made))
    assert NOON <= ids.time_of(made[-1]) <= NOON + 10


def test_ids_follow_the_clock_once_it_has_caught_up() -> None:
    assert ids.time_of(drawn_at([NOON, NOON - MINUTE, NOON + 5])[-1]) == NOON + 5


def test_ids_recover_from_a_clock_that_was_far_ahead() -> None:
    assert ids.time_of(drawn_at([NOON + limits.ID_AHEAD_MAX_MS + 1, NOON])[-1]) == NOON


def test_an_id_cannot_be_guessed_from_the_previous_one() -> None:
    numbers = [int.from_bytes(ids.to_bytes(one)) for one in drawn_at([NOON] + [NOON - MINUTE] * 1_000)]
    steps = {second - first for first, second in pairwise(numbers)}
    assert len(steps) == 1_000 and min(steps) > 2**56
