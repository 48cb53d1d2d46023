"""Tests of exponential backoff."""

from pistage.core.backoff import Backoff


def test_delay_doubles_up_to_the_limit() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.take() for _ in range(5)] == [1, 2, 4, 5, 5]


def test_reset_returns_to_the_first_delay() -> None:
    backoff = Backoff(1, 5)
    backoff.increase()
    assert backoff.delay_s == 2
    backoff.reset()
    assert backoff.take() == 1
