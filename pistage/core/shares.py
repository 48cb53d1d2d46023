"""A project's share of a limit of the cluster: three quarters of what the other projects leave.

So one that takes all that it can get still leaves room for the next, and nobody has to divide a limit in advance.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from pistage.errors import Code, PistageError


def share_of(most: int, *, of_others: int) -> int:
    """How much of a limit one project may hold while the others hold so much."""
    left = max(0, most - of_others)
    return left - left // 4


class SharedPlaces:
    """Counts, by project, who holds one of a master's places for `what`, such as "listeners"."""

    def __init__(self, what: str) -> None:
        self._what, self._held = what, Counter[str]()

    @contextmanager
    def taken(self, project: str, most: int) -> Iterator[None]:
        """Hold a place while the block runs. PistageError `unavailable` if the project has its share of `most`."""
        own = self._held[project]
        if own >= share_of(most, of_others=self._held.total() - own):
            raise PistageError(Code.UNAVAILABLE, f"the project has its share of {self._what} here", hint="try again")
        self._held[project] += 1
        try:
            yield
        finally:
            self._held[project] -= 1
