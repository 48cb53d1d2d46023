"""Bind mount checks: which host paths a container may mount, and opening them without following symbolic links."""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.agent.runtimes.common.contract import SETS_BIND_PATHS, refused

_SOCKETS: Final = frozenset({"docker.sock", "podman.sock", "containerd.sock"})
_WITHOUT_ENGINE: Final = "a 'build' step builds images, and 'docker: true' gives a task a private engine"


def allowed_bind(source: str, roots: Iterable[str]) -> tuple[str, str]:
    """Check that a task may bind-mount the host path `source`, which must be under one of the allowed directories
    `roots`.

    Return that directory and the normalized path. Raises ExecutionError `refused` if the mount is not allowed.
    """
    path = posixpath.normpath(source)
    root = next((root for root in roots if _is_within(path, root)), None)
    if posixpath.basename(path) in _SOCKETS:
        raise refused(f"{source} gives access to the whole machine, so steps cannot mount it: {_WITHOUT_ENGINE}")
    if not path.startswith("/") or root is None:
        raise refused(
            f"{source} on the host may not be mounted by tasks: list it, or a directory above it, in bind_paths of the"
            f" agent ({SETS_BIND_PATHS})"
        )
    return root, path


def open_bind(root: str, path: str, source: str) -> int:
    """Open the host `path` of a bind mount without following symlinks, and return the file descriptor.

    `path` must be under the allowed directory `root`. `source` is the path as the task wrote it, for error messages.
    Raises ExecutionError `refused` unless `path` is a directory or a regular file.
    """
    descriptor = _open_beneath(root, posixpath.relpath(path, root), source)
    if stat.S_IFMT(os.fstat(descriptor).st_mode) not in {stat.S_IFDIR, stat.S_IFREG}:
        os.close(descriptor)
        raise refused(f"{source} is neither a directory nor a file: sockets and devices cannot be mounted")
    return descriptor


def refuse_engine_socket(descriptor: int, source: str, socket_path: str) -> None:
    """Reject a bind mount of a directory that contains the container engine's socket, which gives access to the whole
    machine.

    `descriptor` is the opened directory, and `source` is its name in the message. Raises ExecutionError `refused`.
    """
    if contains(descriptor, Path(socket_path)):
        raise refused(f"{source} contains the engine's own socket, which gives access to the whole machine")


def contains(descriptor: int, path: Path) -> bool:
    """Return whether `path` is inside the open directory `descriptor`, at any depth.

    Inodes are compared instead of names, because a directory can be renamed.
    """
    opened = os.fstat(descriptor)
    above = Path(os.path.realpath(path)).parents
    return any(os.path.exists(one) and os.path.samestat(opened, one.stat()) for one in above)  # noqa: PTH110 - never raises


def _open_beneath(root: str, below: str, source: str) -> int:
    """Open the relative path `below` under `root` without following symbolic links.

    Links in `root` itself are followed, because the administrator configured it.
    """
    flags = platforms.O_REFERENCE | os.O_CLOEXEC
    try:
        descriptor = os.open(root, flags)  # `--mount` may name a single file
        parts = [] if below == "." else below.split("/")
        for part in parts:
            parent = descriptor
            try:
                descriptor = os.open(part, flags | os.O_NOFOLLOW, dir_fd=parent)
            finally:
                os.close(parent)
            # Linux opens the link itself, so it is rejected here for every path component. macOS fails to open it.
            if stat.S_ISLNK(os.fstat(descriptor).st_mode):
                os.close(descriptor)
                raise refused(f"{source} leads through a symbolic link ({part}), which is not followed")
    except OSError as error:
        raise refused(f"{source} cannot be mounted: {error.strerror}") from None
    return descriptor


def _is_within(path: str, root: str) -> bool:
    return path == root or path.startswith(root.rstrip("/") + "/")
