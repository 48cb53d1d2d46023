"""Writes downloaded files below one directory, and nowhere else, whatever their paths and links say.

Every path is opened one directory at a time and through no link. So what stands there already leads nothing astray.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from pistage.core.paths.containment import is_clean, stays_inside
from pistage.errors import Code, PistageError

_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW_FILE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
_PERMISSIONS: Final = 0o777  # no set-user-id from others

Entry = Mapping[str, Any]


class PlacedFiles:
    """Takes the entries of an artifact, in the order of the list, then the content of its files. Call `close` at last.

    A file has its name once it is complete. PistageError `storage` if something cannot be written, `invalid` for a path
    that leads out of the directory. Links that lead out of it are not made; `left_out` has them.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        with _explained(root):
            root.mkdir(parents=True, exist_ok=True)
            self._root_fd = os.open(root, _DIRECTORY & ~os.O_NOFOLLOW)
        self._parent, self._parent_fd = "", os.dup(self._root_fd)
        self._unfinished = f".{os.getpid()}.part"
        self._entries: Iterator[Entry] = iter(())
        self._file: int | None = None
        self._current: Entry = {}
        self._left = 0
        self._links: list[tuple[str, str]] = []
        self._modes: list[tuple[str, int]] = []  # of directories, which must be writable until the end
        self.left_out: list[str] = []

    def expect(self, entries: Sequence[Entry]) -> None:
        """The next entries. Their content follows."""
        self._entries = iter(entries)
        self._begin_next()

    def take(self, piece: bytes) -> None:
        """The next bytes of the content of all files."""
        rest = memoryview(piece)
        while rest:
            assert self._file is not None, "there is more content than the files have"
            with _explained(self._root / self._current["path"]):
                written = os.write(self._file, rest[: self._left])
            rest = rest[written:]
            self._left -= written
            if not self._left:
                self._end_file()
                self._begin_next()

    def finish(self) -> None:
        """Make the links and set the modes of directories, once all files are there."""
        for path, target in self._links:
            with _explained(self._root / path):
                name = self._enter(path)
                with suppress(FileNotFoundError):
                    os.unlink(self._unfinished, dir_fd=self._parent_fd)
                os.symlink(target, self._unfinished, dir_fd=self._parent_fd)
                self._rename(name)
        for path, mode in reversed(self._modes):
            with _explained(self._root / path):
                self._enter(f"{path}/.")
                os.fchmod(self._parent_fd, mode & _PERMISSIONS)

    def close(self) -> None:
        """Close the directory. A file that is not complete is removed."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
            with suppress(OSError):
                os.unlink(self._unfinished, dir_fd=self._parent_fd)
        os.close(self._parent_fd)
        os.close(self._root_fd)

    def _begin_next(self) -> None:
        """Make what has no content, up to the next file that has some."""
        for entry in self._entries:
            path, kind = entry["path"], entry["kind"]
            if not is_clean(path):
                raise PistageError(Code.INVALID, f"the artifact has a file {path!r}, which would be outside of it")
            if kind == "directory":
                with _explained(self._root / path):
                    self._enter(f"{path}/.")
                self._modes.append((path, entry["mode"]))
            elif kind == "link" and stays_inside(path, entry["target"]):
                self._links.append((path, entry["target"]))
            elif kind == "link":
                self.left_out.append(f"{path} -> {entry['target']}")
            else:
                self._begin_file(entry)
                if entry["size"]:
                    return
                self._end_file()

    def _begin_file(self, entry: Entry) -> None:
        with _explained(self._root / entry["path"]):
            self._enter(entry["path"])
            self._file = os.open(self._unfinished, _NEW_FILE, 0o600, dir_fd=self._parent_fd)
        self._current, self._left = entry, entry["size"]

    def _end_file(self) -> None:
        assert self._file is not None
        with _explained(self._root / self._current["path"]):
            os.fchmod(self._file, self._current["mode"] & _PERMISSIONS)
            os.close(self._file)
            self._file = None
            self._rename(self._current["path"].rpartition("/")[2])

    def _rename(self, name: str) -> None:
        os.replace(self._unfinished, name, src_dir_fd=self._parent_fd, dst_dir_fd=self._parent_fd)

    def _enter(self, path: str) -> str:
        """Open the directory of a path, making what is missing; returns the name of the path there."""
        parent, _, name = path.rpartition("/")
        if parent != self._parent:
            fd = os.dup(self._root_fd)
            for part in parent.split("/") if parent else ():
                try:
                    with suppress(FileExistsError):
                        os.mkdir(part, 0o777, dir_fd=fd)
                    below = os.open(part, _DIRECTORY, dir_fd=fd)
                finally:
                    os.close(fd)
                fd = below
            os.close(self._parent_fd)
            self._parent, self._parent_fd = parent, fd
        return name


@contextmanager
def _explained(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        shown = os.fsencode(path).decode("utf-8", "replace")
        raise PistageError(
            Code.STORAGE, f"cannot write {shown}: {error.strerror}", hint="give another directory, or make room"
        ) from None
