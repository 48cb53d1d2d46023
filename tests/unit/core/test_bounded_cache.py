"""Recent values are bounded in number and size."""

from pistage.core.bounded_cache import BoundedCache


def test_a_large_value_is_not_kept_and_displaces_none() -> None:
    recent = BoundedCache[str](64_000)
    recent.keep("small", "a", 4_000)
    recent.keep("large", "b", 4_001)
    assert (recent.get("small"), recent.get("large")) == ("a", None)


def test_the_newest_is_kept_and_never_more_than_fit() -> None:
    recent = BoundedCache[int](65_536)
    for n in range(300):
        recent.keep(n, n, 1)
        assert recent.get(n) == n
        assert sum(recent.get(key) is not None for key in range(300)) <= 64
