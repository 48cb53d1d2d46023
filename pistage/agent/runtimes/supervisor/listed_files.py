"""Files in containers, as the supervisor lists and reads them (files.c): the image needs no shell and no tar."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Final, NamedTuple, Protocol

from pistage.agent.runtimes.common.contract import STDERR, FileChangedError, refuse_too_many
from pistage.agent.runtimes.common.file_trees import Contents, FoundFiles, in_order
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry, FileKind, Inode

_KINDS: Final = {0o100000: FileKind.FILE, 0o040000: FileKind.DIRECTORY, 0o120000: FileKind.LINK}
_WORDS_MAX: Final = 1_000  # paths in one command
_ROW_BYTES_MAX: Final = 65_536
_GROWING: Final = 1_000_000_000  # as in files.c


class Printed(Protocol):
    """Bytes that a verb of the supervisor has printed on one of its streams."""

    @property
    def stream(self) -> int: ...

    @property
    def data(self) -> bytes: ...


class VerbOutput(NamedTuple):
    """What a verb has printed."""

    stream: int
    data: bytes


class VerbStreams(Protocol):
    """The streams of a verb of the supervisor."""

    async def read_out(self) -> Printed | None:
        """What it prints next; None at the end."""

    async def write_in(self, data: bytes) -> None:
        """Write to its input."""


class ListedTree(ABC):
    """The reading half of a `FileTree`: what is below `top`, an absolute path in a container."""

    def __init__(self, top: str) -> None:
        self._top = top.rstrip("/")
        self.names: Sequence[str] = (top,)

    @abstractmethod
    def listing(self, words: Sequence[str]) -> AbstractAsyncContextManager[VerbStreams]:
        """The verb `list` with these words, which ends with the block at the latest."""

    @abstractmethod
    def reading(self, rows: bytes) -> AbstractAsyncContextManager[VerbStreams]:
        """The verb `contents` for a file with these rows, which ends with the block at the latest."""

    @abstractmethod
    def broken(self, what: str) -> Exception:
        """The error for a verb that did not get to its end."""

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
        return FoundFiles(entries=sorted(entries, key=lambda entry: in_order(entry.path)), others=sorted(others))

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
        """What is there, by its path below the top; None for what cannot be kept."""
        words = [f"{self._top}/{path}".rstrip("/") or "/" for path in paths]
        async with self.listing([how, *words]) as stream:
            rest, target_of = b"", None
            while (message := await stream.read_out()) is not None:
                if message.stream == STDERR:
                    raise self.broken(f"it says: {message.data[:200].decode('utf-8', 'replace')}")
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
        raise self.broken("the list of files broke off")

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
    """Cuts what a stream brings into pieces."""

    def __init__(self, stream: VerbStreams, tree: ListedTree) -> None:
        self._tree = tree
        self._stream = stream
        self._rest = memoryview(b"")

    async def next(self, length: int) -> bytearray:
        """The next bytes; FileChangedError where there are none."""
        data, at = bytearray(length), 0
        while at < length:
            if not self._rest:
                message = await self._stream.read_out()
                if message is None:
                    raise self._tree.broken("the contents of files broke off")
                if message.stream == STDERR:
                    raise FileChangedError(message.data.decode("utf-8", "surrogateescape"))
                self._rest = memoryview(message.data)
            part = self._rest[: length - at]
            data[at : at + len(part)] = part
            at += len(part)
            self._rest = self._rest[len(part) :]
        return data
