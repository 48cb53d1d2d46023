"""A copy-on-write workspace: a subdirectory of an overlayfs whose lower layer has all unpacked trees.

A "tree" is an artifact, cache or other set of files that the agent keeps unpacked on its disk. The root of the overlay
has one directory for each tree, and the directory `workspace`. Containers see only `workspace`. To give a task a tree,
the agent renames the tree's files and directories into `workspace`. This copies no data, and leaves the lower layer
unchanged for other tasks.

Steps may already be running, so no path in the workspace is opened through a symbolic link. `OpenDirectories.above`
ensures that: for `a/b/c`, it returns a descriptor of the directory `a/b` and the name `c`. All calls block.
"""

from __future__ import annotations

import os
import posixpath
import stat
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.agent.files.unpacked_trees import UnmountableError, UnpackedTree
from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.process.open_directories import DIRECTORY, MappedDirectory, OpenDirectories
from pistage.file_status import exists
from pistage.value import Frozen, field
from pistage.wire.bundles import Inode

# `redirect_dir` lets a lower directory be renamed, and `metacopy` changes a file's metadata without copying its data.
# Without `volatile`, unmounting would sync the whole underlying file system.
_OPTIONS: Final = "redirect_dir=on,metacopy=on,index=off,volatile"
_WORKSPACE: Final = "workspace"
_MOVES_MAX: Final = 2_000  # a rename costs more than writing a small file


class TreeMoves(Frozen):
    """How a tree enters a workspace. Paths are relative to the workspace."""

    renamed: list[str] = field(default_factory=list)  # files and whole directories that move into the workspace
    merged: list[str] = field(default_factory=list)  # directories that the workspace has too, parents first
    existing: dict[str, Inode] = field(default_factory=dict)  # the workspace's paths that are merged or replaced


def may_mount() -> bool:
    """Return whether the agent should try to mount overlays.

    It must run as root on Linux without SELinux, and its mounts must survive a restart of the agent.
    """
    if not platforms.IS_LINUX or os.geteuid() != 0 or exists(Path("/sys/fs/selinux/enforce")):
        return False
    try:
        # A mount outlives this process if the parent process is in the same mount namespace.
        common_mounts = _mount_ids("self") & _mount_ids(str(os.getppid()))
        return bool(common_mounts)
    except OSError:
        return False


class WorkspaceOverlay:
    """Mounts a workspace on the empty directory `target`, with its changes in `scratch`. The runtime unmounts it.

    Raises OSError or UnmountableError if that is not possible.
    """

    def __init__(self, lower: Path, scratch: Path, target: Path) -> None:
        status = target.lstat()
        lower.parent.mkdir(mode=0o700, exist_ok=True)
        lower.mkdir(exist_ok=True)
        if status.st_dev != lower.stat().st_dev:  # the workspace might have less space there
            raise UnmountableError("data_dir is on another file system than the workspace")
        if status.st_uid != 0 or not stat.S_ISDIR(status.st_mode) or any(target.iterdir()):
            raise UnmountableError("the workspace is not an empty directory of root")
        if set(",:\\") & set(str(lower)):
            raise UnmountableError("data_dir has a comma, a colon or a backslash")
        for name in (f"upper/{_WORKSPACE}", "work", "merged"):
            (scratch / name).mkdir(parents=True)
        os.chown(scratch / "upper" / _WORKSPACE, status.st_uid, status.st_gid)
        (scratch / "upper" / _WORKSPACE).chmod(stat.S_IMODE(status.st_mode))
        self._descriptor = _mount(lower, scratch, target)
        self._root = Path(f"/proc/self/fd/{self._descriptor}")  # the overlay's root has no other path: see `_mount`
        self._places = [MappedDirectory(directory=self._root / _WORKSPACE)]  # where `OpenDirectories` looks paths up

    def close(self) -> None:
        os.close(self._descriptor)

    def inode_number(self) -> int:
        return (self._root / _WORKSPACE).stat().st_ino

    def remove_marker(self, name: str) -> tuple[int, int]:
        """Remove the empty directory `name` from the workspace, and return its user and group.

        The caller has created this "marker" through a container, to learn who owns the files that the container writes.
        """
        status = (self._root / _WORKSPACE / name).lstat()
        (self._root / _WORKSPACE / name).rmdir()
        return status.st_uid, status.st_gid

    def owner_of(self, path: str) -> tuple[int, int]:
        """Return the user and group of a path in the workspace."""
        with OpenDirectories(self._places) as directories:
            parent_fd, name = directories.above(path)
            status = os.lstat(name, dir_fd=parent_fd)
        return status.st_uid, status.st_gid

    def move_directory(self, tree: UnpackedTree, path: str) -> None:
        """Move one top-level directory of `tree` to `path` in the workspace. Each directory can be moved only once.

        The base name of `path` selects the directory: the path `app/.git` moves the tree's `.git`.
        """
        with OpenDirectories(self._places) as directories:
            parent_fd, name = directories.above(path)
            os.rename(self._root / tree.directory.name / name, name, dst_dir_fd=parent_fd)

    def plan(self, tree: UnpackedTree) -> TreeMoves:
        """Compare a tree with the workspace, and decide which of its paths to rename and which directories to merge.

        Raises UnmountableError if only copying can combine them. The error's message is about the tree's files.
        """
        moves = TreeMoves()
        queue = [one.name for one in tree.directory.iterdir()]
        with OpenDirectories(self._places) as directories:
            for path in queue:  # breadth first: the loop appends the children of merged directories
                if len(queue) > _MOVES_MAX:
                    raise UnmountableError("too many of them belong in existing directories")
                parent_fd, name = directories.above(path)
                try:
                    old = os.lstat(name, dir_fd=parent_fd)
                except FileNotFoundError:
                    moves.renamed.append(path)
                    continue
                moves.existing[path] = _inode_of(old)
                mode = (tree.directory / path).lstat().st_mode
                if stat.S_ISREG(mode) and stat.S_ISREG(old.st_mode):
                    moves.renamed.append(path)
                elif stat.S_ISDIR(mode) and _is_plain_directory(old, tree.owner):
                    moves.merged.append(path)
                    queue += (f"{path}/{one.name}" for one in (tree.directory / path).iterdir())
                else:
                    raise UnmountableError("one would replace a link, or a path of another type or owner")
        return moves

    def move_in(
        self, tree: UnpackedTree, moves: TreeMoves, mtime_ns: int | None, offsets_ns: Mapping[str, int] | None = None
    ) -> None:
        """Rename a tree into the workspace, which works only once.

        `mtime_ns` replaces its modification times, and `offsets_ns` adds to that for some paths.
        """
        source = self._root / tree.directory.name
        now_ns = time.time_ns()
        if mtime_ns is not None:
            for parent, inner, files in os.walk(source):
                for name in (*inner, *files):
                    _touch(source, posixpath.join(parent, name), mtime_ns, offsets_ns or {})
        for path in tree.implied:  # parent directories for which the tree has no stored time or mode
            os.utime(source / path, ns=(now_ns, now_ns))
        # A merged directory gets the tree's mode and time. Read them now, because the renames change the time.
        merged_statuses = {path: (source / path).lstat() for path in moves.merged if path not in tree.implied}
        with OpenDirectories(self._places) as directories:
            for path in moves.renamed:
                parent_fd, name = directories.above(path)
                os.rename(source / path, name, dst_dir_fd=parent_fd)
            for path, status in merged_statuses.items():
                directory, _ = directories.above(f"{path}/.")  # opens `path` itself
                os.fchmod(directory, stat.S_IMODE(status.st_mode))
                os.utime(directory, ns=(status.st_mtime_ns, status.st_mtime_ns))


def _touch(source: Path, file: str, mtime_ns: int, offsets_ns: Mapping[str, int]) -> None:
    mtime_ns += offsets_ns.get(file.removeprefix(f"{source}/"), 0)
    os.utime(file, ns=(mtime_ns, mtime_ns), follow_symlinks=False)


def _inode_of(status: os.stat_result) -> Inode:
    ctime_s, ctime_fraction_ns = divmod(status.st_ctime_ns, 10**9)
    return Inode(status.st_ino, status.st_uid, status.st_gid, ctime_s, ctime_fraction_ns)


def _mount_ids(process: str) -> set[bytes]:
    """Return the ids of the mounts that a process sees. Only processes in the same mount namespace share an id.

    The link `/proc/PID/ns/mnt` would name the namespace directly, but reading it needs the right to trace the process.
    """
    return {line.partition(b" ")[0] for line in Path(f"/proc/{process}/mountinfo").read_bytes().splitlines()}


def _is_plain_directory(status: os.stat_result, owner: tuple[int, int]) -> bool:
    """Return whether `status` describes a directory of `owner` that has all owner permissions and no setgid bit."""
    is_open = status.st_mode & (stat.S_IRWXU | stat.S_ISGID) == stat.S_IRWXU
    return stat.S_ISDIR(status.st_mode) and is_open and (status.st_uid, status.st_gid) == owner


def _mount(lower: Path, scratch: Path, target: Path) -> int:
    """Mount the overlay, bind its workspace directory to `target`, and return a descriptor of the overlay's root.

    The root is unmounted again before this returns. From then on, the trees in it are reachable only by the descriptor.
    """
    merged = scratch / "merged"
    mounts.overlay(merged, f"lowerdir={lower},upperdir={scratch}/upper,workdir={scratch}/work,{_OPTIONS}")
    try:
        workspace = os.open(merged / _WORKSPACE, DIRECTORY)
        try:
            mounts.bind(workspace, target)
        finally:
            os.close(workspace)
        return os.open(merged, DIRECTORY)
    except OSError:
        mounts.release(target)
        raise
    finally:
        mounts.release(merged)
