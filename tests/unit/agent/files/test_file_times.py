"""Tests of the rules for file times, on generated lists of files."""

from itertools import combinations
from posixpath import basename, dirname
from random import Random

import pytest

from pistage.agent.files.file_times import SECOND_NS, backdated, checkout_time_ns, lookalikes, time_offsets
from pistage.wire.bundles import BundleEntry

NOW_S = 1_800_000_000


def offsets_of(files: dict[str, str]) -> dict[str, int]:
    entries = [BundleEntry(path=path, size=len(content)) for path, content in files.items()]
    return dict.fromkeys(files, 0) | time_offsets(lookalikes(entries), files)


@pytest.mark.parametrize("seed", range(20))
def test_only_files_that_differ_in_content_alone_get_different_times(seed: int) -> None:
    rng = Random(seed)
    directories = ["", "a/", "a/b/", "a.b/", "c/", ".git/", "c/.git/"]
    files = {rng.choice(directories) + rng.choice("xyz"): rng.choice(["", "1", "2", "3", "11"]) for _ in range(15)}
    offsets = offsets_of(files)
    twins = set()
    for one, other in combinations(files, 2):
        is_alike = (basename(one), len(files[one])) == (basename(other), len(files[other]))
        if is_alike and files[one] != files[other]:
            assert offsets[one] != offsets[other]
            twins |= {one, other}
        if dirname(one) == dirname(other) and offsets[one] and offsets[other]:
            assert offsets[one] == offsets[other]
    assert {path for path in files if offsets[path]} <= twins


def test_copies_of_a_file_and_the_top_directory_keep_the_common_time() -> None:
    files = {".git/config": "1", "config": "2", "lib/config": "2", "m4/a.m4": "same", "lib/m4/a.m4": "same"}
    assert [path for path, offset in offsets_of(files).items() if offset] == [".git/config"]


@pytest.mark.parametrize(
    "name", ["Makefile.am", "configure.ac", "libtool.m4", "Makefile.in", "configure", "aclocal.m4"]
)
def test_no_generated_file_of_autotools_becomes_older_than_its_sources(name: str) -> None:
    offsets = offsets_of({f"doc/{name}": "1", f"tests/{name}": "2"})
    is_generated = name in {"Makefile.in", "configure", "aclocal.m4"}
    assert list(offsets.values()) == [0, 1 if is_generated else -1]


@pytest.mark.parametrize("seed", range(20))
def test_backdating_keeps_the_order_in_seconds_and_nanoseconds(seed: int) -> None:
    rng = Random(seed)
    seconds = [NOW_S + rng.choice([-86_400, -9, -2, -1, 0, 1, 2, 3_600, 10**9]) for _ in range(8)]
    before = [second * SECOND_NS + rng.choice([0, 1, SECOND_NS - 1]) for second in seconds]
    after = [one.mtime_ns for one in backdated([BundleEntry(path="a", mtime_ns=at) for at in before], NOW_S)]
    assert max(after) < NOW_S * SECOND_NS
    for unit in (1, SECOND_NS):
        for (one, moved), (other, other_moved) in combinations(zip(before, after, strict=True), 2):
            assert (one // unit < other // unit) == (moved // unit < other_moved // unit)
            assert (one // unit == other // unit) == (moved // unit == other_moved // unit)
    old = [at for at in before if at < (NOW_S - 8) * SECOND_NS]
    assert [at for at in after if at in old] == old


def test_checkouts_of_one_second_get_different_times_at_its_start() -> None:
    first, second = (checkout_time_ns(NOW_S * SECOND_NS + elapsed) for elapsed in (5_000_000, 999_000_000))
    assert NOW_S * SECOND_NS + 1_000_000 <= first < second < NOW_S * SECOND_NS + 2_000_000
