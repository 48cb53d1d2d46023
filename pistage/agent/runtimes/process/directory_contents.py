"""Streams file contents from and into local directories, as one concatenated byte sequence."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import FileChangedError
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.process.open_directories import DIRECTORY, MappedDirectory, OpenDirectories, failure_of
from pistage.core import limits
from pistage.wire.bundles import BundleEntry, FileKind

_FILE: Final = os.O_NOFOLLOW | os.O_CLOEXEC
_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _FILE
_COPIED_BYTES_MIN: Final = 32 * limits.KIB  # the smallest range that is copied in the kernel
_NOT_OPEN: Final = -1  # stands for the file descriptor while no file is open
#: Takes an offset and a byte count within a chunk, writes those bytes, and returns the number written.
_Write = Callable[[int, int], int]


class _OpenFile:
    """Base class for reading or writing the files of a directory tree in turn.

    Only one file is open at a time. The descriptors of its parent directories stay open from one file to the next.
    """

    def __init__(self, directories: OpenDirectories) -> None:
        self._directories = directories
        self._descriptor = _NOT_OPEN

    def _close_file(self) -> None:
        if self._descriptor != _NOT_OPEN:
            os.close(self._descriptor)
            self._descriptor = _NOT_OPEN

    def close(self) -> None:
        """Close the file that is being read or written, and the descriptors of its parent directories."""
        self._close_file()
        self._directories.close()


class ContentReader(_OpenFile):
    """Reads the concatenated contents of local files, and detects files that change meanwhile."""

    def __init__(self, places: Sequence[MappedDirectory], files: Sequence[BundleEntry]) -> None:
        super().__init__(OpenDirectories(places))
        self._files = (file for file in files if file.size)
        self._file: BundleEntry | None = None
        self._bytes_left = 0

    def next(self, length: int) -> bytearray:
        """Read the next `length` bytes. Raises FileChangedError if a file changed after it was listed."""
        data = bytearray(length)
        at = 0
        with memoryview(data) as view:
            while at < length:
                if self._file is None:
                    self._open(next(self._files))
                at += self._take(view[at : at + self._bytes_left])
        return data

    def _open(self, file: BundleEntry) -> None:
        self._file = file
        self._bytes_left = file.size
        try:
            parent_fd, name = self._directories.above(file.path)
            self._descriptor = os.open(name, os.O_RDONLY | os.O_NONBLOCK | _FILE, dir_fd=parent_fd)
        except FileNotFoundError:
            raise FileChangedError(file.path) from None
        except OSError as error:
            raise failure_of(file.path, "read", error) from None
        self._check(file)

    def _take(self, buffer: memoryview) -> int:
        """Read from the open file into `buffer`, and return the byte count. At its end, check and close the file."""
        assert self._file is not None
        try:
            count = os.readv(self._descriptor, [buffer])
        except OSError as error:
            raise failure_of(self._file.path, "read", error) from None
        if not count:
            raise FileChangedError(self._file.path)
        self._bytes_left -= count
        if not self._bytes_left:
            self._check(self._file)
            self._file = None
            self._close_file()
        return count

    def _check(self, file: BundleEntry) -> None:
        status = os.fstat(self._descriptor)
        is_same = (status.st_size, status.st_mtime_ns) == (file.size, file.mtime_ns)
        has_grown = file.is_growing and status.st_size >= file.size
        if not (is_same or has_grown) or not stat.S_ISREG(status.st_mode):
            raise FileChangedError(file.path)


class ContentWriter(_OpenFile):
    """Creates local files, directories and links from a list of entries, as their contents arrive.

    Existing files are replaced, except in a "shared" directory, which other users of the machine use too. There, only
    missing files are written.
    """

    def __init__(self, places: Sequence[MappedDirectory], entries: Sequence[BundleEntry]) -> None:
        super().__init__(OpenDirectories(places, makes=True))
        self._entries = iter(entries)
        self._created_directories: list[BundleEntry] = []  # directories, whose modes and times are set last
        self._file: BundleEntry | None = None
        self._bytes_left = 0

    def take(self, piece: ContentChunk) -> None:
        """Write the next chunk of data to the files that are being created.

        The data is the contents of all the files, concatenated in order, so one chunk may span several files. A
        chunk is either the bytes themselves or the path of a cached block that holds them.
        """
        if isinstance(piece, Path):
            self._take_cached_block(piece)
            return
        with memoryview(piece) as view:
            self._take(len(piece), lambda at, count: os.write(self._descriptor, view[at : at + count]))

    def _take_cached_block(self, piece: Path) -> None:
        try:
            source = os.open(piece, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:  # the cached block was evicted meanwhile
            raise failure_of(str(piece), "read", error) from None
        try:
            self._take(os.fstat(source).st_size, lambda at, count: _copy_range(source, self._descriptor, at, count))
        finally:
            os.close(source)

    def _take(self, length: int, write: _Write) -> None:
        """Distribute a chunk of `length` bytes over the next files. `write` writes a part of it to the open file."""
        at = 0
        while at < length:
            if not self._bytes_left:
                self._open_next()
            assert self._file is not None, "there are more contents than files"
            try:
                count = write(at, min(self._bytes_left, length - at))
            except OSError as error:
                raise failure_of(self._file.path, "written", error) from None
            at += count
            self._bytes_left -= count
            if not self._bytes_left:
                self._end_file(self._file)

    def finish(self) -> None:
        """Finish writing the tree: create any remaining directories, links and empty files, then set the directories'
        modes and times.
        """
        self._open_next()
        assert self._file is None, "a file has no contents"
        for entry in reversed(self._created_directories):
            with self._writing(entry) as (parent_fd, name):
                self._descriptor = os.open(name, DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
                self._end_file(entry)

    def _open_next(self) -> None:
        """Advance to the next non-empty file in the list of entries, and open that file for writing.

        Directories, links and empty files that precede that file are created along the way.
        """
        self._file = None
        for entry in self._entries:
            with self._writing(entry) as (parent_fd, name):
                replaces = not self._directories.are_shared
                match entry.kind:
                    case FileKind.DIRECTORY:
                        is_new = _ensure_directory(name, parent_fd, replaces=replaces)
                        if is_new or replaces:
                            self._created_directories.append(entry)
                    case FileKind.LINK:
                        _link(entry, name, parent_fd, replaces=replaces)
                    case FileKind.FILE:
                        self._descriptor = _create_file(name, parent_fd, replaces=replaces)
                        if entry.size:
                            self._file = entry
                            self._bytes_left = entry.size
                            return
                        self._end_file(entry)

    @contextmanager
    def _writing(self, entry: BundleEntry) -> Iterator[tuple[int, str]]:
        try:
            yield self._directories.above(entry.path)
        except OSError as error:
            raise failure_of(entry.path, "written", error) from None

    def _end_file(self, entry: BundleEntry) -> None:
        # For an existing file in a shared directory, `_create_file` has opened /dev/null, which must not be changed.
        is_null_device = self._directories.are_shared and stat.S_ISCHR(os.fstat(self._descriptor).st_mode)
        if not is_null_device:
            os.fchmod(self._descriptor, entry.mode & 0o777)
            os.utime(self._descriptor, ns=(entry.mtime_ns, entry.mtime_ns))
        self._close_file()


def _ensure_directory(name: str, parent_fd: int, *, replaces: bool) -> bool:
    """Create a directory unless one exists, and return whether it was created.

    A file or link of that name is replaced if `replaces` is set, and left alone otherwise.
    """
    try:
        os.mkdir(name, 0o700, dir_fd=parent_fd)
    except FileExistsError:
        if not replaces or stat.S_ISDIR(os.stat(name, dir_fd=parent_fd, follow_symlinks=False).st_mode):
            return False
        _unlink_if_present(name, parent_fd)
        os.mkdir(name, 0o700, dir_fd=parent_fd)
    return True


def _link(link: BundleEntry, name: str, parent_fd: int, *, replaces: bool) -> None:
    try:
        os.symlink(link.target, name, dir_fd=parent_fd)
    except FileExistsError:
        if not replaces:
            return
        _unlink_if_present(name, parent_fd)
        os.symlink(link.target, name, dir_fd=parent_fd)
    os.utime(name, ns=(link.mtime_ns, link.mtime_ns), dir_fd=parent_fd, follow_symlinks=False)


def _create_file(name: str, parent_fd: int, *, replaces: bool) -> int:
    """Create the file `name` in the open directory `parent_fd`, and return a descriptor for writing.

    If the file exists and `replaces` is True, the old file is unlinked instead of overwritten, so its open handles and
    hard links are unaffected. If the file exists and `replaces` is False, /dev/null is opened instead, so that the new
    content is discarded.
    """
    try:
        return os.open(name, _NEW, 0o600, dir_fd=parent_fd)
    except FileExistsError:
        if not replaces:
            return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
        _unlink_if_present(name, parent_fd)
        return os.open(name, _NEW, 0o600, dir_fd=parent_fd)


def _unlink_if_present(name: str, parent_fd: int) -> None:
    """Delete the file `name` from the open directory `parent_fd`, if present, to make way for a new file."""
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=parent_fd)


def _copy_range(source: int, target: int, at: int, count: int) -> int:
    """Copy bytes between files. Large ranges are copied in the kernel, which may share disk blocks."""
    if count < _COPIED_BYTES_MIN:
        return os.write(target, os.pread(source, count, at))
    if hasattr(os, "copy_file_range"):  # missing in conda-forge's Python
        try:
            return os.copy_file_range(source, target, count, at)
        except OSError as error:
            if error.errno not in {errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP}:
                raise
    return os.sendfile(target, source, at, count)
