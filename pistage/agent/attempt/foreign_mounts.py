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
    """The volumes and binds of a step's container that are below `top`, by their paths relative to it.

    The path "" is `top` itself. A mount is foreign if it is a bind, an external volume or a read-only volume.
    """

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

        These are the foreign mounts, whose files may be credentials, or newer than a cache. A mount is stored after all
        if one of `starts` is that mount or lies inside it. For example, a bind at `root/.ssh` is left out for the start
        `root`, but not for `root/.ssh/config`.
        """
        named = {part for start in starts for part in way_to(start)}
        return sorted(glob.escape(target) for target in self._foreign - named if _is_within(target, starts))


def _is_within(path: str, directories: Sequence[str]) -> bool:
    """Return whether `path` is one of `directories` or lies inside one. The directory "" contains every path."""
    return "" in directories or any(prefix in directories for prefix in way_to(path))


def _below(top: str, targets: Iterable[str]) -> set[str]:
    paths = (posixpath.relpath(posixpath.join("/", target), top) for target in targets)
    return {"" if path == "." else path for path in paths if not leaves(path)}
