"""Lists the files of a Git working tree that tasks receive: tracked files, and untracked files that are not ignored."""

from __future__ import annotations

import errno
import os
import stat
import unicodedata
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from pistage.file_status import is_dir, is_symlink, proves_absence
from pistage.value import Frozen

#: File modes in Git's notation.
REGULAR = "100644"
EXECUTABLE = "100755"
LINK = "120000"
SUBMODULE = "160000"
_TARGET_BYTES_MAX: Final = 4095
# The Git command that prints a boolean setting, or "true" if it is not set.
_BOOLEAN: Final = ("config", "--default=true", "--get", "--bool")


class TreeListing(Frozen):
    """The paths in a Git working tree, grouped by how Git treats them.

    `modes` maps each tracked path to its file mode in Git's index. `others` has the untracked files, and `nested` has
    the nested repositories. Both exclude ignored paths.

    Git does not check the files in `sparse` and `assumed` for changes, because of a sparse checkout and the
    assume-unchanged flag respectively.

    `has_modes` is false if the file system has no file modes, and `has_links` is false if it has no symbolic links, as
    on a Windows drive. Git then takes the missing information from its index.
    """

    modes: Mapping[str, str]
    others: frozenset[str]
    nested: frozenset[str]
    sparse: frozenset[str]
    assumed: frozenset[str]
    has_modes: bool
    has_links: bool


class WorkingFile(NamedTuple):
    """An entry of a working tree: a file, a symbolic link with its `target`, or the directory of a submodule."""

    path: str
    mode: str
    target: bytes = b""


async def list_tree(git: Callable[..., Awaitable[bytes]]) -> TreeListing:
    """List the tracked and untracked files of a working tree. `git` runs a Git command in that tree."""
    # The tag of a file is H if it is ordinary, and S if a sparse checkout skips it. The tag is lowercase if the file is
    # marked assume-unchanged. Git lists a nested repository as an untracked path that ends with a slash.
    tracked = [_tag_mode_and_path(row) for row in _rows(await git("ls-files", "-z", "-v", "--stage"))]
    others = _rows(await git("ls-files", "-z", "--others", "--exclude-standard"))
    return TreeListing(
        modes={path: mode for _, mode, path in tracked},
        others=frozenset(path for path in others if not path.endswith("/")),
        nested=frozenset(path for path in others if path.endswith("/")),
        sparse=frozenset(path for tag, _, path in tracked if tag in {"S", "s"}),
        assumed=frozenset(path for tag, _, path in tracked if tag in {"h", "s"}),
        has_modes=(await git(*_BOOLEAN, "core.fileMode")).strip() == b"true",
        has_links=(await git(*_BOOLEAN, "core.symlinks")).strip() == b"true",
    )


def working_files(top: Path, listed: TreeListing) -> Iterator[WorkingFile]:
    """Yield the files of a Git working tree that exist on disk, sorted by path.

    `top` is the tree's root directory, and `listed` is Git's list of the tracked and untracked files. A path is skipped
    if one of its parent directories is a symbolic link.

    This function does blocking I/O and may raise `OSError`.
    """
    directories = {"": True}  # whether a path is a directory that is reached without a symbolic link; "" is `top`

    def is_directory(path: str) -> bool:
        if path not in directories:
            is_reached = is_directory(path.rpartition("/")[0])
            directories[path] = is_reached and not is_symlink(top / path) and is_dir(top / path)
        return directories[path]

    for path in sorted(listed.modes.keys() | listed.others):
        if not is_directory(path.rpartition("/")[0]):
            continue
        try:
            mode = os.lstat(f"{top}/{path}").st_mode  # building a Path would take longer than the system call
        except OSError as error:
            # Git may track a name that is too long for this file system.
            if proves_absence(error) or error.errno == errno.ENAMETOOLONG:
                continue
            raise  # the file may exist, so leaving it out would give an incomplete tree
        staged = listed.modes.get(path)  # the mode in Git's index; None for an untracked file
        if stat.S_ISLNK(mode):
            yield WorkingFile(path, LINK, os.readlink(os.fsencode(top / path)))  # noqa: PTH115 - exact target
        elif stat.S_ISREG(mode) and staged == LINK and not listed.has_links:
            # On a file system without symbolic links, Git writes a link as a regular file that contains the target.
            yield WorkingFile(path, LINK, (top / path).read_bytes())
        elif stat.S_ISREG(mode):
            is_executable = bool(mode & stat.S_IXUSR) if listed.has_modes else staged == EXECUTABLE
            yield WorkingFile(path, EXECUTABLE if is_executable else REGULAR)
        elif stat.S_ISDIR(mode) and staged == SUBMODULE:
            yield WorkingFile(path, SUBMODULE)


def absent_files(listed: TreeListing, present: Collection[str]) -> list[WorkingFile]:
    """Return the tracked files that are not on disk, but that Git does not take for deleted, as in a sparse checkout.

    `present` has the paths on disk. A file is left out if one of them has taken its place or that of a parent. A link
    has no `target` yet.
    """
    absent = (listed.sparse | listed.assumed).difference(present)
    if not absent:
        return []
    directories = {parent for path in present for parent in _parents_of(path)}
    return [
        WorkingFile(path, listed.modes[path])
        for path in sorted(absent - directories)
        if not any(parent in present for parent in _parents_of(path))
    ]


def flagged_files(listed: TreeListing, present: Iterable[WorkingFile]) -> frozenset[str]:
    """Return the regular files on disk whose edits Git overlooks, for the flag assume-unchanged or skip-worktree."""
    flagged = listed.sparse | listed.assumed
    regular = {REGULAR, EXECUTABLE}
    # A path that is a regular file on disk may still be a link or a submodule in the index.
    return frozenset(path for path, mode, _ in present if path in flagged and {mode, listed.modes[path]} <= regular)


def is_link_target(target: bytes) -> bool:
    """Return whether a symbolic link can have this target."""
    return 0 < len(target) <= _TARGET_BYTES_MAX and b"\0" not in target


def colliding_paths(top: Path, paths: Iterable[str]) -> list[str]:
    """Return those of `paths` under `top` that are the same file as another one with a similar name.

    By default, macOS ignores case and Unicode normalization, so that `README` and `readme` are one file.
    """
    alike: defaultdict[str, list[str]] = defaultdict(list)
    for path in paths:
        alike[unicodedata.normalize("NFD", path).casefold()].append(path)
    by_name_and_inode: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
    for folded, group in alike.items():
        if len(group) == 1:
            continue
        for path in group:
            with suppress(OSError):
                status = (top / path).lstat()
                if not stat.S_ISDIR(status.st_mode):
                    by_name_and_inode[folded, status.st_ino].append(path)
    collisions = [group for group in by_name_and_inode.values() if len(group) > 1]
    return sorted(path for group in collisions for path in group)


def _parents_of(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _tag_mode_and_path(row: str) -> tuple[str, str, str]:
    """Parse a row of `git ls-files -v --stage`, which is "TAG MODE OBJECT STAGE", a tab, and the path."""
    details, path = row.split("\t", 1)
    tag, mode, *_ = details.split()
    return tag, mode, path


def _rows(listed: bytes) -> list[str]:
    """Split Git's output for `-z`, in which each row ends with a NUL byte."""
    return os.fsdecode(listed).split("\0")[:-1]
