"""Tests of how `split` selects files and divides them among jobs."""

from itertools import product
from random import Random

import pytest

from pistage.core import limits
from pistage.core.plans.splits import Split
from pistage.core.splitting.partition import divide, lines_of, matching_files, timing_key, units_of
from pistage.errors import PistageError


def slowest(times_ms: list[int], numbers: tuple[int, ...] | list[int]) -> int:
    return max(sum(ms for ms, own in zip(times_ms, numbers, strict=True) if own == job) for job in set(numbers))


def test_no_job_stays_empty_and_the_slowest_is_within_grahams_bound() -> None:
    for rng in map(Random, range(60)):
        units, jobs = [f"f{at}" for at in range(rng.randint(1, 6))], rng.randint(1, 3)
        times_ms = [rng.choice((0, rng.randrange(10_000))) for _ in units]
        numbers = divide(units, dict(zip(map(timing_key, units), times_ms, strict=True)), jobs)
        assert set(numbers) == set(range(1, min(jobs, len(units)) + 1))
        best = min(slowest(times_ms, one) for one in product(range(jobs), repeat=len(units)))
        assert slowest(times_ms, numbers) <= best * 4 / 3 + len(units)


def test_an_unknown_file_counts_as_the_median_of_the_files_that_exist() -> None:
    known = {timing_key(name): ms for name, ms in {"a": 100, "b": 40, "c": 10, "gone": 900, "moved": 900}.items()}
    assert divide(["a", "b", "c", "new", "newer"], known, 2) == [1, 2, 1, 2, 2]


def test_directories_are_listed_once_as_go_expects_them() -> None:
    split = Split(patterns=("**/*_test.go", "!**/testdata"), is_by_directory=True)
    files = matching_files(split, ["b/x_test.go", "b/y_test.go", "a_test.go", "b/testdata/z_test.go", "c/main.go"])
    assert lines_of(split, units_of(split, files)) == ".\n./b\n"


def test_a_name_is_never_read_as_an_option() -> None:
    assert lines_of(Split(patterns=("**",)), ["-k.py", "@args", "a b.py"]) == "./-k.py\n./@args\na b.py\n"


@pytest.mark.parametrize(
    ("patterns", "files", "problem"),
    [
        (("**",), [], "matches no file"),
        (("a/*", "b/*"), ["a/x"], "'b/\\*' in split.files matches no file"),
        (("a/*",), ["a/x\ny"], "has a line break"),
        (("a/*",), ["a/\udcff"], "is not UTF-8"),
        (("**",), list(map(str, range(limits.SPLIT_FILES_MAX + 1))), "the limit is 20,000"),
    ],
    ids=["nothing", "one empty pattern", "line break", "bytes", "too many"],
)
def test_files_that_cannot_be_divided_are_refused(patterns: tuple[str, ...], files: list[str], problem: str) -> None:
    with pytest.raises(PistageError, match=problem):
        units_of(Split(patterns=patterns), files)
