"""Tests that `BoundedCache` limits the number and size of its entries."""

from pistage.core.bounded_cache import BoundedCache


def test_oversized_value_is_not_cached_and_evicts_nothing() -> None:
    recent = BoundedCache[str](64_000)
    recent.keep("small", "a", 4_000)
    recent.keep("large", "b", 4_001)
    assert (recent.get("small"), recent.get("large")) == ("a", None)


def test_newest_value_is_cached_within_the_capacity() -> None:
    recent = BoundedCache[int](65_536)
    for n in range(300):
        recent.keep(n, n, 1)
        assert recent.get(n) == n
        assert sum(recent.get(key) is not None for key in range(300)) <= 64
