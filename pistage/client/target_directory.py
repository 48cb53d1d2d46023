"""The directory that an artifact is extracted into. Its subdirectories are entered without following links."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.platforms import IS_MACOS, macos_file_name, windows_file_name

_IS_LINK: Final = 0x20000000  # the bit of a reparse tag that symbolic links and junctions have
_EXTENDED_PREFIX: Final = "\\\\?\\"


class PosixTarget:
    """Opens each path one component at a time, so that no link can redirect a write, even if it appears meanwhile.

    After `enter`, pass `path_of(name)` with `dir_fd=fd` to the functions of `os`.
    """

    def __init__(self, root: Path) -> None:
        self._root_fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
        self.fd = os.dup(self._root_fd)

    def enter_root(self) -> None:
        previous_fd = self.fd
        self.fd = os.dup(self._root_fd)
        os.close(previous_fd)

    def enter(self, name: str) -> None:
        """Make a subdirectory of the current directory the current one, and create it if it is missing."""
        with suppress(FileExistsError):
            os.mkdir(name, 0o777, dir_fd=self.fd)
        below = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.fd)
        os.close(self.fd)
        self.fd = below

    def valid_name(self, name: str) -> str:
        return macos_file_name(name) if IS_MACOS else name

    def path_of(self, name: str) -> str:
        return name

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._root_fd)


class WindowsTarget:
    """The counterpart of `PosixTarget` for Windows, which cannot open a file relative to a directory.

    It uses full paths, and checks that each directory that it enters is not a link.
    """

    fd = None  # with `dir_fd=None`, the functions of `os` use the full path from `path_of`

    def __init__(self, root: Path) -> None:
        path = str(root.resolve())
        # An extended-length path lifts the limit of 260 characters: C:\dir becomes \\?\C:\dir, and \\host\share becomes
        # \\?\UNC\host\share.
        if Path(path).drive and not path.startswith(_EXTENDED_PREFIX):
            if path.startswith("\\\\"):
                path = "UNC" + path.removeprefix("\\")
            path = _EXTENDED_PREFIX + path
        self._root = self._current = Path(path)

    def enter_root(self) -> None:
        self._current = self._root

    def enter(self, name: str) -> None:
        path = self._current / name
        with suppress(FileExistsError):
            path.mkdir()
        status = path.lstat()
        if not stat.S_ISDIR(status.st_mode) or getattr(status, "st_reparse_tag", 0) & _IS_LINK:
            raise NotADirectoryError(errno.ENOTDIR, f"{name} is a file or a link, not a directory")
        self._current = path

    def valid_name(self, name: str) -> str:
        return windows_file_name(name)

    def path_of(self, name: str) -> str:
        return str(self._current / name)

    def close(self) -> None:
        pass
