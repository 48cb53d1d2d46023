"""Chooses how many seeds and cases to run: a few by default, far more with PISTAGE_TEST_NIGHTLY=1 (`scripts/test
--nightly`).
"""

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

IS_NIGHTLY = os.environ.get("PISTAGE_TEST_NIGHTLY") == "1"
#: Exploration draws from these. Unlike the seeds that a test lists, they need not reach any particular situation.
EXPLORED_SEEDS = range(1 << 20, 1 << 32)


def seeds(few: int, many: int) -> int:
    """Return `many` in a nightly run and `few` otherwise."""
    return many if IS_NIGHTLY else few


def only(*cases: Any) -> tuple[Any, ...]:
    """Return the cases in a nightly run and none otherwise."""
    return cases if IS_NIGHTLY else ()


def sample(cases: Iterable[Any], *, every: int) -> list[Any]:
    """Return all cases in a nightly run; otherwise one in `every`, starting with the first."""
    return list(cases)[:: 1 if IS_NIGHTLY else every]


def idle(reached: Counter[str], least: Mapping[str, int], share: float) -> dict[str, str]:
    """Return the coverage counters that stayed below their minimum in `least`, scaled by the `share` of seeds that ran.

    Small counts vary by about their square root between versions of the program, and events cluster, so a partial run
    allows three times that.
    """
    wanted = {what: count * share for what, count in least.items()}
    return {
        what: f"{reached[what]} of {count:.0f}"
        for what, count in wanted.items()
        if reached[what] < count - (3 * count**0.5 if share < 1 else 0)
    }
