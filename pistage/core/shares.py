"""Fair sharing of cluster-wide limits: a project may use three quarters of what the other projects leave.

A project that takes all it can get therefore still leaves capacity for the next one, and limits need not be divided in
advance. A lone project has nobody to leave capacity for, and may use the whole limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from pistage.errors import Code, PistageError


def share_of(most: int, *, of_others: int, is_lone: bool = False) -> int:
    """Return how much of the cluster-wide limit `most` one project may use: three quarters of what the others leave.

    `of_others` is the amount that all other projects use. A lone project may use all that is left.
    """
    left = max(0, most - of_others)
    return left if is_lone else left - left // 4


class FairShareSlots:
    """Shares a master's limited slots for a resource fairly among projects.

    `what` names the resource in error messages, for example "listeners". `is_lone` tells whether a project is the
    only one in use.
    """

    def __init__(self, what: str, is_lone: Callable[[str], bool] = lambda _: False) -> None:
        self._what = what
        self._is_lone = is_lone
        self._held = Counter[str]()

    @contextmanager
    def taken(self, project: str, most: int) -> Iterator[None]:
        """Occupy one of `most` slots for `project` during the `with` block.

        All projects share the slots. Raise an `unavailable` error if this project already uses its fair share of them.
        """
        own = self._held[project]
        if own >= share_of(most, of_others=self._held.total() - own, is_lone=self._is_lone(project)):
            message = f"the project has reached its share of {self._what} on this master"
            raise PistageError(Code.UNAVAILABLE, message, hint="try again")
        self._held[project] += 1
        try:
            yield
        finally:
            self._held[project] -= 1
