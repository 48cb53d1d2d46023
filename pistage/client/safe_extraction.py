"""Extracts a downloaded artifact into a directory, with protection against path traversal and symlink attacks.

Every path is opened one component at a time, without following symbolic links. So neither the artifact's paths and
links nor existing files can redirect a write outside the directory.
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
_PERMISSIONS: Final = 0o777  # never apply setuid, setgid or sticky bits from an artifact

Entry = Mapping[str, Any]


class ArtifactExtractor:
    """Extracts a downloaded artifact into the directory `root`, without ever writing outside that directory.

    An artifact's file list arrives in pages. For each page, in order, call `expect` with the page, and then `take` with
    the contents of the listed files. Call `finish` after the last page, and always call `close`. Each file is written
    under a temporary name until it is complete.

    Raises PistageError `storage` if a write fails, and `invalid` for a path outside `root`. Symbolic links that point
    outside `root` are not created, and are listed in `left_out`.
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
        # Directory modes are applied last, because the directories must stay writable until then.
        self._modes: list[tuple[str, int]] = []
        self.left_out: list[str] = []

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
            with _explained(self._root / self._current["path"]):
                written = os.write(self._file, rest[: self._left])
            rest = rest[written:]
            self._left -= written
            if not self._left:
                self._end_file()
                self._begin_next()

    def finish(self) -> None:
        """Create the symbolic links and apply the directory modes. Call this after all files are written."""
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
        """Close all descriptors, and delete a partly written file."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
            with suppress(OSError):
                os.unlink(self._unfinished, dir_fd=self._parent_fd)
        os.close(self._parent_fd)
        os.close(self._root_fd)

    def _begin_next(self) -> None:
        """Advance the extraction to the next file that needs content, and open that file.

        On the way, create directories and empty files, and note symbolic links for later.
        """
        for entry in self._entries:
            path, kind = entry["path"], entry["kind"]
            if not is_clean(path):
                raise PistageError(Code.INVALID, f"the artifact has a file {path!r} outside its directory")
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
        """Open the parent directory of `path` so that the extractor can create the file there.

        Missing directories are created, and symbolic links are not followed. The open directory is stored in
        `_parent_fd`. Return the last component of `path`.
        """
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
            Code.STORAGE,
            f"cannot write {shown}: {error.strerror}",
            hint="choose another directory, or free some disk space",
        ) from None
