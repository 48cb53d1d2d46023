"""Artifacts and caches that the agent has unpacked, which are the lower layer of copy-on-write workspaces.

A "bundle" is the stored files of an artifact or a cache, and a "tree" is a directory with one unpacked bundle. An
attempt mounts the tree in an overlay instead of copying the files. Only the agent writes trees, and an agent process
never mounts the trees of an earlier process. A tree that a crash left half written therefore needs no repair.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from pistage.agent.disk_space import DiskSpace
from pistage.agent.files.file_modes import implied_directories
from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory, OpenDirectories
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.paths.containment import is_clean
from pistage.file_status import exists
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

log = logging.getLogger(__name__)

_PATH_BYTES_MAX: Final = 240  # overlayfs cannot rename a lower path of 256 bytes, including the tree's name
_FREE_BYTES_MIN: Final = 2 * limits.GIB
BYTES_PER_FILE: Final = 4 * limits.KIB  # what a file occupies beyond its size
#: The overlay that holds a container's tools keeps its changes in the directory "attempts/ATTEMPT/tools-CONTAINER".
TOOLS_SCRATCH: Final = "tools-"


class UnmountableError(Exception):
    """The files of a bundle would not behave like a copy if they were mounted."""


@contextmanager
def or_copied(attempt_id: str) -> Iterator[None]:
    """Log and suppress the errors of mounting, after which the caller copies the files."""
    try:
        yield
    except (OSError, ExecutionError, UnmountableError) as error:
        log.info("attempt=%s copies files instead of mounting them: %s", attempt_id, error)


class UnpackedTree(DirectoryTree):
    """The files that one bundle adds to a workspace. `top` is the path of the workspace in the bundle's entries."""

    def __init__(self, directory: Path, top: str = "", owner: tuple[int, int] = (0, 0), size: int = 0) -> None:
        # `names` and `home` are paths as a step sees them. No step runs in this tree, so they are empty.
        super().__init__([MappedDirectory(path=top, directory=directory)], names=(), home="")
        self.directory = directory
        self.owner = owner
        self.size = size
        self.prefix = f"{top}/" if top else ""
        self.implied: set[str] = set()  # parent directories that have no entry, relative to the workspace
        self.implied_mode = 0o755
        # The `unpack` callback of `UnpackedTrees.hold` fills in the next two attributes.
        self.outer_links: dict[str, BundleEntry] = {}  # by path, links that point outside an artifact; not unpacked
        self.cache_fingerprint = ""  # for a cache, the `fingerprint` of its files just after unpacking
        self.newest_ns = 0  # the latest modification time of an entry
        self.holders: set[str] = set()  # attempt ids
        self.used_ns = 0

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Write the files as a copy into a container would. Raises UnmountableError before anything is written."""
        entries = await run_in_thread(self._with_parents, entries)
        self.newest_ns = max((entry.mtime_ns for entry in entries), default=0)
        await super().write(entries, contents)
        await run_in_thread(self._set_owners, entries)

    def _with_parents(self, entries: Sequence[BundleEntry]) -> list[BundleEntry]:
        """Check that `entries` can be mounted. Return them with their missing parent directories added."""
        paths = {one.path.removeprefix(self.prefix) for one in entries if one.path.startswith(self.prefix)}
        has_path_per_entry = len(paths) == len(entries)  # false if a path lacks the prefix, or occurs twice
        # `is_clean` rejects components such as "..". The paths are joined so that one call checks them all.
        if not has_path_per_entry or not is_clean("/".join(paths)):
            raise UnmountableError("not all of them are below the workspace's directory")
        if any(len(os.fsencode(path)) > _PATH_BYTES_MAX for path in paths):
            raise UnmountableError(f"a path is longer than {_PATH_BYTES_MAX} bytes")
        if any(one.mode & ~0o777 for one in entries):
            raise UnmountableError("one has a setuid, setgid or sticky bit")
        self.implied = implied_directories(paths)
        parent = partial(BundleEntry, kind=FileKind.DIRECTORY, mode=self.implied_mode)
        return [
            *(parent(path=self.prefix + one) for one in sorted(self.implied)),
            *(one if one.mtime_ns >= 0 else replace(one, mtime_ns=0) for one in entries),
        ]

    def _set_owners(self, entries: Sequence[BundleEntry]) -> None:
        if self.owner == (os.geteuid(), os.getegid()):
            return
        with OpenDirectories(self._places) as directories:
            for entry in entries:
                above, name = directories.above(entry.path)
                os.chown(name, *self.owner, dir_fd=above, follow_symlinks=False)


#: Writes a bundle into an empty tree.
UnpackTree = Callable[[UnpackedTree], Awaitable[object]]


class UnpackedTrees:
    """Keeps up to `bytes_max` of trees in `lower`, and each attempt's changes to them in `attempts`.

    A tree's "holders" are the attempts that use it. Only a tree without holders may be evicted. "Leftovers" are the
    trees of earlier agent processes. They are keyed by their directory, so `hold` never finds them, and they stay only
    as long as an attempt from before the restart uses them.
    """

    def __init__(self, directory: Path, *, bytes_max: int, is_enabled: bool = True) -> None:
        self.directory = directory
        self.lower = directory / "lower"
        self.attempts = directory / "attempts"
        self._bytes_max = bytes_max
        self.is_enabled = is_enabled
        self._trees: dict[Hashable, UnpackedTree] = {}
        self._leftovers: list[Path] = []
        self._earlier_attempts: set[str] = set()
        self._unpack_locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self._used_names: BoundedCache[bool] = BoundedCache(limits.MIB)
        self._unmountable: BoundedCache[str] = BoundedCache(limits.MIB)  # by key, why a tree cannot be mounted

    def note_use(self, name: str) -> None:
        """Remember that a bundle or a cache key was used.

        Callers copy caches and some artifacts on their first use, and mount them only once `was_used` returns True.
        """
        self._used_names.keep(name, True, len(name))

    def was_used(self, name: str) -> bool:
        return bool(self._used_names.get(name))

    async def hold(
        self, attempt_id: str, key: Hashable, unpack: UnpackTree, *, top: str, owner: tuple[int, int], size: int
    ) -> UnpackedTree:
        """Return the tree for `key`, and keep it until the attempt calls `release`. May raise UnmountableError.

        If there is no such tree yet, `unpack` fills a new one. Each `top` and `owner` (uid and gid) has its own tree.
        """
        key = (key, top, owner)
        lock = self._unpack_locks.setdefault(key, asyncio.Lock())
        had_to_wait = lock.locked()
        async with lock:
            if (tree := self._trees.get(key)) is not None:
                tree.holders.add(attempt_id)
                return tree
            if reason := self._unmountable.get(key):
                raise UnmountableError(reason)
            # Another attempt has just failed to unpack this tree. Do not try again: if every waiting attempt tried in
            # turn, their timeouts would add up.
            if had_to_wait:
                raise UnmountableError("another attempt could not unpack them")
            if not await self._make_room(size):
                raise UnmountableError("cache_max or the free disk space is too small")
            # A name is never used twice, because mounted overlays remember what they have looked up.
            tree = self._trees[key] = UnpackedTree(self.lower / secrets.token_hex(6), top, owner, size)
            tree.holders.add(attempt_id)
            try:
                tree.directory.mkdir()
                await unpack(tree)
            except BaseException as error:
                tree.holders.clear()
                await self._evict(key)
                if isinstance(error, UnmountableError):
                    self._unmountable.keep(key, str(error), size_bytes=0)
                raise
            log.info("attempt=%s tree=%s was unpacked", attempt_id, tree.directory.name)
            return tree

    async def release_unused(self, attempt_id: str, tree: UnpackedTree) -> None:
        """Release a tree because the attempt will copy the files instead. Evict it if the copy needs the space."""
        tree.holders.discard(attempt_id)
        if not self._has_space(tree.size):
            for key, one in self._trees.items():
                if one is tree:
                    await self._evict(key)
                    return

    async def release(self, attempt_id: str) -> None:
        """Remove an attempt's changes, and allow the eviction of its trees. Its containers must be gone."""
        for tree in self._trees.values():
            if attempt_id in tree.holders:
                tree.holders.remove(attempt_id)
                tree.used_ns = time.time_ns()
        if exists(self.attempts / attempt_id):
            await run_in_thread(remove_tree, self.attempts / attempt_id)
            await self._remove_leftovers()

    def find_leftovers(self) -> None:
        """Record the trees of earlier agent processes, and the attempts that use them."""
        self._leftovers = list(self.lower.glob("*"))
        self._earlier_attempts = {one.name for one in self.attempts.glob("*")}
        # Each overlay is a pair: the id of its attempt, and its scratch directory, which contains "upper" and "merged".
        workspace_overlays = [(attempt_id, self.attempts / attempt_id) for attempt_id in self._earlier_attempts]
        tool_overlays = [(scratch.parent.name, scratch) for scratch in self.attempts.glob(f"*/{TOOLS_SCRATCH}*")]
        overlays = workspace_overlays + tool_overlays
        for _, scratch in overlays:  # the agent may have been killed while it mounted
            mounts.release(scratch / "merged")
        for directory in self._leftovers:
            self._trees[directory] = UnpackedTree(directory)
            # An attempt takes files from the tree "lower/NAME" by renaming them within its overlay. Overlayfs then
            # creates "upper/NAME", so that directory shows that the attempt holds the tree.
            self._trees[directory].holders = {
                attempt_id for attempt_id, scratch in overlays if exists(scratch / "upper" / directory.name)
            }

    async def sweep(self, attempts: Collection[str]) -> None:
        """Remove what earlier agent processes left, unless one of their unfinished `attempts` may use it."""
        for attempt_id in self._earlier_attempts.difference(attempts):
            await self.release(attempt_id)
        await self._remove_leftovers()

    async def _remove_leftovers(self) -> None:
        for directory in self._leftovers:
            await self._evict(directory)

    async def close(self) -> None:
        """Remove the trees that no attempt holds, because the next agent process will not use them."""
        for key in list(self._trees):
            await self._evict(key)

    def disk_cache(self) -> DiskCache:
        return DiskCache(directory=self.directory, list_unused=self._list_unused)

    async def _list_unused(self) -> list[CachedItem]:
        return [
            CachedItem(name=f"tree={tree.directory.name}", used_ns=tree.used_ns, evict=partial(self._evict, key))
            for key, tree in self._trees.items()
            if not tree.holders
        ]

    async def _make_room(self, size: int) -> bool:
        def fits() -> bool:
            return sum(tree.size for tree in self._trees.values()) + size <= self._bytes_max

        if size > self._bytes_max or not self._has_space(size):
            return False
        for item in sorted(await self._list_unused(), key=lambda one: one.used_ns):
            if not fits():
                await item.evict()
        return fits()

    def _has_space(self, size: int) -> bool:
        disk = DiskSpace.measure(self.directory)
        return disk is not None and disk.free >= size + _FREE_BYTES_MIN

    async def _evict(self, key: Hashable) -> bool:
        if key not in self._trees or self._trees[key].holders:
            return False
        await run_in_thread(remove_tree, self._trees.pop(key).directory)
        return True
