"""The exception that the simulators raise for a violated invariant."""

from __future__ import annotations


class Violation(AssertionError):  # noqa: N818 - the usual term
    """A violated invariant. `invariant` is its name, or its number in `tests.support.raft_simulator`."""

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant
