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
    """The volumes and bind mounts that a step's container has inside the directory `top`.

    All paths are relative to `top`. If `top` is /workspace, a mount at /workspace/data has the path "data", and a mount
    at /workspace has the path "". A mount is foreign if it is a bind mount, an external volume or a read-only volume.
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
        """Return glob patterns for the mounts to skip when the paths `starts` are stored as a cache or an artifact.

        Foreign mounts are skipped, because their files may be credentials, or may be newer than a cache. The exception
        is a mount that a path in `starts` asks for explicitly. For example, a bind mount at `root/.ssh` is skipped when
        `root` is stored, but not when `root/.ssh` or `root/.ssh/config` is stored.
        """
        starts_and_parents = {path for start in starts for path in way_to(start)}
        not_asked_for = self._foreign - starts_and_parents
        return sorted(glob.escape(target) for target in not_asked_for if _is_within(target, starts))


def _is_within(path: str, directories: Sequence[str]) -> bool:
    """Return whether `path` is one of `directories` or lies inside one. The directory "" contains every path."""
    return "" in directories or any(prefix in directories for prefix in way_to(path))


def _below(top: str, targets: Iterable[str]) -> set[str]:
    """Make the `targets` of mounts relative to `top`, and drop the targets that are outside `top`."""
    paths = (posixpath.relpath(posixpath.join("/", target), top) for target in targets)
    return {"" if path == "." else path for path in paths if not leaves(path)}
