"""Extracts a downloaded artifact into a directory, with protection against path traversal and symlink attacks.

No path is entered through a symbolic link. So neither the artifact's paths and links nor existing files can redirect a
write outside the directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from pistage.client.target_directory import PosixTarget, WindowsTarget
from pistage.core.paths.containment import is_clean, stays_inside
from pistage.errors import Code, PistageError
from pistage.platforms import O_BINARY

_NEW_FILE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | O_BINARY
_PERMISSIONS: Final = 0o777  # never apply setuid, setgid or sticky bits from an artifact

Entry = Mapping[str, Any]
#: Identifies a file on disk: its device, and its inode number or else its case-folded path.
_Identity = tuple[int, int | str]


class ArtifactExtractor:
    """Extracts a downloaded artifact into the directory `root`, without ever writing outside that directory.

    An artifact's file list arrives in pages. For each page, in order, call `expect` with the page, and then `take` with
    the contents of the listed files. Call `finish` after the last page, and always call `close`. Each file is written
    under a temporary name until it is complete.

    Raises PistageError `storage` if a write fails, and `invalid` for a path outside `root`. Symbolic links that point
    outside `root` are not created, and are listed in `left_out`. On Windows that applies to all links, and modes are
    ignored. Files whose names the file system cannot store or tell apart are listed in `renamed`.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        with _as_storage_error(root):
            root.mkdir(parents=True, exist_ok=True)
            self._target = PosixTarget(root) if hasattr(os, "O_DIRECTORY") else WindowsTarget(root)
        self._is_posix = isinstance(self._target, PosixTarget)
        self._parent = ""  # the current directory's path in the artifact
        self._saved_parent = ""  # its path on disk, with a final slash; this differs if a directory was renamed
        # The files and directories that have been extracted so far. They are tracked so that, on a file system that
        # ignores case, the entry `readme` does not overwrite the entry `README`.
        self._files: set[_Identity | None] = set()
        self._directories: set[_Identity | None] = set()
        self._temporary_name = f".{os.urandom(8).hex()}.part"  # an artifact cannot guess this name
        self._entries: Iterator[Entry] = iter(())
        self._file: int | None = None  # the descriptor of the file being written
        self._current: Entry = {}  # that file's entry
        self._left = 0  # how many bytes that file still needs
        self._links: list[tuple[str, str]] = []  # the path and target of each link that `finish` must create
        # Directory modes are applied last, because the directories must stay writable until then.
        self._modes: list[tuple[str, int]] = []
        self.left_out: list[str] = []
        self.renamed: list[str] = []

    def expect(self, entries: Sequence[Entry]) -> None:
        """Start extracting the next batch of an artifact's files, directories and links.

        The caller must then pass the content of these files to `take`.
        """
        self._entries = iter(entries)
        self._begin_next()

    def take(self, piece: bytes) -> None:
        """Write the next downloaded bytes of an artifact to the files that they belong to.

        An artifact is downloaded as the concatenated contents of all its files, so `piece` may span several files.
        """
        rest = memoryview(piece)
        while rest:
            assert self._file is not None, "the download is longer than the listed files"
            with _as_storage_error(self._root / self._current["path"]):
                written = os.write(self._file, rest[: self._left])
            rest = rest[written:]
            self._left -= written
            if not self._left:
                self._end_file()
                self._begin_next()

    def finish(self) -> None:
        """Create the symbolic links and apply the directory modes. Call this after all files are written."""
        for path, target in self._links:
            with _as_storage_error(self._root / path):
                self._enter(path)
                os.symlink(target, self._clear_temporary_path(), dir_fd=self._target.fd)
                self._rename(path)
        for path, mode in reversed(self._modes):
            with _as_storage_error(self._root / path):
                self._enter(f"{path}/.")
                if self._target.fd is not None:
                    os.fchmod(self._target.fd, mode & _PERMISSIONS)

    def close(self) -> None:
        """Close all descriptors, and delete a partly written file."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
            with suppress(OSError):
                self._clear_temporary_path()
        self._target.close()

    def _begin_next(self) -> None:
        """Advance the extraction to the next file that needs content, and open that file.

        On the way, create directories and empty files, and note symbolic links for later.
        """
        for entry in self._entries:
            path = entry["path"]
            kind = entry["kind"]
            if not is_clean(path):
                raise PistageError(Code.INVALID, f"the artifact has a file {path!r} outside its directory")
            if kind == "directory":
                with _as_storage_error(self._root / path):
                    self._enter(f"{path}/.")
                self._modes.append((path, entry["mode"]))
            elif kind == "link" and self._is_posix and stays_inside(path, entry["target"]):
                self._links.append((path, entry["target"]))
            elif kind == "link":
                self.left_out.append(f"{path} -> {entry['target']}")
            else:
                self._begin_file(entry)
                if entry["size"]:
                    return
                self._end_file()

    def _begin_file(self, entry: Entry) -> None:
        with _as_storage_error(self._root / entry["path"]):
            self._enter(entry["path"])
            self._file = os.open(self._clear_temporary_path(), _NEW_FILE, 0o600, dir_fd=self._target.fd)
        self._current = entry
        self._left = entry["size"]

    def _end_file(self) -> None:
        assert self._file is not None
        with _as_storage_error(self._root / self._current["path"]):
            if self._is_posix:
                os.fchmod(self._file, self._current["mode"] & _PERMISSIONS)
            os.close(self._file)
            self._file = None
            self._rename(self._current["path"])

    def _clear_temporary_path(self) -> str:
        """Delete the temporary file in the current directory, and return its path."""
        path = self._target.path_of(self._temporary_name)
        with suppress(FileNotFoundError):
            os.unlink(path, dir_fd=self._target.fd)
        return path

    def _rename(self, path: str) -> None:
        """Give the temporary file the name of the entry `path`, or a similar name if that is invalid or taken."""
        target = self._target
        name = self._free_name(path.rpartition("/")[2], self._files, self._directories)
        os.replace(
            target.path_of(self._temporary_name), target.path_of(name), src_dir_fd=target.fd, dst_dir_fd=target.fd
        )
        self._files.add(self._identity(name))
        saved = self._saved_parent + name
        if saved != path:
            self.renamed.append(f"{path} -> {saved}")

    def _enter(self, path: str) -> None:
        """Make the parent directory of `path` the target's current directory, and create it if it is missing.

        Pass `DIRECTORY/.` to enter that directory itself.
        """
        parent = path.rpartition("/")[0]
        if parent != self._parent:
            self._target.enter_root()
            self._parent = parent
            self._saved_parent = ""
            for part in filter(None, parent.split("/")):
                name = self._free_name(part, self._files)
                self._target.enter(name)
                self._saved_parent += f"{name}/"
                self._directories.add(self._identity("."))

    def _free_name(self, wanted: str, *taken: set[_Identity | None]) -> str:
        """Return `wanted`, `wanted~2` or the like: a valid name that does not refer to any file in the sets `taken`.

        Only the file system knows which names it treats as equal, such as the file `BUILD` and the directory `build`.
        """
        first = self._target.valid_name(wanted)
        name = first
        number = 1
        while True:
            identity = self._identity(name)
            if not identity or not any(identity in one for one in taken):
                return name
            number += 1
            name = f"{first}~{number}"

    def _identity(self, name: str) -> _Identity | None:
        """Return what identifies a file in the current directory under any of its names, or None if it is missing."""
        try:
            status = os.lstat(self._target.path_of(name), dir_fd=self._target.fd)
        except FileNotFoundError:
            return None
        # Some network shares have no inode numbers.
        if not status.st_ino:
            return status.st_dev, os.path.normpath(self._saved_parent + name).casefold()
        return status.st_dev, status.st_ino


@contextmanager
def _as_storage_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        shown = str(path).encode("utf-8", "surrogateescape").decode("utf-8", "replace")
        raise PistageError(
            Code.STORAGE,
            f"cannot write {shown}: {error.strerror}",
            hint="choose another directory, or free some disk space",
        ) from None
