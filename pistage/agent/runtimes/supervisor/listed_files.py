"""Lists and reads a container's files with the supervisor (files.c), so the image needs neither a shell nor tar.

A listing has one record per file, and a single NUL after the last. All numbers are hexadecimal. A record is

    MODE SIZE SECONDS NANOSECONDS,INODE,USER,GROUP,CTIME_SECONDS,CTIME_NANOSECONDS PATH<NUL>

followed by TARGET<NUL> for a symbolic link. The last three digits of MODE are the permissions, and the digit before
them is the type: `81a4` is a regular file with the permissions 0644.

After its output, the supervisor waits for a byte on its stdin. The agent sends a newline once it has read everything.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from functools import partial
from typing import Final, Literal, NamedTuple, Protocol

from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.contract import STDERR, FileChangedError, refuse_too_many
from pistage.agent.runtimes.common.file_trees import Contents, FoundFiles, fingerprint_of_lines, path_sort_key
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind, Inode

#: The file types, by the first of the four hex digits of a mode.
_KINDS: Final = {"8": FileKind.FILE, "4": FileKind.DIRECTORY, "a": FileKind.LINK}
#: A record of `tell_file` in files.c. `findall` returns a tuple of the nine groups, with "" for those that did not
#: match. `++` and `*+` are possessive quantifiers, which never backtrack.
_RECORD: Final = re.compile(
    r"((?:(a)|[0-9b-f])[0-9a-f]*+) "  # mode, and within it is_link: the first digit of a symbolic link
    r"([0-9a-f]++) "  # size
    r"([0-9a-f]++) ([0-9a-f]++)"  # seconds and nanoseconds of the mtime
    r"(?:,((?:[0-9a-f]++,){4}[0-9a-f]++))? "  # inode: INODE to CTIME_NANOSECONDS, which an older supervisor omits
    r"([^\0]*+)\0"  # path
    r"(?(2)([^\0]*+)\0)"  # target, only if is_link has matched
    r"|(.+)",  # or else rest: whatever follows the last complete record
    re.DOTALL,
)
# Indexes into the groups of `_RECORD`.
_MODE_GROUP: Final = 0
_PATH_GROUP: Final = 6
_REST_GROUP: Final = 8
#: A path relative to the tree's root, and the groups of its record. Plain tuples keep large listings fast.
_ListedFile = tuple[str, tuple[str, ...]]
_BATCH_BYTES: Final = 256 * limits.KIB  # a listing is parsed on a thread, in parts of this size
_PATHS_PER_COMMAND: Final = 1_000
_RECORD_BYTES_MAX: Final = 65_536  # more unparsed bytes than this cannot be one incomplete record
_READ_RETRIES: Final = 3  # retries after a file changed while it was read
_GROWING: Final = 1_000_000_000  # sent instead of the mtime's nanoseconds for a file that may grow, as in files.c


class OutputChunkLike(Protocol):
    """A chunk of output from a subcommand of the step supervisor, such as a file listing.

    `stream` is the number of the stream (stdout or stderr) that `data` came from.
    """

    @property
    def stream(self) -> int: ...

    @property
    def data(self) -> bytes: ...


class SupervisorCommandOutput(NamedTuple):
    """A chunk of a supervisor command's output, with its stream number."""

    stream: int
    data: bytes


class SupervisorCommandStreams(Protocol):
    """The stdin and output of a running subcommand of the step supervisor, such as a file listing."""

    async def read_out(self) -> OutputChunkLike | None:
        """Return the command's next output, or None at the end."""

    async def write_in(self, data: bytes) -> None:
        """Write to the command's stdin."""


class ListedTree(ABC):
    """Base class for listing and reading the files in a container, using the step supervisor.

    The class implements the read-only methods of `FileTree`. `top` is the absolute path of the tree's root in the
    container.
    """

    def __init__(self, top: str) -> None:
        self._top = top.rstrip("/")
        self.names: Sequence[str] = (top,)  # the absolute paths under which steps see the root
        self.keeps_files = False  # whether writing may leave existing files alone, because other programs share them

    @abstractmethod
    def listing(self, words: Sequence[str]) -> AbstractAsyncContextManager[SupervisorCommandStreams]:
        """Start listing files in the container, and return a context manager for the stream of results.

        `words` are the arguments for the step supervisor's `list` command. That command is stopped when the `with`
        block exits.
        """

    @abstractmethod
    def reading(self, rows: bytes) -> AbstractAsyncContextManager[SupervisorCommandStreams]:
        """Return a context manager that streams the contents of files in the container.

        The files are read by the step supervisor's `contents` command, which is stopped when the `with` block exits.
        `rows` is the list of files, encoded for that command.
        """

    @abstractmethod
    def broken(self, what: str) -> Exception:
        """Build this runtime's error for a file listing or read in the container that was cut off.

        `what` describes the problem.
        """

    async def find(self, selection: Selection) -> FoundFiles:
        entries: list[BundleEntry] = []
        others: list[str] = []
        async with aclosing(self._list_in_batches("all", selection.roots, selection)) as batches:
            async for batch in batches:
                entries += await run_in_thread(_entries_in, batch)
                others += [path for path, groups in batch if _kind_of(groups[_MODE_GROUP]) is None]
                refuse_too_many(len(entries))
        await run_in_thread(partial(entries.sort, key=lambda entry: path_sort_key(entry.path)))
        return FoundFiles(entries=entries, others=sorted(others))

    async def fingerprint(self, selection: Selection) -> str:
        lines: list[str] = []
        async with aclosing(self._list_in_batches("all", selection.roots, selection)) as batches:
            async for batch in batches:
                lines += await run_in_thread(_fingerprint_lines, batch)
                refuse_too_many(len(lines))
        return await run_in_thread(fingerprint_of_lines, lines)

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        entries: list[BundleEntry] = []
        for at in range(0, len(paths), _PATHS_PER_COMMAND):
            async for batch in self._list_in_batches("these", paths[at : at + _PATHS_PER_COMMAND], None):
                entries += _entries_in(batch)
        return entries

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Yield the contents of `files` as one stream, cut into chunks of the sizes in `lengths`."""
        if not lengths:
            return
        requests = await run_in_thread(b"".join, (self._read_request(file) for file in files if file.size))
        async with self.reading(requests) as stream:
            contents = _ContentsReader(stream, self)
            for length in lengths:
                yield await contents.next(length)
            await stream.write_in(b"\n")

    async def start_of_file(self, name: str, bytes_max: int) -> bytes:
        """Read up to `bytes_max` bytes of a file in this directory. Return b"" if it is not a regular file."""
        found = [one for one in await self.look_at([name]) if one.kind is FileKind.FILE and one.size]
        files = [_first_bytes_of(file, bytes_max) for file in found]
        return b"".join([bytes(piece) async for piece in self.read(files, [one.size for one in files])])

    async def small_files(self, variable: str) -> dict[str, bytes]:
        """Return the files that steps wrote to this directory, such as task outputs, keyed by name.

        Only regular files directly in the directory are read, within the size and count limits of `output_files`.
        `variable` names the directory in error messages, for example PISTAGE_OUTPUTS.
        """
        for _ in range(_READ_RETRIES):
            with suppress(FileChangedError):  # a parallel step is writing there
                return await self._read_small_files(variable)
        return await self._read_small_files(variable)

    async def _read_small_files(self, variable: str) -> dict[str, bytes]:
        found = await self.find(Selection(["*"]))
        files = [one for one in found.entries if one.kind is FileKind.FILE and "/" not in one.path]
        output_files.refuse_if_too_many(len(files), variable)
        bytes_max = output_files.FILE_BYTES_MAX
        non_empty = [_first_bytes_of(file, bytes_max) for file in files if file.size]
        if sum(one.size for one in non_empty) > output_files.TAR_BYTES_MAX:  # as if they came in a tar archive
            raise output_files.too_large(variable)
        contents = [bytes(piece) async for piece in self.read(non_empty, [one.size for one in non_empty])]
        by_name = {one.path: b"" for one in files}
        for file, data in zip(non_empty, contents, strict=True):
            by_name[file.path] = data
        return by_name

    def _read_request(self, file: BundleEntry) -> bytes:
        """Encode a file for the `contents` command, which uses the size and mtime to detect a change.

        Unlike a record of a listing, this is `SIZE SECONDS NANOSECONDS PATH<NUL>`, with decimal numbers.
        """
        seconds, nanoseconds = divmod(file.mtime_ns, 1_000_000_000)
        nanoseconds = _GROWING if file.is_growing else nanoseconds
        return f"{file.size} {seconds} {nanoseconds} {self._top}/{file.path}\0".encode("utf-8", "surrogateescape")

    async def _list_in_batches(
        self, depth: Literal["all", "these"], paths: Iterable[str], selection: Selection | None
    ) -> AsyncGenerator[list[_ListedFile]]:
        """Yield batches of the listed files that `selection` takes, or of all listed files.

        `depth` is "all" to list `paths` and everything below them, or "these" to list only `paths`.
        """
        absolute_paths = [f"{self._top}/{path}".rstrip("/") or "/" for path in paths]
        async with self.listing([depth, *absolute_paths]) as stream:
            unread = bytearray()
            while (message := await stream.read_out()) is not None:
                if message.stream == STDERR:
                    raise self.broken(f"unexpected output: {message.data[:200].decode('utf-8', 'replace')}")
                unread += message.data
                may_be_complete = unread.endswith(b"\0\0")  # the end of a record, and then of the listing
                if len(unread) >= _BATCH_BYTES or may_be_complete:
                    batch, unread = await run_in_thread(self._parse_records, unread, selection)
                    yield batch
                    if len(unread) > _RECORD_BYTES_MAX:
                        break  # the output is not a listing, so fail below
                if unread == b"\0":  # success: all records are parsed, and only the listing's final NUL is left
                    await stream.write_in(b"\n")
                    return
        raise self.broken("the file listing was cut off")

    def _parse_records(self, listed: bytearray, selection: Selection | None) -> tuple[list[_ListedFile], bytearray]:
        """Return the selected files in a part of a listing, and the bytes after its last complete record."""
        records = _RECORD.findall(listed.decode("utf-8", "surrogateescape"))
        rest = records[-1][_REST_GROUP] if records else ""
        if rest:
            records.pop()
        top_length = len(self._top)
        files = [(groups[_PATH_GROUP][top_length:].strip("/"), groups) for groups in records]
        if selection is not None:
            # The tree's root has the relative path "", and is never selected.
            files = [(path, groups) for path, groups in files if path and selection.takes(path)]
        return files, bytearray(rest, "utf-8", "surrogateescape")


def _first_bytes_of(file: BundleEntry, bytes_max: int) -> BundleEntry:
    """Return an entry for reading only the start of a file. With `is_growing`, the file may be longer than `size`."""
    return replace(file, size=min(file.size, bytes_max), is_growing=True)


def _kind_of(mode: str) -> FileKind | None:
    """Return the file type in a hexadecimal mode, or None for a special file."""
    return _KINDS.get(mode[:-3])


def _entries_in(files: Iterable[_ListedFile]) -> list[BundleEntry]:
    """Convert listed files to entries, omitting special files."""
    entries = []
    for path, groups in files:
        mode, _is_link, size, seconds, nanoseconds, inode, _full_path, target, _rest = groups
        kind = _kind_of(mode)
        if kind is None:
            continue
        entry = BundleEntry(
            path=path,
            kind=kind,
            mode=int(mode[-3:], 16),
            mtime_ns=int(seconds, 16) * 1_000_000_000 + int(nanoseconds, 16),
            size=int(size, 16) if kind is FileKind.FILE else 0,
            target=target,
            # A container may have the supervisor of an older agent, which lists no inode.
            inode=Inode(*[int(number, 16) for number in inode.split(",")]) if inode else None,
        )
        entries.append(entry)
    return entries


def _fingerprint_lines(files: Iterable[_ListedFile]) -> list[str]:
    """Return one line for each regular file and link. A hash of these lines shows whether any file has changed.

    The lines must equal those that `fingerprint_of` builds from entries. A link's line has its path and target. A
    file's line has its path, permissions, size, mtime and ctime, in the hexadecimal form of the listing.
    """
    lines = []
    for path, groups in files:
        mode, is_link, size, seconds, nanoseconds, inode, _full_path, target, _rest = groups
        if is_link:
            lines.append(f"{path}\0\0{target}")
        elif mode[0] == "8":  # S_IFREG in hexadecimal: a regular file
            permissions = mode[1:]
            change_time = ""
            if inode:
                _number, _user, _group, ctime = inode.split(",", 3)
                change_time = f" {ctime}"
            lines.append(f"{path}\0{permissions} {size} {seconds} {nanoseconds}{change_time}")
    return lines


class _ContentsReader:
    """Reads the concatenated contents of a container's files, as the step supervisor streams them, in chunks of a
    requested length.
    """

    def __init__(self, stream: SupervisorCommandStreams, tree: ListedTree) -> None:
        self._tree = tree
        self._stream = stream
        self._rest = memoryview(b"")

    async def next(self, length: int) -> bytearray:
        """Read the next `length` bytes of the files' contents.

        Raises FileChangedError if a file changed after it was listed.
        """
        data = bytearray(length)
        at = 0
        while at < length:
            if not self._rest:
                message = await self._stream.read_out()
                if message is None:
                    raise self._tree.broken("the file contents were cut off")
                if message.stream == STDERR:
                    raise FileChangedError(message.data.decode("utf-8", "surrogateescape"))
                self._rest = memoryview(message.data)
            part = self._rest[: length - at]
            data[at : at + len(part)] = part
            at += len(part)
            self._rest = self._rest[len(part) :]
        return data
