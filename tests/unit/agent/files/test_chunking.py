"""Tests of how the files of an artifact or cache are split into blocks for upload and storage."""

from random import Random

import pytest

from pistage.agent.files.chunking import block_lengths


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
