"""A sorted queue that holds waiting tasks in first-in, first-out order."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from pistage.core.changes import TaskId, WaitingTask

#: The sort key of a queued task: its run's creation time, the run ID, and its rank in the run.
Place = tuple[int, str, int]
_GAP_MAX = 512  # removed entries stay at the front of the list until they exceed both this and half of the list
#: A rank packs two sort criteria into one number: `position - path_s * _POSITIONS`. `position` is the task's number in
#: its run. `path_s` estimates the duration of the longest chain of tasks that starts with it (see `hints`). A longer
#: chain sorts first. `rank % _POSITIONS` gives the position back, because every position is less than this.
_POSITIONS = 1 << 32


class SortedTaskQueue:
    """A queue of task sort keys, oldest first. Removing the oldest and appending the newest take constant time."""

    __slots__ = ("_gap", "_places")

    def __init__(self) -> None:
        self._places: list[Place] = []
        self._gap = 0  # number of removed entries at the front of the list

    def __len__(self) -> int:
        return len(self._places) - self._gap

    def __iter__(self) -> Iterator[Place]:
        return map(self._places.__getitem__, range(self._gap, len(self._places)))

    @property
    def first(self) -> Place:
        """Return the sort key of the oldest task. The queue must not be empty."""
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
        """Return the number of queued tasks that are ahead of the task with the sort key `place`."""
        return bisect_left(self._places, place, lo=self._gap) - self._gap


def sort_key_of(task: WaitingTask, path_s: int = 0) -> Place:
    """Return the key by which queued tasks are sorted: the oldest run first, then the longest path, then position."""
    return task.created_at, task.run_id, task.position - path_s * _POSITIONS


def task_at(place: Place) -> TaskId:
    """Return the task that has this sort key."""
    _, run_id, rank = place
    return run_id, rank % _POSITIONS
