"""The directory that an artifact is extracted into. Its subdirectories are entered without following links."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.platforms import windows_file_name

_IS_LINK: Final = 0x20000000  # the bit of a reparse tag that symbolic links and junctions have


class PosixTarget:
    """Opens each path one component at a time, so that no link can redirect a write, even if it appears meanwhile.

    After `enter`, pass `path_of(name)` with `dir_fd=fd` to the functions of `os`.
    """

    def __init__(self, root: Path) -> None:
        self._root_fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
        self.fd = os.dup(self._root_fd)

    def enter(self, parts: list[str]) -> None:
        """Make the subdirectory with the path components `parts` the current one, and create it if it is missing."""
        fd = os.dup(self._root_fd)
        for part in parts:
            try:
                with suppress(FileExistsError):
                    os.mkdir(part, 0o777, dir_fd=fd)
                below = os.open(part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            finally:
                os.close(fd)
            fd = below
        os.close(self.fd)
        self.fd = fd

    def valid_name(self, name: str) -> str:
        return name

    def path_of(self, name: str) -> str:
        return name

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._root_fd)


class WindowsTarget:
    """Checks each component of a path instead, because Windows cannot open a file relative to a directory."""

    fd = None

    def __init__(self, root: Path) -> None:
        path = str(root.resolve())
        if Path(path).drive and not path.startswith("\\\\?\\"):  # this prefix lifts the limit of 260 characters
            path = "\\\\?\\" + (f"UNC{path[1:]}" if path.startswith("\\\\") else path)
        self._root = self._current = Path(path)

    def enter(self, parts: list[str]) -> None:
        path = self._root
        for part in parts:
            path /= part
            with suppress(FileExistsError):
                path.mkdir()
            status = path.lstat()
            if not stat.S_ISDIR(status.st_mode) or getattr(status, "st_reparse_tag", 0) & _IS_LINK:
                raise NotADirectoryError(errno.ENOTDIR, f"{part} is a file or a link, not a directory")
        self._current = path

    def valid_name(self, name: str) -> str:
        return windows_file_name(name)

    def path_of(self, name: str) -> str:
        return str(self._current / name)

    def close(self) -> None:
        pass
