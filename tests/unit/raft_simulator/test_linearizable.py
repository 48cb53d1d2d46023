"""Tests of the Raft simulator's linearizability checker, on histories that are known to be valid or invalid."""

import pytest

from tests.support.raft_simulator.clients import Operation
from tests.support.raft_simulator.linearizable import is_linearizable


def history(text: str) -> list[Operation]:
    """Parse a history. `w1 0-2` writes 1 from time 0 to 2, `r1 1-3` reads 1, and `w1 0-` never finishes."""
    found = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        what, _, when = part.partition(" ")
        start, _, end = when.partition("-")
        found.append(Operation("x", what[1:], what[0] == "w", int(start), int(end) if end else None))
    return found


@pytest.mark.parametrize(
    "good",
    [
        "",
        "r 0-1",
        "w1 0-1, r1 2-3",
        "w1 0-3, r 1-2",
        "w1 0-3, r1 1-2",
        "w1 0-5, r 1-2, r1 3-4",
        "w1 0-, r 1-2, r1 3-4",
        "w1 0-, r 1-2, r 3-4",
        "w1 0-9, w2 1-8, r1 2-3, r2 4-5",
        "w1 0-9, w2 1-8, r2 2-3, r1 4-5",
        "w1 0-1, w2 2-3, r2 4-5",
    ],
)
def test_linearizable_history_is_accepted(good: str) -> None:
    assert is_linearizable(history(good))


@pytest.mark.parametrize(
    "bad",
    [
        "r1 0-1",
        "w1 0-1, r 2-3",
        "w1 0-5, r1 1-2, r 3-4",
        "w1 0-1, w2 2-3, r1 4-5",
        "w1 0-, r1 1-2, r 3-4",
        "w1 0-9, w2 1-8, r1 2-3, r2 4-5, r1 6-7",
        "r1 0-1, w1 2-3",
        "w1 0-1, w2 2-3, r2 4-5, r1 6-7",
    ],
    ids=["from nowhere", "stale", "new then old", "overwritten", "undone", "back again", "before it", "lost update"],
)
def test_non_linearizable_history_is_rejected(bad: str) -> None:
    assert not is_linearizable(history(bad))
