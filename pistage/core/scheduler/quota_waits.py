"""Tracks the tasks that a project's CPU, memory or GPU quota blocks, and reserves quota for starving tasks.

The scheduler handles queued tasks in groups. A `Shape` is one such group: tasks of one project with equal requirements.

Small tasks can starve a large one. With a quota of 8 CPUs, a task that needs 6 never fits while a stream of 1-CPU tasks
keeps 3 or more in use. The scheduler can therefore reserve the quota for one task of one shape in each project.
"""

from __future__ import annotations

from collections.abc import Iterator

from pistage.core.scheduler.projects import ProjectLoad, amounts_of
from pistage.core.scheduler.shapes import Shape


class QuotaBlockedShapes:
    """The shapes that wait for their project's quota. When a project frees quota, only its shapes are checked again."""

    def __init__(self) -> None:
        # The dicts with None values are ordered sets.
        self._blocked_shapes: dict[ProjectLoad, dict[Shape, None]] = {}
        self._projects_to_recheck: dict[ProjectLoad, None] = {}
        self._reservations: dict[ProjectLoad, Shape] = {}

    def fits(self, shape: Shape) -> bool:
        """Return whether the quota has room for one task of `shape`. A reservation for another shape counts as used."""
        project = shape.project
        if not project.quota.limits_resources:
            return True
        in_use = list(project.reserved)  # the amounts of CPU, memory and GPUs
        starving_shape = self._reservations.get(project)
        if starving_shape is not None and starving_shape is not shape:
            reservation = amounts_of(starving_shape.demand.resources)
            in_use = [used + reserved for used, reserved in zip(in_use, reservation, strict=True)]
        return project.quota.has_room(in_use, amounts_of(shape.demand.resources))

    def admits(self, shape: Shape) -> bool:
        """Return whether `shape` fits. If not, record it as blocked, so that `released` yields it once it does."""
        if self.fits(shape):
            return True
        self._blocked_shapes.setdefault(shape.project, {})[shape] = None
        return False

    def note_growth(self, project: ProjectLoad) -> None:
        """Note that `project` may have gained free quota, so that `released` checks its blocked shapes again."""
        if project in self._blocked_shapes:
            self._projects_to_recheck[project] = None

    def released(self) -> Iterator[Shape]:
        """Yield the blocked shapes that now fit, and unblock them. Shapes without queued tasks are dropped."""
        projects, self._projects_to_recheck = self._projects_to_recheck, {}
        for project in projects:
            for shape in self._blocked_shapes.pop(project, {}):
                has_queued_tasks = bool(shape.lines)
                if has_queued_tasks and self.admits(shape):  # `admits` blocks the shape again if it does not fit
                    yield shape

    def contenders(self) -> dict[ProjectLoad, list[Shape]]:
        """Return the shapes that wait for each project's quota: the blocked ones, and the one with the reservation."""
        shapes_by_project = {project: list(shapes) for project, shapes in self._blocked_shapes.items()}
        for project, shape in self._reservations.items():
            shapes_by_project.setdefault(project, []).append(shape)
        return shapes_by_project

    def keep(self, project: ProjectLoad, shape: Shape | None) -> None:
        """Reserve the quota for one task of `shape`, in place of any earlier reservation. None only cancels that."""
        if self._reservations.get(project) is shape:
            return
        if shape is None:
            del self._reservations[project]
        else:
            self._reservations[project] = shape
        self.note_growth(project)

    def note_placed(self, shape: Shape) -> None:
        """Note that a task of `shape` got an agent. This ends the shape's reservation, if it has one."""
        if self._reservations.get(shape.project) is shape:
            self.keep(shape.project, None)
