"""The scheduler's task queues, organized so that the next task to assign is found without a full scan.

Queued tasks are grouped on two levels. A `Band` holds the tasks of one project, user, queue and priority. Bands take
turns, and within a band the oldest task goes first. Each band is divided into internal queues (`WaitingLine`), whose
tasks have the same concurrency group and the same requirements on an agent.

A plain "queue" is the one that users configure, with a priority and a limit on runs. An internal queue is a "line".

A "backfill" run makes up for a past occurrence of a schedule. An "ordinary" run is neither a backfill nor untrusted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import QueueSettings
from pistage.core.scheduler.projects import ProjectLoad
from pistage.core.scheduler.queue_order import SortedTaskQueue
from pistage.core.scheduler.shapes import Shape
from pistage.core.task_slots import TaskSlots
from pistage.value import Frozen, Mutable, field

AGEING_MS: Final = 60_000  # each wait of this length adds one point of priority


class WaitingLine(SortedTaskQueue):
    """One of the scheduler's internal queues. It holds, oldest first, tasks that the scheduler can treat alike.

    The tasks have the same project, user, queue and priority (`band`), the same agent requirements (`shape`), and the
    same concurrency group (`gate`).
    """

    __slots__ = ("band", "gate", "shape")

    def __init__(self, band: Band, shape: Shape, gate: ConcurrencyGate) -> None:
        super().__init__()
        self.band = band
        self.shape = shape
        self.gate = gate


class ConcurrencyGate(Frozen, kw_only=False):
    """The concurrency group that queued tasks belong to, with its limit on concurrent runs.

    While the group is full, the tasks cannot start. `group` is None for tasks without a concurrency group.
    """

    group: str | None = None
    limit: int = 0
    is_begun: bool = False  # the line's runs have already started, so no limit on runs applies to them
    task_group: str | None = None  # from the `concurrency` of the tasks themselves
    task_limit: int = 0


class Band(Mutable, kw_only=False):
    """The queued tasks of one project, user, queue and priority.

    The scheduler lets these groups ("bands") take turns, for fairness.

    Untrusted runs have separate bands, which do not get the queue's priority.
    """

    queue: QueueSettings
    owner: str
    priority: int
    lines: dict[Shape, dict[ConcurrencyGate, WaitingLine]] = field(default_factory=dict)
    served_at: int = 0  # in ms: when a task of the band was last placed, or when its first task arrived
    is_untrusted: bool = False
    is_backfill: bool = False
    project: ProjectLoad = field(default_factory=ProjectLoad)

    def level(self, now: int) -> int:
        """Return the effective priority of this group of queued tasks.

        It is the priority of the queue and the run, plus one point for each `AGEING_MS` in which none of the tasks was
        placed on an agent. Untrusted runs do not get the queue's priority.
        """
        of_queue = 0 if self.is_untrusted else self.queue.priority
        return of_queue + self.priority + max(0, now - self.served_at) // AGEING_MS

    def level_among_projects(self, now: int) -> int:
        """Return the priority with which this group of queued tasks competes against other projects' tasks.

        The runs' own priority is left out. A project's editors can set the priority of runs freely, so that priority
        counts only within the project.
        """
        return self.level(now) - self.priority

    def all_lines(self) -> Iterator[WaitingLine]:
        """Yield, in no particular order, the internal queues into which this group of queued tasks is divided."""
        for of_shape in self.lines.values():
            yield from of_shape.values()


class RunLimits(Mutable, kw_only=False):
    """Tracks the active runs per concurrency group, queue and project, to enforce their limits.

    A run that has started is in one of two tables. Both map a run's id to its queue, group and project:

    - `begun` has the "active" runs, which count towards all three limits.
    - `parked` has the runs that only wait, for example for an approval. They count only in their concurrency group.

    `groups`, `queues` and `projects` have the ids of the runs that count in each. `hold` makes a run active, and
    `release` undoes that. To park a run, the caller adds it to `parked` and then calls `release`.
    """

    groups: dict[str, set[str]] = field(default_factory=dict)
    queues: dict[str, dict[str, set[str]]] = field(default_factory=dict)  # by queue, then by project
    begun: dict[str, tuple[str, str | None, str]] = field(default_factory=dict)
    projects: dict[str, set[str]] = field(default_factory=dict)
    parked: dict[str, tuple[str, str | None, str]] = field(default_factory=dict)
    are_queues_by_project: bool = True  # a queue's limit applies to each project separately
    # The active untrusted and backfill runs, which are counted apart: the limits of queues and projects ignore them
    # when an ordinary run starts. The caller adds a run here, and `release` removes it.
    apart: set[str] = field(default_factory=set)
    # The concurrency groups that ordinary runs are waiting for, each with the lines of those runs. No backfill run
    # starts in such a group. The caller maintains this table.
    awaited: dict[str, set[WaitingLine]] = field(default_factory=dict)
    slots: TaskSlots = field(default_factory=TaskSlots)  # the running tasks in each `ConcurrencyGate.task_group`

    def hold(self, run_id: str, queue: str, group: str | None, project: str = DEFAULT_PROJECT) -> None:
        """Count a run as active in its queue, its project and its concurrency group."""
        self.begun[run_id] = (queue, group, project)
        self.queues.setdefault(queue, {}).setdefault(project, set()).add(run_id)
        self.projects.setdefault(project, set()).add(run_id)
        if group is not None:
            self.groups.setdefault(group, set()).add(run_id)

    def release(self, run_id: str) -> tuple[str, str | None, str] | None:
        """Stop counting a run towards the limits on concurrent runs, so that another run can start.

        Return the names of the run's queue, concurrency group and project, or None if the run was not being counted.
        """
        held = self.begun.pop(run_id, None)
        self.apart.discard(run_id)
        if held is None:
            return None
        queue, group, project = held
        _discard_run(self.queues[queue], project, run_id)
        if group is not None and run_id not in self.parked:  # a parked run keeps its slot in its group
            _discard_run(self.groups, group, run_id)
        _discard_run(self.projects, project, run_id)
        if not self.queues[queue]:
            del self.queues[queue]
        return held

    def count_in_queue(self, band: Band) -> int:
        """Return the number of active runs that count towards a queue's limit on concurrent runs.

        The queue is that of the waiting tasks in `band`. If the limit applies per project, only the runs in the project
        of these tasks count.
        """
        by_project = self.queues.get(band.queue.name, {})
        if self.are_queues_by_project:
            return self._count(by_project.get(band.project.name, set()), band)
        return sum(self._count(runs, band) for runs in by_project.values())

    def count_in_project(self, band: Band) -> int:
        """Return the number of active runs that count towards a project's quota of concurrent runs.

        `band` is a group of queued tasks, and identifies the project.
        """
        return self._count(self.projects.get(band.project.name, set()), band)

    def is_open(self, band: Band, gate: ConcurrencyGate) -> bool:
        """Return whether a group of queued tasks may start without exceeding a run limit or the storage quota.

        `band` identifies the tasks' queue and project, and `gate` their concurrency group. Each of the three can limit
        concurrent runs. These limits do not apply to tasks whose run has already started. The limit on concurrent tasks
        in `gate.task_group` always applies.
        """
        if gate.task_group is not None and not self.slots.count_free(gate.task_group, gate.task_limit):
            return False
        return gate.is_begun or self._may_begin(band, gate)

    def _may_begin(self, band: Band, gate: ConcurrencyGate) -> bool:
        if gate.group is not None and len(self.groups.get(gate.group, ())) >= gate.limit:
            return False
        if band.is_backfill and gate.group in self.awaited:
            return False
        project = band.project
        if project.quota.runs is not None and self.count_in_project(band) >= project.quota.runs:
            return False
        if project.is_full_for(is_untrusted=band.is_untrusted):  # its storage quota is used up
            return False
        return band.queue.limit is None or self.count_in_queue(band) < band.queue.limit

    def _count(self, runs: set[str], band: Band) -> int:
        """Count the `runs` that limit `band`. Untrusted and backfill runs never take a slot from an ordinary run."""
        if band.is_untrusted or band.is_backfill:
            return len(runs)
        return len(runs) - len(runs & self.apart)


def _discard_run(runs_by_key: dict[str, set[str]], key: str, run_id: str) -> None:
    """Remove a run from the set at `key`, and delete the set if it is then empty."""
    runs_by_key[key].discard(run_id)
    if not runs_by_key[key]:
        del runs_by_key[key]
