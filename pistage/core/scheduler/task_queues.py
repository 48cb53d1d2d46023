"""Waiting lines: queued tasks, sorted so that the next one to place is found without looking at the others.

A band has the tasks of one project, owner, queue and priority. Bands take turns, and within a band the oldest task is
next. A line has those of a band that the scheduler treats alike: with the same concurrency group and demand.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import QueueSettings
from pistage.core.scheduler.projects import ProjectLoad
from pistage.core.scheduler.queue_order import OrderedPlaces
from pistage.core.scheduler.shapes import Shape
from pistage.value import Frozen, Mutable, field

AGEING_MS: Final = 60_000  # waiting this long adds one point of priority


class WaitingLine(OrderedPlaces):
    """The tasks of one band, shape and gate."""

    __slots__ = ("band", "gate", "shape")

    def __init__(self, band: Band, shape: Shape, gate: Gate) -> None:
        super().__init__()
        self.band, self.shape, self.gate = band, shape, gate


class Gate(Frozen, kw_only=False):
    """What can block a whole line: the limit of its concurrency group. `group` is None if it has none."""

    group: str | None = None
    limit: int = 0
    is_begun: bool = False  # its runs have started, so no limit applies to them any more


class Band(Mutable, kw_only=False):
    """The lines of one project, owner, queue and priority. Untrusted runs have their own, without the queue's."""

    queue: QueueSettings
    owner: str
    priority: int
    lines: dict[Shape, dict[Gate, WaitingLine]] = field(default_factory=dict)
    served_at: int = 0  # when a task of the band was last placed, or the first one arrived
    is_untrusted: bool = False
    is_backfill: bool = False
    project: ProjectLoad = field(default_factory=ProjectLoad)

    def level(self, now: int) -> int:
        """The urgency: its priority, plus a point for each `AGEING_MS` in which none of its tasks was placed."""
        of_queue = 0 if self.is_untrusted else self.queue.priority
        return of_queue + self.priority + max(0, now - self.served_at) // AGEING_MS

    def level_among_projects(self, now: int) -> int:
        """The urgency against other projects. Editors choose the priority of runs, so that counts only in their own."""
        return self.level(now) - self.priority

    def all_lines(self) -> Iterator[WaitingLine]:
        """All lines, in no particular order."""
        for of_shape in self.lines.values():
            yield from of_shape.values()


class Gates(Mutable, kw_only=False):
    """Counts running runs by concurrency group, queue and project, to enforce their limits."""

    groups: dict[str, set[str]] = field(default_factory=dict)
    queues: dict[str, dict[str, set[str]]] = field(default_factory=dict)  # by queue, then by project
    begun: dict[str, tuple[str, str | None, str]] = field(default_factory=dict)  # run -> its queue, group and project
    projects: dict[str, set[str]] = field(default_factory=dict)
    are_queues_by_project: bool = True
    apart: set[str] = field(default_factory=set)  # untrusted runs and backfills count only against their like
    awaited: dict[str, set[WaitingLine]] = field(default_factory=dict)  # by group: lines that go before backfills

    def hold(self, run_id: str, queue: str, group: str | None, project: str = DEFAULT_PROJECT) -> None:
        self.begun[run_id] = (queue, group, project)
        self.queues.setdefault(queue, {}).setdefault(project, set()).add(run_id)
        self.projects.setdefault(project, set()).add(run_id)
        if group is not None:
            self.groups.setdefault(group, set()).add(run_id)

    def release(self, run_id: str) -> tuple[str, str | None, str] | None:
        """Stop counting a run. Returns its queue, group and project; None if it was not counted."""
        held = self.begun.pop(run_id, None)
        self.apart.discard(run_id)
        if held is not None:
            queue, group, project = held
            for holders, key in ((self.queues[queue], project), (self.groups, group), (self.projects, project)):
                if key is not None:
                    holders[key].discard(run_id)
                    if not holders[key]:
                        del holders[key]
            if not self.queues[queue]:
                del self.queues[queue]
        return held

    def count_in_queue(self, band: Band) -> int:
        """How many runs count towards the limit of the band's queue."""
        by_project = self.queues.get(band.queue.name, {})
        if self.are_queues_by_project:
            return self._count(by_project.get(band.project.name, set()), band)
        return sum(self._count(runs, band) for runs in by_project.values())

    def count_in_project(self, band: Band) -> int:
        """How many runs count towards the quota of the band's project."""
        return self._count(self.projects.get(band.project.name, set()), band)

    def is_open(self, band: Band, gate: Gate) -> bool:
        """Whether limits allow another run of this line to start."""
        if gate.is_begun:
            return True
        if gate.group is not None and len(self.groups.get(gate.group, ())) >= gate.limit:
            return False
        if band.is_backfill and gate.group in self.awaited:
            return False
        project = band.project
        if project.quota.runs is not None and self.count_in_project(band) >= project.quota.runs:
            return False
        if project.is_full_for(is_untrusted=band.is_untrusted):
            return False
        return band.queue.limit is None or self.count_in_queue(band) < band.queue.limit

    def _count(self, runs: set[str], band: Band) -> int:
        return len(runs) if band.is_untrusted or band.is_backfill else len(runs) - len(runs & self.apart)
