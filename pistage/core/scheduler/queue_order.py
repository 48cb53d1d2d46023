"""The order in which tasks wait."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from pistage.core.changes import WaitingTask

#: The position of a task in its line: by the age of its run, then by its position in the run.
Place = tuple[int, str, int]
_GAP_MAX = 512


class OrderedPlaces:
    """Tasks in order of age. Removing the first one and appending a new one take constant time."""

    __slots__ = ("_gap", "_places")

    def __init__(self) -> None:
        self._places: list[Place] = []
        self._gap = 0  # removed places at the front of the list

    def __len__(self) -> int:
        return len(self._places) - self._gap

    def __iter__(self) -> Iterator[Place]:
        return map(self._places.__getitem__, range(self._gap, len(self._places)))

    @property
    def first(self) -> Place:
        """The place of the oldest task; the line must not be empty."""
        return self._places[self._gap]

    def add(self, place: Place) -> None:
        if not self._places or place > self._places[-1]:
            self._places.append(place)
        else:
            insort(self._places, place, lo=self._gap)

    def remove(self, place: Place) -> None:
        at = bisect_left(self._places, place, lo=self._gap)
        if at == self._gap:
            self._gap += 1
            if self._gap > _GAP_MAX and 2 * self._gap > len(self._places):
                del self._places[: self._gap]
                self._gap = 0
        else:
            del self._places[at]

    def count_before(self, place: Place) -> int:
        """The number of older tasks."""
        return bisect_left(self._places, place, lo=self._gap) - self._gap


def place_of(task: WaitingTask) -> Place:
    """The position of a task in its line."""
    return task.created_at, task.run_id, task.position
