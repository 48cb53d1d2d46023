"""Safely removes directory trees that a pipeline could write to, whatever their permissions, depth or links."""

from __future__ import annotations

import contextlib
import os
import secrets
import stat
import time
from pathlib import Path

from pistage import platforms

_PASSES_S = 60.0  # the time limit for all passes over one tree


def remove_tree(root: Path) -> None:
    """Remove a directory tree regardless of its permissions and depth, without following symbolic links.

    Concurrent calls are safe, and errors are ignored. Entries remain if they cannot be removed, if another process
    keeps creating them, or if they are nested too deeply to remove within a minute.
    """
    try:
        top = _opened(root)
    except OSError:
        return
    deadline = time.monotonic() + _PASSES_S
    try:
        with contextlib.suppress(OSError):
            while _remove_level(top) and time.monotonic() < deadline:
                pass
    finally:
        os.close(top)
    with contextlib.suppress(OSError):
        root.rmdir()


def _remove_level(top: int) -> bool:
    """Delete one level of the tree under the open directory `top`, and return whether another pass is needed.

    Files in `top` and its subdirectories are deleted, and directories nested deeper are moved up into `top`. Repeating
    this removes a tree of any depth or path length, using only two descriptors.
    """
    count = 0
    for name in os.listdir(top):
        with contextlib.suppress(OSError):  # cannot be removed, or another call removed it
            if not _try_unlink(name, top):
                count += _empty_into_top(name, top)
                os.rmdir(name, dir_fd=top)
    return count > 0


def _empty_into_top(name: str, top: int) -> int:
    """Empty a directory without recursion, as one stage of deleting a deep tree.

    The directory is `name`, inside the open directory `top`. Files are deleted, and subdirectories are moved up into
    `top`. Return the number of subdirectories that were moved.
    """
    directory: int = _opened(name, top)
    count = 0
    try:
        for below in os.listdir(directory):
            with contextlib.suppress(OSError):
                if not _try_unlink(below, directory):
                    os.close(_opened(below, directory))  # a directory must be writable to be moved
                    os.rename(below, secrets.token_hex(16), src_dir_fd=directory, dst_dir_fd=top)
                    count += 1
    finally:
        os.close(directory)
    return count


def _try_unlink(name: str, directory: int) -> bool:
    """Remove a file and return True, or return False if it is a directory."""
    try:
        os.unlink(name, dir_fd=directory)
    except IsADirectoryError, PermissionError:  # macOS reports a directory as EPERM
        return False
    return True


def _opened(path: Path | str, directory: int | None = None) -> int:
    """Open a directory without following a link, and make it readable and writable for its owner."""
    flags = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    # The directory may be unreadable, so first get a descriptor that only refers to it, and fix its mode through that.
    reference = os.open(path, platforms.O_REFERENCE | flags, dir_fd=directory)
    try:
        if stat.S_IMODE(os.fstat(reference).st_mode) & stat.S_IRWXU != stat.S_IRWXU:
            platforms.chmod_reference(reference, stat.S_IRWXU)
        return os.open(".", os.O_RDONLY | flags, dir_fd=reference)
    finally:
        os.close(reference)
