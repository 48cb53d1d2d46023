"""The `FileTree` implementation for local directories, used by the `sandbox` and `host` runtimes."""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import refuse_too_many
from pistage.agent.runtimes.common.file_trees import ContentChunk, Contents, FoundFiles, fingerprint_of, path_sort_key
from pistage.agent.runtimes.process.directory_contents import ContentReader, ContentWriter
from pistage.agent.runtimes.process.open_directories import MappedDirectory, OpenDirectories, translate_read_errors
from pistage.background import run_in_thread
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry, FileKind, Inode

_KINDS: Final = {stat.S_IFREG: FileKind.FILE, stat.S_IFDIR: FileKind.DIRECTORY, stat.S_IFLNK: FileKind.LINK}


class DirectoryTree:
    """Lists, reads and writes a step's files in local directories. Implements `FileTree`.

    Each item of `places` maps a path that the step sees to a local directory, like a mount. If several mapped paths are
    prefixes of a file's path, the longest prefix wins.
    """

    def __init__(self, places: Sequence[MappedDirectory], *, names: Sequence[str], home: str) -> None:
        self._places = sorted(places, key=lambda place: -len(place.path))
        self._home = home
        self.names = names
        self.keeps_files = any(place.is_shared for place in places)

    async def home(self) -> str:
        return self._home

    async def find(self, selection: Selection) -> FoundFiles:
        return await run_in_thread(self._find, selection)

    def _find(self, selection: Selection) -> FoundFiles:
        entries: list[BundleEntry] = []
        special_paths: list[str] = []
        with OpenDirectories(self._places) as directories:
            for found in _walk(directories, selection):
                if isinstance(found, str):
                    special_paths.append(found)
                else:
                    entries.append(found)
                refuse_too_many(len(entries))
        return FoundFiles(
            entries=sorted(entries, key=lambda entry: path_sort_key(entry.path)), others=sorted(special_paths)
        )

    async def fingerprint(self, selection: Selection) -> str:
        return await run_in_thread(fingerprint_of, (await self.find(selection)).entries)

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        return await run_in_thread(self._look_at, paths)

    def _look_at(self, paths: Sequence[str]) -> list[BundleEntry]:
        with OpenDirectories(self._places) as directories:
            found = [_entry_at(directories, path) for path in paths]
        return [entry for entry in found if isinstance(entry, BundleEntry)]

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        reader = ContentReader(self._places, files)
        try:
            for length in lengths:
                yield await run_in_thread(reader.next, length)
        finally:
            reader.close()

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        writer = ContentWriter(self._places, entries)
        try:
            async for piece in contents:
                await run_in_thread(writer.take, piece)
            await run_in_thread(writer.finish)
        finally:
            writer.close()


def _walk(directories: OpenDirectories, selection: Selection) -> Iterator[BundleEntry | str]:
    """Walk the local directories, and yield an entry for each file, directory or link that matches `selection`.

    For a special file that cannot be stored, such as a socket, yield its path as a string instead.

    `selection.takes` says whether a path is selected. `selection.enters` says whether a directory may contain selected
    paths, and must therefore be scanned.
    """
    waiting = []
    for root in selection.roots:
        found = _entry_at(directories, root)
        is_top_directory = root == ""  # it is searched, but has no entry of its own
        if found is not None and not is_top_directory and selection.takes(root):
            yield found
        if isinstance(found, BundleEntry) and found.kind is FileKind.DIRECTORY and selection.enters(root):
            waiting.append(root)
    while waiting:
        directory = waiting.pop()
        with suppress(FileNotFoundError, NotADirectoryError), translate_read_errors(directory):
            # `above` opens a path's parent, and the parent of `directory/.` is the directory itself.
            opened, _ = directories.above(f"{directory}/." if directory else ".")
            with os.scandir(opened) as names:
                for one in names:
                    path = f"{directory}/{one.name}" if directory else one.name
                    found = _entry(path, opened, one.name, one.stat(follow_symlinks=False))
                    if selection.takes(path):
                        yield found
                    if one.is_dir(follow_symlinks=False) and selection.enters(path):
                        waiting.append(path)


def _entry_at(directories: OpenDirectories, path: str) -> BundleEntry | str | None:
    """Return the entry for `path`, or the path itself for a special file, or None if nothing is there."""
    with suppress(FileNotFoundError, NotADirectoryError), translate_read_errors(path):
        parent_fd, name = directories.above(path)
        # Links are followed only in directories that are shared with the machine, where a home directory may be a link.
        status = os.stat(name, dir_fd=parent_fd, follow_symlinks=directories.are_shared)
        return _entry(path, parent_fd, name, status)
    return None


def _entry(path: str, parent_fd: int, name: str, status: os.stat_result) -> BundleEntry | str:
    kind = _KINDS.get(stat.S_IFMT(status.st_mode))
    if kind is None:
        return path  # a special file
    ctime_s, ctime_fraction_ns = divmod(status.st_ctime_ns, 10**9)
    return BundleEntry(
        path=path,
        kind=kind,
        mode=stat.S_IMODE(status.st_mode),
        mtime_ns=status.st_mtime_ns,
        size=status.st_size if kind is FileKind.FILE else 0,
        target=os.readlink(name, dir_fd=parent_fd) if kind is FileKind.LINK else "",
        inode=Inode(status.st_ino, status.st_uid, status.st_gid, ctime_s, ctime_fraction_ns),
    )
