"""The files that a task starts with below its caches' paths, such as `build/rules.mk` of the checkout below `build`.

A cache neither restores nor stores these inputs. Otherwise it would bring back the files of another commit.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterable, Iterator
from typing import Final

from pistage.agent.checkout.checkouts import mounted_directories
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import Executor
from pistage.agent.runtimes.common.linked_paths import LinkedTree, way_to
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import Step
from pistage.wire.bundles import BundleEntry, FileKind

_KEY: Final = "cache-inputs"  # journal key: the inputs' paths in the workspace


async def record_cache_inputs(entry: JournalEntry, executor: Executor) -> None:
    """List the inputs in the journal. Call this after the checkout and the artifacts, and before the first step."""
    task = entry.assign.task
    patterns = [pattern for step in task.steps() for pattern in _workspace_patterns(step)]
    if not patterns or entry.read(_KEY) is not None:
        return
    found = await LinkedTree(await executor.workspace()).find(Selection(patterns, mounted_directories(task)))
    entry.write(_KEY, [os.fsencode(one.path) for one in found.entries if one.kind is not FileKind.DIRECTORY])


class CacheInputs:
    """The recorded inputs of an attempt, by their paths in a step, such as `workspace/build/rules.mk`."""

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self.paths = frozenset(paths)
        self._parents = {parent for path in self.paths for parent in way_to(posixpath.dirname(path))}

    @classmethod
    def of_attempt(cls, entry: JournalEntry) -> CacheInputs:
        return cls(f"{WORKSPACE[1:]}/{os.fsdecode(path)}" for path in entry.read(_KEY) or ())

    def would_be_replaced_by(self, entry: BundleEntry) -> bool:
        """Return whether writing `entry` would overwrite or remove an input."""
        if entry.kind is not FileKind.DIRECTORY and entry.path in self._parents:
            return True
        return not self.paths.isdisjoint(way_to(entry.path))


def _workspace_patterns(step: Step) -> Iterator[str]:
    """Yield the paths of the step's cache that are in the workspace, relative to it."""
    if step.cache is None or not step.cache.keeps_inputs:
        return
    home = posixpath.join(step.workdir, step.env.get("HOME", "/"))
    for path in step.cache.paths:
        absolute = posixpath.join(home, path[2:]) if path.startswith("~/") else posixpath.join(step.workdir, path)
        if f"{posixpath.normpath(absolute)}/".startswith(f"{WORKSPACE}/"):
            yield posixpath.relpath(absolute, WORKSPACE)
