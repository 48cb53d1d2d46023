"""Tests of `wrong_order`, the helper with which the end-to-end log tests detect duplicated or missing bytes.

Bytes may be missing only at a gap, where the log itself reports lost output.
"""

from __future__ import annotations

import pytest

from tests.support.e2e.log_checks import Gap, wrong_order

PRINTED = b"abcdefgh"


@pytest.mark.parametrize(
    ("kept", "gaps"),
    [
        (b"abcdefgh", []),
        (b"abcfgh", [Gap(3, 0, "engine")]),
        (b"abcfgh", [Gap(3, 2, "lost")]),
        (b"abc", [Gap(3, 0, "engine")]),
        (b"abc", [Gap(3, 5, "limit")]),
        (b"abdgh", [Gap(2, 1, "lost"), Gap(3, 0, "engine")]),
        (b"abdh", [Gap(2, 0, "engine"), Gap(3, 3, "lost")]),
        (b"", [Gap(0, 8, "lost")]),
    ],
)
def test_bytes_missing_at_a_gap_are_accepted(kept: bytes, gaps: list[Gap]) -> None:
    assert wrong_order(kept, gaps, PRINTED) == ""


def test_gap_of_unknown_length_excuses_only_a_bounded_loss() -> None:
    assert wrong_order(b"abgh", [Gap(2, 0, "engine")], PRINTED, unknown_max=4) == ""
    assert wrong_order(b"abgh", [Gap(2, 0, "engine")], PRINTED, unknown_max=3) != ""
    assert wrong_order(b"abcd", [Gap(4, 0, "engine")], PRINTED, unknown_max=4) == ""
    assert wrong_order(b"abcd", [Gap(4, 0, "engine")], PRINTED, unknown_max=3) != ""


@pytest.mark.parametrize(
    ("kept", "gaps"),
    [
        (b"abcdefg", []),
        (b"abcfgh", []),
        (b"abccdefgh", []),
        (b"abcdefghi", []),
        (b"abcfgh", [Gap(2, 0, "engine")]),
        (b"abcfgh", [Gap(3, 1, "lost")]),
        (b"abccfgh", [Gap(3, 0, "engine")]),
        (b"abcbcdefgh", [Gap(3, 0, "engine")]),
        (b"abcfg", [Gap(3, 0, "engine")]),
        (b"abcde", [Gap(3, 0, "engine")]),
        (b"abc", [Gap(3, 4, "limit")]),
    ],
)
def test_bytes_duplicated_or_missing_outside_a_gap_are_detected(kept: bytes, gaps: list[Gap]) -> None:
    assert wrong_order(kept, gaps, PRINTED) != ""
