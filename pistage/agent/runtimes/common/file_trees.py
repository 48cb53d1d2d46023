"""The `FileTree` interface, through which the agent lists, reads and writes a step's files on any runtime."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from pistage.core.paths.display import display_path as display_path  # noqa: PLC0414 - used with the names here
from pistage.core.paths.selection import Selection
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, FileKind

#: A chunk of content: either bytes, or a local file that contains them.
ContentChunk = bytes | bytearray | Path
#: File contents, read in chunks.
Contents = AsyncGenerator[bytes | bytearray]


class FoundFiles(Frozen):
    """The result of searching a directory tree for files that match path patterns.

    `entries` lists the matching files, directories and links, with each directory before the files inside. `others`
    lists the paths of special files, such as pipes.
    """

    entries: Sequence[BundleEntry]
    others: Sequence[str] = ()


class ReadableFiles(Protocol):
    """The source of the contents of an upload."""

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Read `files` one after another, and yield their bytes as one stream, cut into chunks of the sizes in
        `lengths`.

        Raises FileChangedError if a file has changed since it was listed. The exception is a file whose entry is marked
        `is_growing`: it may change as long as it does not shrink.
        """


class FileTree(ReadableFiles, Protocol):
    """Access to the files of a workspace, or to the whole file system that a step sees.

    Paths are relative to the tree's root, and symbolic links are never followed. All methods raise ExecutionError.
    """

    #: The absolute paths under which steps see the root of the tree.
    names: Sequence[str]
    #: Whether `write` may leave existing files as they are, because other programs share them.
    keeps_files: bool

    async def home(self) -> str:
        """Return the absolute path of the home directory of the step's user."""

    async def find(self, selection: Selection) -> FoundFiles:
        """List the files, directories and links that match the path patterns in `selection`."""

    async def fingerprint(self, selection: Selection) -> str:
        """Return the hash that `fingerprint_of` would compute from the result of `find`, but possibly much faster."""

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        """Return the metadata of the file, directory or link at each of `paths`.

        The contents of directories are not listed.
        """

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Create files, directories and links owned by the step's user, replacing existing ones.

        `contents` yields the concatenated contents of the files.
        """


def fingerprint_of(entries: Iterable[BundleEntry]) -> str:
    """Hash the paths, modes, sizes and times of files, and the targets of links. Directories are ignored.

    If an entry has an `inode`, the file's change time (ctime) is hashed too. That reveals an edit that keeps both the
    size and the modification time.
    """
    lines = []
    for entry in entries:
        if entry.kind is FileKind.LINK:
            lines.append(f"{entry.path}\0\0{entry.target}")
        elif entry.kind is not FileKind.DIRECTORY:
            # A file's line has its path, a NUL byte, and then its mode, size and modification time in hexadecimal.
            seconds, nanoseconds = divmod(entry.mtime_ns, 1_000_000_000)
            line = "%s\0%03x %x %x %x" % (entry.path, entry.mode, entry.size, seconds, nanoseconds)  # noqa: UP031 - faster
            if entry.inode:
                line += f" {entry.inode.ctime_s:x},{entry.inode.ctime_fraction_ns:x}"
            lines.append(line)
    return fingerprint_of_lines(lines)


def fingerprint_of_lines(lines: Iterable[str]) -> str:
    """Hash one line for each file, in any order."""
    return hashlib.sha256("\0".join(sorted(lines)).encode("utf-8", "surrogateescape")).hexdigest()


def path_sort_key(path: str) -> str:
    """Return a sort key that puts each directory directly before its contents."""
    return path.replace("/", "\0")
