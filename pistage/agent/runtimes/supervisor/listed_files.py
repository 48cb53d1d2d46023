"""Lists and reads a container's files with the supervisor (files.c), so the image needs neither a shell nor tar."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Final, NamedTuple, Protocol

from pistage.agent.runtimes.common.contract import STDERR, FileChangedError, refuse_too_many
from pistage.agent.runtimes.common.file_trees import Contents, FoundFiles, path_sort_key
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry, FileKind, Inode

_KINDS: Final = {0o100000: FileKind.FILE, 0o040000: FileKind.DIRECTORY, 0o120000: FileKind.LINK}
_WORDS_MAX: Final = 1_000  # paths per command
_ROW_BYTES_MAX: Final = 65_536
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
        self.names: Sequence[str] = (top,)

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
        async with aclosing(self._listed("all", selection.roots)) as listed:
            async for path, found in listed:
                if not path or not selection.takes(path):
                    continue
                if found is None:
                    others.append(path)
                else:
                    entries.append(found)
                refuse_too_many(len(entries))
        return FoundFiles(entries=sorted(entries, key=lambda entry: path_sort_key(entry.path)), others=sorted(others))

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        return [found async for _, found in self._listed_alone(paths) if found is not None]

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        if not lengths:
            return
        async with self.reading(b"".join(self._row(file) for file in files if file.size)) as stream:
            contents = _Contents(stream, self)
            for length in lengths:
                yield await contents.next(length)
            await stream.write_in(b"\n")

    def _row(self, file: BundleEntry) -> bytes:
        seconds, nanoseconds = divmod(file.mtime_ns, 1_000_000_000)
        nanoseconds = _GROWING if file.is_growing else nanoseconds
        return f"{file.size} {seconds} {nanoseconds} {self._top}/{file.path}\0".encode("utf-8", "surrogateescape")

    async def _listed_alone(self, paths: Sequence[str]) -> AsyncGenerator[tuple[str, BundleEntry | None], None]:
        for at in range(0, len(paths), _WORDS_MAX):
            async for found in self._listed("these", paths[at : at + _WORDS_MAX]):
                yield found

    async def _listed(self, how: str, paths: Iterable[str]) -> AsyncGenerator[tuple[str, BundleEntry | None], None]:
        """Yield (relative path, entry) for each listed file.

        The entry is None for a special file that cannot be stored.
        """
        words = [f"{self._top}/{path}".rstrip("/") or "/" for path in paths]
        async with self.listing([how, *words]) as stream:
            rest, target_of = b"", None
            while (message := await stream.read_out()) is not None:
                if message.stream == STDERR:
                    raise self.broken(f"unexpected output: {message.data[:200].decode('utf-8', 'replace')}")
                *rows, rest = (rest + message.data).split(b"\0")
                if len(rest) > _ROW_BYTES_MAX:
                    break
                for row in rows:
                    if target_of is not None:
                        yield self._entry(target_of, row)
                        target_of = None
                    elif not row:
                        await stream.write_in(b"\n")
                        return
                    elif int(row[: row.index(b" ")], 16) & 0o170000 == 0o120000:
                        target_of = row
                    else:
                        yield self._entry(row, b"")
        raise self.broken("the file listing was cut off")

    def _entry(self, row: bytes, target: bytes) -> tuple[str, BundleEntry | None]:
        *numbers, name = row.split(b" ", 4)
        mode, size, seconds, nanoseconds, *inode = (int(number, 16) for number in b",".join(numbers).split(b","))
        path = name.decode("utf-8", "surrogateescape").removeprefix(self._top).strip("/")
        kind = _KINDS.get(mode & 0o170000)
        if kind is None:
            return path, None
        return path, BundleEntry(
            path=path,
            kind=kind,
            mode=mode & 0o7777,
            mtime_ns=seconds * 1_000_000_000 + nanoseconds,
            size=size if kind is FileKind.FILE else 0,
            target=target.decode("utf-8", "surrogateescape"),
            inode=Inode(*inode) if inode else None,  # a container may have the supervisor of an older agent
        )


class _Contents:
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
        data, at = bytearray(length), 0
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
