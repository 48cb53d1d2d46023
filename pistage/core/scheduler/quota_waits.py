"""Tracks the tasks that a project's CPU, memory or GPU quota blocks, and reserves quota for starving tasks."""

from __future__ import annotations

from collections.abc import Iterator

from pistage.core.scheduler.projects import ProjectLoad, amounts_of
from pistage.core.scheduler.shapes import Shape


class QuotaBlockedShapes:
    """Tracks the queued tasks that cannot start because their project has too little CPU, memory or GPU quota.

    The tasks are tracked in groups with equal requirements (`Shape`). When a project frees quota, the scheduler retries
    only that project's blocked groups.
    """

    def __init__(self) -> None:
        # The dicts with None values are ordered sets.
        self._held: dict[ProjectLoad, dict[Shape, None]] = {}  # the groups that each project's quota blocks
        self._grown: dict[ProjectLoad, None] = {}  # projects that may have gained free quota since the last `released`
        # Per project, the group of similar tasks for which the quota of one task is reserved.
        self._kept: dict[ProjectLoad, Shape] = {}

    def fits(self, shape: Shape) -> bool:
        """Return whether the project's quota has enough left for one task from `shape`, a group of tasks with equal
        requirements.

        Quota that is reserved for a task of another group counts as used.
        """
        project = shape.project
        if not project.quota.limits_resources:
            return True
        taken = list(project.reserved)  # the amounts of CPU, memory and GPUs
        kept = self._kept.get(project)
        if kept is not None and kept is not shape:
            kept_amounts = amounts_of(kept.demand.resources)
            taken = [used + kept_amount for used, kept_amount in zip(taken, kept_amounts, strict=True)]
        return project.quota.has_room(taken, amounts_of(shape.demand.resources))

    def admits(self, shape: Shape) -> bool:
        """Return whether the project's quota allows one more task from `shape`, a group of tasks with the same
        requirements.

        If not, record the group as blocked, so that `released` yields it once the project has free quota again.
        """
        if self.fits(shape):
            return True
        self._held.setdefault(shape.project, {})[shape] = None
        return False

    def note_growth(self, project: ProjectLoad) -> None:
        """Note that `project` may have gained free quota, so that its quota-blocked tasks are checked again."""
        if project in self._held:
            self._grown[project] = None

    def released(self) -> Iterator[Shape]:
        """Yield the groups of similar tasks that were waiting for project quota and now have enough of it."""
        grown, self._grown = self._grown, {}
        for project in grown:
            for shape in self._held.pop(project, {}):
                has_queued_tasks = bool(shape.lines)
                if has_queued_tasks and self.admits(shape):  # `admits` records the group as blocked again if it refuses
                    yield shape

    def contenders(self) -> dict[ProjectLoad, list[Shape]]:
        """Return, for each project, the groups of similar tasks that are waiting for the project's quota.

        The result includes the groups that found too little quota left, and the group for which quota is being reserved
        so that it does not starve.
        """
        found = {project: list(shapes) for project, shapes in self._held.items()}
        for project, shape in self._kept.items():
            found.setdefault(project, []).append(shape)
        return found

    def keep(self, project: ProjectLoad, shape: Shape | None) -> None:
        """Reserve part of a project's quota for one task that has waited too long, so that others cannot use it.

        `shape` is the task's group of similar tasks, and determines the amount. Pass None to cancel the reservation.
        """
        if self._kept.get(project) is shape:
            return
        if shape is None:
            del self._kept[project]
        else:
            self._kept[project] = shape
        self.note_growth(project)

    def note_placed(self, shape: Shape) -> None:
        """End the quota reservation for `shape`, a group of similar tasks, after one of its tasks got an agent.

        The quota was reserved so that smaller tasks could not starve the group. Do nothing if the group has no
        reservation.
        """
        if self._kept.get(shape.project) is shape:
            self.keep(shape.project, None)
