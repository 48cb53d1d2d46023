"""Decides which artifacts and caches of an attempt are mounted copy-on-write. Its callers copy all others.

A bundle is an artifact or cache as the masters store it, and a tree is a bundle that the agent has unpacked once for
all attempts. The workspace is an overlay whose lower layer holds the trees, so "mounting" a tree moves its directories
into the workspace.

1. `prepare` mounts the overlay, if a bundle is likely to use it.
2. `wants_artifact` and `wants_cache` tell whether a bundle is worth mounting, and `provide` then mounts its tree.
3. `close` discards the overlay.

Mounting is only an optimization. `or_copied` therefore suppresses its errors, and the caller falls back to a copy.

See docs/internals/decisions/0039-copy-on-write-workspaces.md.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.agent.checkout.checkouts import mounted_directories
from pistage.agent.files.file_times import SECOND_NS
from pistage.agent.files.outer_links import no_contents
from pistage.agent.files.overlay import TreeMoves, WorkspaceOverlay, may_mount
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.files.unpacked_trees import (
    BYTES_PER_FILE,
    UnmountableError,
    UnpackedTree,
    UnpackedTrees,
    UnpackTree,
    or_copied,
)
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import Executor, WorkspaceHost
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.volumes import WORKSPACE_MOUNT, check_workspace_mount
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry, BundleRoot, FileKind

log = logging.getLogger(__name__)

#: A tree below both limits is copied about as fast as it is mounted.
_FILES_MIN = 500
_BYTES_MIN = 4 * limits.MIB
#: Below this size, copying a file is faster than changing its modification time in the overlay.
_TOUCHED_BYTES_MIN: Final = 128 * limits.KIB


class MountedTrees:
    """The copy-on-write workspace of one attempt, if it has one."""

    def __init__(
        self, entry: JournalEntry, executor: Executor, transfers: FileTransfers, trees: UnpackedTrees | None
    ) -> None:
        self._entry = entry
        self._executor = executor
        self._transfers = transfers
        self._trees = trees
        self._overlay: WorkspaceOverlay | None = None
        self._mount_point = Path()  # the workspace's directory on this machine
        self._artifacts_to_mount: set[str] = set()  # their bundles
        self._mounted_trees: set[UnpackedTree] = set()  # each can be moved into the workspace only once
        self._lock = asyncio.Lock()

    async def prepare(self) -> None:
        """Mount the workspace if a tree is likely to use it. Call this before any container has the workspace."""
        check_workspace_mount(self._entry)  # raises if a restart has unmounted what this attempt had mounted
        trees = self._trees
        if trees is None or not trees.is_enabled or not self._can_use_overlay():
            return
        has_cache = any(step.cache and trees.was_used(step.cache.key) for step in self._entry.assign.task.steps())
        if not (has_cache or self._entry.assign.files):
            return
        if isinstance(self._executor, WorkspaceHost):
            with or_copied(self._entry.attempt_id):
                await self._choose_artifacts(trees)
                if has_cache or self._artifacts_to_mount:
                    await run_in_thread(self._mount, trees, await _mount_target(self._executor))
        if self._overlay is not None:
            self._entry.write(WORKSPACE_MOUNT, str(self._mount_point))

    def note_cache(self, key: str, stored: StoredBundle) -> None:
        """Record a cache in the workspace, so that it is mounted when it is used again."""
        if self._trees is not None and _is_large(stored):
            self._trees.note_use(key)
            self._trees.note_use(stored.name)

    def wants_cache(self, bundle: str) -> bool:
        return self._overlay is not None and self._trees is not None and self._trees.was_used(bundle)

    def wants_artifact(self, bundle: str) -> bool:
        return self._overlay is not None and bundle in self._artifacts_to_mount

    async def provide(
        self,
        bundle: str,
        place: Hashable,
        unpack: UnpackTree,
        files: FileTree,
        *,
        top: str = "",
        mtime_ns: int | None = None,
        offsets_ns: Mapping[str, int] | None = None,
        before_s: int | None = None,
        before_move: Callable[[UnpackedTree], Awaitable[None]] | None = None,
    ) -> tuple[UnpackedTree, TreeMoves] | None:
        """Put a bundle into the workspace as if it were written to `files`. Return None if it must be copied instead.

        - `unpack` creates the tree if the agent does not have it yet.
        - `place` is part of the key under which the agent keeps the tree. It must include everything besides `bundle`
          that affects what `unpack` writes.
        - `files` gives access to the container's files, and `top` is the path of the workspace in `files`.
        - `mtime_ns` replaces the files' modification times, unless the artifact has `touch: false`. `offsets_ns` has
          an amount to add to that time for some paths.
        - `before_s` is a time in seconds. The tree is mounted only if all its files are older. This method does not
          backdate files, so `unpack` must do that.
        - `before_move` is called just before the workspace is changed. After that call, a failure may leave a part of
          the bundle in the workspace.
        """
        async with self._lock:
            if (overlay := self._overlay) is None or self._trees is None:
                return None
            with or_copied(self._entry.attempt_id):
                root = await self._transfers.read_root(bundle, is_kept=True)
                await _check_container_sees(overlay, files, top)
                owner = await _owner_of_new_files(overlay, files, top)
                key = (bundle, place, self._entry.assign.is_trusted)
                size = root.size + root.files * BYTES_PER_FILE  # the disk space, with the overhead of each file
                tree = await self._trees.hold(self._entry.attempt_id, key, unpack, top=top, owner=owner, size=size)
                if tree in self._mounted_trees:
                    raise UnmountableError("the task has received them before")
                try:
                    _check_age(tree, before_s)
                    moves = await _plan_moves(overlay, tree, files)
                except Exception:
                    await self._trees.release_unused(self._entry.attempt_id, tree)
                    raise
                if before_move is not None:
                    await before_move(tree)
                self._mounted_trees.add(tree)
                new_mtime_ns = None if root.keeps_times else mtime_ns
                await run_in_thread(overlay.move_in, tree, moves, new_mtime_ns, offsets_ns)
                log.info("attempt=%s tree=%s was mounted", self._entry.attempt_id, tree.directory.name)
                return tree, moves
        return None

    async def close(self) -> None:
        """Discard the workspace. Call this after the executor has closed."""
        async with self._lock:
            overlay, self._overlay = self._overlay, None
            if overlay is not None:
                await run_in_thread(overlay.close)
            if self._trees is not None:
                await self._trees.release(self._entry.attempt_id)

    def _can_use_overlay(self) -> bool:
        task = self._entry.assign.task
        if self._entry.is_inherited:  # the attempt began before the agent restarted
            return False
        if not task.shares_workspace:  # its containers have no common /workspace to mount
            return False
        # A task with a private Docker engine, or with its own mounts inside the workspace, always gets copies.
        return not (task.needs_engine or mounted_directories(task))

    async def _choose_artifacts(self, trees: UnpackedTrees) -> None:
        """Select the received artifacts that are worth mounting.

        Small artifacts are always copied. A large artifact with `touch: false` keeps its modification times, so it is
        always mounted. Other large artifacts need a new modification time on every file, which makes mounting slower.
        They are mounted only if their files are large on average, and the agent has received them before.
        """
        await self._transfers.prefetch(artifact_bundles(self._entry.assign.files))
        for bundle in {one.bundle for one in self._entry.assign.files if _is_artifact(one)}:
            root = await self._transfers.read_root(bundle, is_kept=True)
            if not _is_large(root):
                continue
            if root.keeps_times:
                self._artifacts_to_mount.add(bundle)
                trees.note_use(bundle)
            elif _has_large_files(root):
                if trees.was_used(bundle):
                    self._artifacts_to_mount.add(bundle)
                trees.note_use(bundle)

    def _mount(self, trees: UnpackedTrees, target: Path) -> None:
        self._overlay = WorkspaceOverlay(trees.lower, trees.attempts / self._entry.attempt_id, target)
        self._mount_point = target


async def _check_container_sees(overlay: WorkspaceOverlay, files: FileTree, top: str) -> None:
    """Raise OSError unless the container's directory `top` is the overlay."""
    entries = await files.look_at([top])
    inode_numbers = [entry.inode.number if entry.inode else None for entry in entries]
    if inode_numbers != [overlay.inode_number()]:
        raise OSError("the container has another workspace")


async def _owner_of_new_files(overlay: WorkspaceOverlay, files: FileTree, top: str) -> tuple[int, int]:
    """Return the user id and group id that a new file in the container gets."""
    # Create a marker directory through the container. Removing it through the overlay returns its owner.
    name = f".pistage-{secrets.token_hex(8)}"
    try:
        await files.write([BundleEntry(path=f"{top}/{name}".lstrip("/"), kind=FileKind.DIRECTORY)], no_contents())
    except BaseException:
        with suppress(OSError):
            overlay.remove_marker(name)
        raise
    return await run_in_thread(overlay.remove_marker, name)


async def _mount_target(executor: WorkspaceHost) -> Path:
    """Return the workspace's directory on this machine. Raises UnmountableError if the agent cannot mount there."""
    if not may_mount():
        raise UnmountableError("the agent is not root, or has SELinux or its own mount namespace")
    if (target := await executor.workspace_directory()) is None:
        raise UnmountableError("the engine's volumes are not on this machine")
    return target


def _check_age(tree: UnpackedTree, before_s: int | None) -> None:
    """Raise UnmountableError if a file of `tree` was modified in or after the second `before_s`."""
    if before_s is not None and tree.newest_ns // SECOND_NS >= before_s:
        raise UnmountableError("they were unpacked for a later task, and are too new for this one")


async def _plan_moves(overlay: WorkspaceOverlay, tree: UnpackedTree, files: FileTree) -> TreeMoves:
    """Plan the renames of `tree`, and check that the container sees the same inodes at the paths that already exist."""
    moves = await run_in_thread(overlay.plan, tree)
    expected = {tree.prefix + path: inode for path, inode in moves.existing.items()}
    if {one.path: one.inode for one in await files.look_at([*expected])} != expected:
        raise UnmountableError("the container has a mount there, such as a volume of its image")
    return moves


def artifact_bundles(received: Iterable[StoredFiles]) -> set[str]:
    """Return the bundles of the artifacts that a task receives in full.

    This leaves out "foreign" artifacts, which come from a matrix job with other values and are only partly restored.
    """
    return {one.bundle for one in received if _is_artifact(one) and not one.is_foreign}


def _is_artifact(files: StoredFiles) -> bool:
    """Return whether received files are an artifact, as opposed to a checkpoint from the task's previous attempt.

    An artifact has either a `directory` to extract it to, or else a `source` of the form TASK.ARTIFACT.
    """
    return bool(files.directory or files.source)


def _is_large(bundle: BundleRoot | StoredBundle) -> bool:
    return bundle.files >= _FILES_MIN or bundle.size >= _BYTES_MIN


def _has_large_files(root: BundleRoot) -> bool:
    """Return whether the average size of the bundle's files is at least `_TOUCHED_BYTES_MIN`."""
    return root.size >= root.files * _TOUCHED_BYTES_MIN
