"""Tests that `BoundedCache` limits the number and size of its entries."""

import weakref

import pytest

from pistage.core.bounded_cache import BoundedCache, memoized
from pistage.core.paths.filters import expression_of_list
from pistage.core.paths.selection import expression_of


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


def test_value_in_use_survives_any_number_of_other_values() -> None:
    recent = BoundedCache[int](65_536)
    recent.keep("used", -1, 1)
    for n in range(300):
        recent.keep(n, n, 4_000)
        assert recent.get("used") == -1


class Parsed:
    """Stands for a value that is as large as its text."""


@pytest.mark.parametrize(("text", "kept_max"), [("x", 128), ("x" * 4_000, 32), ("😀" * 1_000, 32), ("x" * 9_000, 0)])
def test_memoized_function_keeps_fewer_results_for_larger_arguments(text: str, kept_max: int) -> None:
    parse = memoized(128 * 1_024)(lambda _: Parsed())
    results = [weakref.ref(parse(f"{n}{text}")) for n in range(300)]
    assert kept_max // 3 <= sum(result() is not None for result in results) <= kept_max


def test_memoized_function_runs_once_for_equal_arguments_even_if_it_returns_none() -> None:
    calls = []

    @memoized(65_536)
    def check(text: str, *, is_strict: bool) -> None:
        calls.append((text, is_strict))

    for is_strict in (True, False, True, False):
        check("a", is_strict=is_strict)
    assert calls == [("a", True), ("a", False)]


def test_long_globs_are_compiled_once_and_evicted_by_size() -> None:
    glob = "😀" * 15_000
    first = weakref.ref(expression_of_list([glob]))
    assert expression_of_list([glob]) is first()
    for n in range(40):
        expression_of(f"{n}{glob}", is_whole=True)
    assert first() is None
