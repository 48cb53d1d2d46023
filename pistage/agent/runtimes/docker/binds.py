"""Bind mounts: which host directories a task may mount, and how a path is fixed between check and mount.

A task that can write next to a directory could replace it with a link after the check. So the path is opened component
by component without following links. What was opened is then mounted at a path of the agent's own, which is passed to
the engine. If the agent cannot mount because it is not root, only the allowed directories themselves can be bound,
since no task can change their names.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from pistage.agent.runtimes.common.binds import allowed_bind, open_bind, refuse_engine_socket
from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.docker import mounts
from pistage.core import ids
from pistage.value import Frozen


class _BindRequest(Frozen):
    """A requested bind: `source` as written, `path` normalised, and `root`, the allowed directory above it."""

    attempt_id: str
    source: str
    root: str
    path: str
    is_read_only: bool


class BindPolicy:
    """Checks bind mounts against the configured directories, and keeps the mounts that fix their paths."""

    def __init__(
        self,
        allowed: Sequence[str],
        pins: Path,
        engine_socket: str | None,
        opened: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._allowed = [posixpath.normpath(path) for path in allowed]
        self._opened = opened  # more such directories, which change
        self._pins = pins
        self._engine_socket = engine_socket
        self.engine_closes_below = False  # whether the engine makes read-only binds read-only recursively

    def pin(self, attempt_id: str, source: str, *, is_read_only: bool = False) -> str:
        """A path that the engine can mount for `source`; ExecutionError `refused` if the policy forbids it."""
        root, path = allowed_bind(source, [*self._allowed, *self._opened()])
        if self._engine_socket is None:
            raise refused("the engine is on another machine, whose directories this agent cannot check")
        wish = _BindRequest(attempt_id=attempt_id, source=source, root=root, path=path, is_read_only=is_read_only)
        home = self._home()
        try:
            return mounts.as_seen_from(self._engine_socket, lambda: self._pinned(wish, home))
        except OSError as error:
            if path == root and mounts.is_given(Path(path)):
                return path
            cause = f"the engine sees other directories than this agent, and they are out of reach ({error.strerror})"
            raise refused(f"{source} cannot be mounted: {cause}") from None

    def _home(self) -> tuple[int, int] | None:
        """The identity (device, inode) of the directory with the mounts, whatever its name."""
        try:
            known = self._pins.parent.stat()
        except OSError:
            return None
        return known.st_dev, known.st_ino

    def _pinned(self, wish: _BindRequest, home: tuple[int, int] | None) -> str:
        """As `pin`, in the engine's mount namespace; `home` identifies the agent's directory of mounts."""
        descriptor = open_bind(wish.root, wish.path, wish.source)
        try:
            refuse_engine_socket(descriptor, wish.source, self._engine_socket or "")
            is_open_below = wish.is_read_only and not self.engine_closes_below and any(mounts.below(Path(wish.path)))
            if wish.path == wish.root and not is_open_below:
                return str(Path(f"/proc/self/fd/{descriptor}").readlink())
            if self._home() != home:
                where = self._pins.parent
                raise refused(f"{wish.source} cannot be mounted safely: the engine cannot see {where}; check data_dir")
            return self._mount(descriptor, wish)
        finally:
            os.close(descriptor)

    def _mount(self, descriptor: int, wish: _BindRequest) -> str:
        assert ids.is_id(wish.attempt_id), "the directory is named by an id of ours"
        directory = self._pins / wish.attempt_id
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        target = directory / str(len(list(directory.iterdir())))
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            target.mkdir()
        else:
            target.touch()
        try:
            mounts.bind(descriptor, target)
            if wish.is_read_only:
                mounts.close_for_writing(target)
        except OSError as error:
            hint = "bind the directory of bind_paths itself instead"
            raise refused(f"{wish.source} cannot be mounted safely ({error.strerror}): {hint}") from None
        return str(target)

    def unpin(self, attempt_id: str) -> None:
        """Remove the attempt's mounts: its containers have theirs, or are gone."""
        if (self._pins / attempt_id).is_dir():
            with contextlib.suppress(OSError):  # the engine is gone; the next sweep removes them
                mounts.as_seen_from(self._engine_socket, lambda: self._let_go(self._pins / attempt_id))

    def _let_go(self, directory: Path) -> None:
        for target in directory.iterdir():
            mounts.release(target)
            # Only empty targets are removed: if still mounted, nothing beneath may be touched.
            with contextlib.suppress(OSError):
                target.rmdir() if target.is_dir() else _remove_empty(target)
        with contextlib.suppress(OSError):
            directory.rmdir()

    def sweep(self, attempts: Collection[str]) -> None:
        """Remove mounts of attempts that no longer exist."""
        if self._pins.is_dir():
            for directory in list(self._pins.iterdir()):
                if ids.is_id(directory.name) and directory.name not in attempts:
                    self.unpin(directory.name)


def _remove_empty(file: Path) -> None:
    if file.stat().st_size == 0:
        file.unlink()
