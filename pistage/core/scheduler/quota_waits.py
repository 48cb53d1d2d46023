"""Shapes that wait for their project's quota of cores, memory or GPUs, and the quota that is kept for starving ones."""

from __future__ import annotations

from collections.abc import Iterator

from pistage.core.scheduler.projects import ProjectLoad, amounts_of
from pistage.core.scheduler.shapes import Shape


class HeldShapes:
    """Remembers each shape that a quota has held, so that only those are tried again when a project has more room."""

    def __init__(self) -> None:
        self._held: dict[ProjectLoad, dict[Shape, None]] = {}
        self._grown: dict[ProjectLoad, None] = {}
        self._kept: dict[ProjectLoad, Shape] = {}  # room for one task of this shape is given to no other shape

    def fits(self, shape: Shape) -> bool:
        """Whether the quota has room for a task of this shape now."""
        project = shape.project
        if not project.quota.limits_resources:
            return True
        taken = list(project.reserved)
        kept = self._kept.get(project)
        if kept is not None and kept is not shape:
            taken = [one + more for one, more in zip(taken, amounts_of(kept.demand.resources), strict=True)]
        return project.quota.has_room(taken, amounts_of(shape.demand.resources))

    def admits(self, shape: Shape) -> bool:
        """Like `fits`; a shape that does not fit is held until `released` yields it."""
        if self.fits(shape):
            return True
        self._held.setdefault(shape.project, {})[shape] = None
        return False

    def note_growth(self, project: ProjectLoad) -> None:
        """The project may have more room."""
        if project in self._held:
            self._grown[project] = None

    def released(self) -> Iterator[Shape]:
        """The held shapes that fit again."""
        grown, self._grown = self._grown, {}
        for project in grown:
            for shape in self._held.pop(project, {}):
                if shape.lines and self.admits(shape):
                    yield shape

    def contenders(self) -> dict[ProjectLoad, list[Shape]]:
        """By project, the shapes for which quota may have to be kept."""
        found = {project: list(shapes) for project, shapes in self._held.items()}
        for project, shape in self._kept.items():
            found.setdefault(project, []).append(shape)
        return found

    def keep(self, project: ProjectLoad, shape: Shape | None) -> None:
        """Keep room in the quota for one task of this shape; with None for no task."""
        if self._kept.get(project) is shape:
            return
        if shape is None:
            del self._kept[project]
        else:
            self._kept[project] = shape
        self.note_growth(project)

    def note_placed(self, shape: Shape) -> None:
        """A task of this shape was placed: it has the room that was kept for it."""
        if self._kept.get(shape.project) is shape:
            self.keep(shape.project, None)
