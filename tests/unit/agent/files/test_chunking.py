"""Tests of how the files of an artifact or cache are split into blocks for upload and storage."""

from itertools import accumulate, chain
from random import Random

import pytest

from pistage.agent.files.chunking import block_lengths, index_by_path, lengths_by_path, spans_of
from pistage.wire.bundles import BLOCK_BYTES_MAX, BundleEntry, unpack_entries


def test_small_files_share_a_block_and_large_ones_do_not() -> None:
    assert list(block_lengths([3, 3, 3, 0, 3], most=10)) == [9, 3]
    assert list(block_lengths([3, 25, 3], most=10)) == [3, 10, 10, 5, 3]
    assert list(block_lengths([10, 10], most=10)) == [10, 10]
    assert list(block_lengths([0, 0], most=10)) == []


@pytest.mark.parametrize("seed", range(200))
def test_blocks_of_a_large_file_do_not_depend_on_other_files(seed: int) -> None:
    rng = Random(seed)
    sizes = [rng.choice([0, rng.randint(0, 12), rng.randint(10, 45)]) for _ in range(rng.randint(0, 30))]
    lengths = list(block_lengths(sizes, most=10))
    assert sum(lengths) == sum(sizes)
    assert all(0 < length <= 10 for length in lengths)
    begins = {sum(lengths[:count]) for count in range(len(lengths) + 1)}
    for at, size in enumerate(sizes):
        if size >= 10:
            begin = sum(sizes[:at])
            assert {begin + offset for offset in (*range(0, size, 10), size)} <= begins


def package(name: str) -> list[BundleEntry]:
    rng = Random(name)
    sizes = [int(rng.lognormvariate(7.5, 1.5)) for _ in range(rng.randrange(1, 60))]
    return [BundleEntry(path=f"{name}/{number}.js", size=size) for number, size in enumerate(sizes)]


def blocks_of(entries: list[BundleEntry]) -> set[tuple[str, int]]:
    """Identify each block by its length and the file with which it ends."""
    paths = dict(zip(accumulate(entry.size for entry in entries), (entry.path for entry in entries), strict=True))
    lengths = lengths_by_path(entries)
    return {(paths[end], length) for end, length in zip(accumulate(lengths), lengths, strict=True)}


@pytest.mark.parametrize("project", range(3))
def test_added_package_changes_only_the_blocks_around_it(project: int) -> None:
    packages = [package(f"{project}-{number}") for number in range(300)]
    before, after = list(chain(*packages)), list(chain(*packages[:40], package("new"), *packages[40:]))
    assert len(blocks_of(before)) > 100
    assert 1 <= len(blocks_of(after) - blocks_of(before)) <= 4
    assert 1 <= len(set(index_by_path(after)) - set(index_by_path(before))) <= 2
    assert unpack_entries(index_by_path(after)) == after


@pytest.mark.parametrize("seed", range(5))
def test_blocks_cut_by_path_cover_all_bytes_within_the_limit(seed: int) -> None:
    rng = Random(seed)
    sizes = [rng.randrange(10 ** rng.randrange(4 + seed % 5)) for _ in range(2_000)]
    lengths = lengths_by_path([BundleEntry(path=f"\udcff{at}", size=size) for at, size in enumerate(sizes)])
    spans = spans_of(lengths)
    assert sum(lengths) == sum(sizes)
    assert list(chain(*spans)) == lengths
    assert min(lengths) > 0
    assert max(map(sum, spans)) <= BLOCK_BYTES_MAX
