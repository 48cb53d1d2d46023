"""The slots of the concurrency groups of tasks, and the rule that decides whether one is free.

A concurrency group limits how many tasks run at once. Each running task holds one slot of its group. Tasks of the same
group may declare different limits, and the lowest limit applies.
"""

from __future__ import annotations

from collections import Counter

from pistage.value import Frozen


class TaskSlot(Frozen):
    """The slot that each attempt of a task takes. `group` includes its namespace, and `holder` names the task."""

    group: str
    limit: int
    holder: str


class TaskSlots:
    """The slots that are taken. This table is rebuilt from live attempts, and never stored.

    A task is identified by the pair (run id, position of the task in the run).
    """

    def __init__(self) -> None:
        self.groups: dict[str, dict[tuple[str, int], TaskSlot]] = {}
        self._group_of: dict[tuple[str, int], str] = {}
        self._limits: dict[str, Counter[int]] = {}  # for each group, how many of its holders declare each limit

    def limit_of(self, group: str, limit: int) -> int:
        """Return the limit for a task that declares `limit`: the lowest of its own and those of the holders."""
        return min([limit, *self._limits.get(group, ())])

    def count_free(self, group: str, limit: int) -> int:
        return max(0, self.limit_of(group, limit) - len(self.groups.get(group, ())))

    def take(self, task: tuple[str, int], slot: TaskSlot | None) -> None:
        if slot is not None and task not in self._group_of:
            self._group_of[task] = slot.group
            self.groups.setdefault(slot.group, {})[task] = slot
            self._limits.setdefault(slot.group, Counter())[slot.limit] += 1

    def release(self, task: tuple[str, int]) -> str | None:
        """Free a task's slot and return its group, or None if it held none."""
        group = self._group_of.pop(task, None)
        if group is not None:
            slot = self.groups[group].pop(task)
            self._limits[group] -= Counter([slot.limit])  # this also removes a limit whose count reaches 0
            if not self.groups[group]:
                del self.groups[group], self._limits[group]
        return group
