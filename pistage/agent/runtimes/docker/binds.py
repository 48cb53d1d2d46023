"""Bind mounts: which host directories a task may mount, and protection against symlink races (TOCTOU).

A task that can write to a directory's parent could replace the directory with a symlink after the check. The path is
therefore opened component by component without following symlinks. The opened directory is then "pinned": mounted at a
path that the agent owns, which is passed to the engine. An agent that is not root, or runs on macOS, cannot mount, so
it can only bind the allowed directories themselves, which no task can rename.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from pistage import platforms
from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.binds import allowed_bind, open_bind, refuse_engine_socket
from pistage.agent.runtimes.common.contract import refused
from pistage.core import ids
from pistage.file_status import is_dir
from pistage.value import Frozen

_BIND_THE_ROOT = "bind the directory of bind_paths itself instead"


class _BindRequest(Frozen):
    """A requested bind mount.

    `source` is the path as written, `path` is its normalized form, and `root` is the allowed directory that contains
    it.
    """

    attempt_id: str
    source: str
    root: str
    path: str
    is_read_only: bool


class BindPolicy:
    """Decides which host paths tasks may bind-mount, and protects the allowed mounts against symlink races.

    A checked directory is first mounted at a path that the agent owns, so that no task can swap it before the container
    engine uses it. That mount, the "pin", is at `<pins>/<attempt id>/<number>`. The "staging directory" is the parent
    of `pins`, and the engine must see the same directory there as the agent.

    `allowed` lists the directories that tasks may mount. `opened` returns further ones, which can change, and by
    default returns none.
    """

    def __init__(
        self,
        allowed: Sequence[str],
        pins: Path,
        engine_socket: str | None,
        opened: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._allowed = [posixpath.normpath(path) for path in allowed]
        self._opened = opened
        self._pins = pins
        self._engine_socket = engine_socket
        self.engine_closes_below = False  # whether the engine applies read-only to submounts too

    def use_engine_socket(self, path: str | None) -> None:
        """Replace the engine's socket, which may be found only after the agent has started."""
        self._engine_socket = path

    def pin(self, attempt_id: str, source: str, *, is_read_only: bool = False) -> str:
        """Check that a task may bind-mount the host path `source`, and return the path to give to the container engine.

        A task cannot swap the returned path for a symbolic link after the check. Raise `ExecutionError` (`refused`) if
        the mount is not allowed.
        """
        root, path = allowed_bind(source, [*self._allowed, *self._opened()])
        if self._engine_socket is None:
            raise refused("the engine is on another machine, whose directories this agent cannot check")
        request = _BindRequest(attempt_id=attempt_id, source=source, root=root, path=path, is_read_only=is_read_only)
        agent_staging = self._staging_identity()
        try:
            return mounts.call_in_engine_namespace(self._engine_socket, lambda: self._pinned(request, agent_staging))
        except OSError as error:
            # An allowed directory itself needs no pin, so it can be used without entering the engine's namespace.
            if path == root and mounts.is_mounted_at_host_path(Path(path)):
                return path
            cause = f"the engine is in another mount namespace, which this agent cannot enter ({error.strerror})"
            raise refused(f"{source} cannot be mounted: {cause}") from None

    def _staging_identity(self) -> tuple[int, int] | None:
        """Return the device and inode of the agent's staging directory for bind mounts.

        Return None if the directory is inaccessible. Comparing the results from two mount namespaces shows whether the
        agent and the container engine see the same directory.
        """
        try:
            known = self._pins.parent.stat()
        except OSError:
            return None
        return known.st_dev, known.st_ino

    def _pinned(self, request: _BindRequest, agent_staging: tuple[int, int] | None) -> str:
        """Check a requested bind mount, and return a source path that no task can replace with a symlink.

        If necessary, the requested path is mounted again under a staging directory that the agent owns. Call this
        method in the container engine's mount namespace. `agent_staging` is the staging directory's device and inode
        in the agent's own namespace, which are used to verify that the engine sees the same directory.
        """
        descriptor = open_bind(request.root, request.path, request.source)
        try:
            refuse_engine_socket(descriptor, request.source, self._engine_socket or "")
            if not platforms.IS_LINUX:
                return _for_virtual_machine(request)
            # Some engines make only the top mount read-only, and leave the mounts below it writable. A pin fixes that.
            has_writable_submounts = (
                request.is_read_only and not self.engine_closes_below and any(mounts.below(Path(request.path)))
            )
            if request.path == request.root and not has_writable_submounts:
                return mounts.path_of(descriptor)
            if self._staging_identity() != agent_staging:
                where = self._pins.parent
                raise refused(
                    f"{request.source} cannot be mounted safely: the engine cannot see {where}; check data_dir"
                )
            return self._mount(descriptor, request)
        finally:
            os.close(descriptor)

    def _mount(self, descriptor: int, request: _BindRequest) -> str:
        """Mount the opened file or directory at a new, numbered path in the attempt's staging directory."""
        assert ids.is_id(request.attempt_id), "the attempt id must be safe as a directory name"
        directory = self._pins / request.attempt_id
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        target = directory / str(len(list(directory.iterdir())))
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            target.mkdir()
        else:
            target.touch()
        try:
            mounts.bind(descriptor, target)
            if request.is_read_only:
                mounts.make_read_only(target)
        except OSError as error:
            raise refused(f"{request.source} cannot be mounted safely ({error.strerror}): {_BIND_THE_ROOT}") from None
        return str(target)

    def unpin(self, attempt_id: str) -> None:
        """Remove the temporary mounts that protected an attempt's bind mounts against symlink races.

        `pin` creates those mounts, and the container engine receives them in place of the original host paths. Call
        this method once the attempt's containers have mounted the paths themselves, or are gone.
        """
        if is_dir(self._pins / attempt_id):
            with contextlib.suppress(OSError):  # the engine is gone; the next sweep removes them
                mounts.call_in_engine_namespace(self._engine_socket, lambda: self._remove_pins(self._pins / attempt_id))

    def _remove_pins(self, directory: Path) -> None:
        for target in directory.iterdir():
            mounts.release(target)
            # Remove only empty targets: if one is still mounted, its contents must not be touched.
            with contextlib.suppress(OSError):
                if is_dir(target):
                    target.rmdir()
                else:
                    _remove_empty(target)
        with contextlib.suppress(OSError):
            directory.rmdir()

    def sweep(self, attempts: Collection[str]) -> None:
        """Remove the temporary mounts that were made to pass host paths to attempts that no longer exist.

        `attempts` contains the ids of the attempts that still exist.
        """
        if is_dir(self._pins):
            for directory in list(self._pins.iterdir()):
                if ids.is_id(directory.name) and directory.name not in attempts:
                    self.unpin(directory.name)


def _for_virtual_machine(request: _BindRequest) -> str:
    if request.path != request.root:
        raise refused(f"{request.source} cannot be mounted safely on macOS: {_BIND_THE_ROOT}")
    return os.path.realpath(request.path)  # /tmp and /var are links on macOS, but directories in the virtual machine


def _remove_empty(file: Path) -> None:
    if file.stat().st_size == 0:
        file.unlink()
