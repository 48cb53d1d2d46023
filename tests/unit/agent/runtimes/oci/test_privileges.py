"""Tests of parsing /etc/subuid, whose user ID ranges rootless containers need."""

from __future__ import annotations

from itertools import pairwise
from random import Random

from pistage.agent.runtimes.oci.privileges import subordinate_ranges


def test_ranges_are_matched_by_user_name_and_uid() -> None:
    text = "# a comment\nci:100000:65536\nother:200000:10\n1000:300000:5\nci:100010:5\nci:7\nci:x:1\nci:9:0\n"
    assert subordinate_ranges(text, ["1000", "ci"]) == [(100_000, 65_536), (300_000, 5)]


def test_random_input_yields_ranges_that_the_kernel_accepts() -> None:
    rng = Random(29)
    fields = ["", "ci", "0", "1", "7", "100", "65536", "4294967295", "9" * 5000, "-1", "²", " ", ":"]
    found = 0
    for _ in range(500):
        text = "\n".join(f"ci:{rng.choice(fields)}:{rng.choice(fields)}" for _ in range(8))
        ranges = sorted(subordinate_ranges(text, ["ci"]))
        assert all(count > 0 and 0 <= first < first + count < 2**32 for first, count in ranges)
        assert all(first + count <= following for (first, count), (following, _) in pairwise(ranges))
        found += len(ranges)
    assert found > 100
