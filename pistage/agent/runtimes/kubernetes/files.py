"""Files in the containers of a pod: the supervisor lists, reads and writes them."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common import output_files
from pistage.agent.runtimes.common.contract import ExecutionError, FileChangedError
from pistage.agent.runtimes.common.file_trees import Contents, FoundFiles, Piece
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.frames import PodOrder, frame, order
from pistage.agent.runtimes.kubernetes.link import ContainerLink
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.kubernetes.specs import SPOOLS
from pistage.agent.runtimes.supervisor.listed_files import ListedTree
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry, FileKind

_PIECE_BYTES: Final = 256 * limits.KIB
_READS_AGAIN: Final = 3
_UNCONFIRMED_BYTES: Final = 8 * limits.MIB
_UNCONFIRMED_ORDERS: Final = 3_000


def file_orders(path: str, content: bytes, mode: int | None = None) -> Iterator[bytes]:
    """The orders that write a file; without a mode only its owner can read it."""
    yield order(PodOrder.FILE, path)
    for at in range(0, len(content), _PIECE_BYTES):
        yield frame(PodOrder.APPEND, content[at : at + _PIECE_BYTES])
    if mode is not None:
        yield order(PodOrder.MODE, path, mode)


class PodTree(ListedTree):
    """See `FileTree`: what is below `top` in a container. `become` is the order by which files get their user."""

    def __init__(self, pod: AttemptPod, container: str, *, top: str, become: bytes = b"") -> None:
        super().__init__(top)
        self._pod = pod
        self._container = container
        self._become = become
        self._home = ""

    @asynccontextmanager
    async def listing(self, words: Sequence[str]) -> AsyncIterator[ContainerLink]:
        """See `ListedTree`."""
        async with self._pod.linked(self._container) as link:
            await link.turn_into("list", *words)
            yield link

    @asynccontextmanager
    async def reading(self, rows: bytes) -> AsyncIterator[ContainerLink]:
        """See `ListedTree`."""
        name = f"{SPOOLS}/{os.urandom(8).hex()}"
        async with self._pod.linked(self._container) as link:
            await link.turn_into("contents", name, before=b"".join(file_orders(name, rows)))
            yield link

    def broken(self, what: str) -> Exception:
        """See `ListedTree`."""
        return KubernetesGoneError(what)

    async def home(self) -> str:
        """See `FileTree`."""
        self._home = self._home or await self._pod.persist(self._fetch_home)
        return self._home

    async def _fetch_home(self) -> str:
        async with self._pod.linked(self._container) as link:
            await link.turn_into("who", before=self._become)
            text = b""
            while not text.endswith(b"\0") and len(text) < _PIECE_BYTES:
                text += (await link.read_out()).data
        return os.fsdecode(text[:-1].split(b" ", 2)[-1]) or "/"

    async def find(self, selection: Selection) -> FoundFiles:
        """See `FileTree`."""
        return await self._pod.persist(partial(super().find, selection))

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        """See `FileTree`."""
        return await self._pod.persist(partial(super().look_at, paths))

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """See `FileTree`. After a break it reads again, and passes over what it has given."""
        given = 0
        while True:
            try:
                async with aclosing(super().read(files, lengths)) as pieces:
                    read = 0
                    async for piece in pieces:
                        if (read := read + 1) > given:
                            given = read
                            yield piece
                return
            except KubernetesGoneError as gone:
                await self._pod.recover(gone)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[Piece]) -> None:
        """See `FileTree`. The contents come only once, so a link that breaks is the end of it."""
        link = await self._pod.persist(lambda: self._pod.open(self._container))
        try:
            batch, size = [self._become], 0
            async for one in self._orders(entries, _ContentCutter(contents)):
                batch.append(one)
                if (size := size + len(one)) >= _UNCONFIRMED_BYTES or len(batch) >= _UNCONFIRMED_ORDERS:
                    await link.carry_out(*batch)
                    batch, size = [], 0
            await link.carry_out(*batch)
        except KubernetesGoneError as gone:
            raise ExecutionError(FailureClass.LOST, f"the connection to its pod broke: {gone}") from None
        finally:
            self._pod.drop(link)

    async def _orders(self, entries: Sequence[BundleEntry], contents: _ContentCutter) -> AsyncIterator[bytes]:
        for entry in entries:
            path = f"{self._top}/{entry.path}"
            match entry.kind:
                case FileKind.DIRECTORY:
                    yield order(PodOrder.DIRECTORY, path)
                case FileKind.LINK:
                    yield order(PodOrder.LINK, path, entry.target)
                case FileKind.FILE:
                    yield order(PodOrder.FILE, path)
                    left = entry.size
                    while left:
                        left -= len(piece := await contents.next(min(left, _PIECE_BYTES)))
                        yield frame(PodOrder.APPEND, piece)
                    yield self._mode(entry)
        await contents.finish()
        for entry in reversed(
            entries
        ):  # last, and inner ones first: they may be closed, and writing changes their time
            if entry.kind is FileKind.DIRECTORY:
                yield self._mode(entry)

    def _mode(self, entry: BundleEntry) -> bytes:
        return order(PodOrder.MODE, f"{self._top}/{entry.path}", entry.mode, *divmod(max(0, entry.mtime_ns), 10**9))

    async def small_files(self, variable: str) -> dict[str, bytes]:
        """The plain files at its top, as `output_files` reads those of the directory that steps know as `variable`."""
        for _ in range(_READS_AGAIN):
            with suppress(FileChangedError):  # a step beside it is writing there
                return await self._small_files(variable)
        return await self._small_files(variable)

    async def _small_files(self, variable: str) -> dict[str, bytes]:
        found = await self.find(Selection(["*"]))
        files = [one for one in found.entries if one.kind is FileKind.FILE and "/" not in one.path]
        output_files.refuse_if_too_many(len(files), variable)
        most = output_files.FILE_BYTES_MAX
        filled = [replace(one, size=min(one.size, most), is_growing=True) for one in files if one.size]
        if sum(one.size for one in filled) > output_files.TAR_BYTES_MAX:
            raise output_files.too_large(variable)
        contents = [bytes(piece) async for piece in self.read(filled, [one.size for one in filled])]
        return {one.path: b"" for one in files} | {one.path: data for one, data in zip(filled, contents, strict=True)}


class _ContentCutter:
    """Cuts the contents of files, which come in any pieces."""

    def __init__(self, contents: AsyncIterator[Piece]) -> None:
        self._contents = contents
        self._rest = memoryview(b"")

    async def next(self, most: int) -> memoryview:
        while not self._rest:
            piece = await anext(self._contents, None)
            assert piece is not None, "a file has no contents"
            self._rest = memoryview(await run_in_thread(piece.read_bytes) if isinstance(piece, Path) else piece)
        part, self._rest = self._rest[:most], self._rest[most:]
        return part

    async def finish(self) -> None:
        """Let the source get to its end, where it may check what it has given."""
        async for piece in self._contents:
            assert not piece, "there are more contents than files"
