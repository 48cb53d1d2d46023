"""Decides which mounts of a container stay out of caches and artifacts."""

from __future__ import annotations

import glob
import posixpath
from collections.abc import Iterable, Sequence

from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.linked_paths import LinkedTree, way_to
from pistage.agent.runtimes.common.volumes import own_volumes
from pistage.core.paths.selection import leaves
from pistage.core.plans.plan import Step
from pistage.wire import Assign


class StepMounts:
    """The volumes and binds of a step's container that are below `top`, by their paths relative to it."""

    def __init__(self, assign: Assign, step: Step, top: str = "/") -> None:
        context = assign.task.context_of(step)
        self.targets = _below(top, (mount.target for mount in context.mounts))
        self._foreign = self.targets - _below(top, own_volumes(assign, context))

    async def resolve(self, tree: FileTree) -> None:
        """Add the real paths of the mounts, because an engine follows symbolic links in a mount's target."""
        if self._foreign:
            linked = LinkedTree(tree)
            await linked.follow(self.targets)
            self.targets |= set(map(linked.real_path, self.targets))
            self._foreign |= set(map(linked.real_path, self._foreign))

    def left_out(self, starts: Sequence[str]) -> list[str]:
        """Return patterns for the mounts below the paths `starts` that must not be stored.

        These are binds, external volumes and read-only volumes, unless one of the paths leads into them. Their files
        may be credentials, or newer than a cache.
        """
        named = {part for start in starts for part in way_to(start)}
        return sorted(
            glob.escape(target) for target in self._foreign - named if not {"", *way_to(target)}.isdisjoint(starts)
        )


def _below(top: str, targets: Iterable[str]) -> set[str]:
    paths = (posixpath.relpath(posixpath.join("/", target), top) for target in targets)
    return {"" if path == "." else path for path in paths if not leaves(path)}
