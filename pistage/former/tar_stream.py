"""Compatibility shim for the former `tar_stream`, which built archives for a container engine to unpack."""

from __future__ import annotations

import tarfile
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.wire.bundles import BundleEntry, FileKind

_BLOCK: Final = 512
_PIECE_BYTES: Final = 256 * limits.KIB
_KINDS: Final = {FileKind.FILE: tarfile.REGTYPE, FileKind.DIRECTORY: tarfile.DIRTYPE, FileKind.LINK: tarfile.SYMTYPE}


class Owner(NamedTuple):
    """The numeric user and group ids that own a file."""

    user: int = 0
    group: int = 0


async def tar_stream(
    entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk], *, top: str, owner: Owner
) -> AsyncIterator[bytes]:
    """Yield chunks of a tar archive that has `entries` below `top`.

    `contents` supplies the contents of all files, concatenated in order.
    """
    tar = _Tar(entries, top, owner)
    async for piece in contents:
        data = await run_in_thread(piece.read_bytes) if isinstance(piece, Path) else piece
        for part in tar.take(data):
            yield part
    for part in tar.finish():
        yield part


def archive_of(name: str, content: bytes) -> bytes:
    """Return a tar archive that contains a single file."""
    member = tarfile.TarInfo(name)
    member.size = len(content)
    return member.tobuf() + content + bytes(-len(content) % _BLOCK + 2 * _BLOCK)


class _Tar:
    def __init__(self, entries: Sequence[BundleEntry], top: str, owner: Owner) -> None:
        self._entries = iter(entries)
        self._top = top
        self._owner = owner
        self._left = 0  # content bytes remaining in the current file
        self._padding = 0
        self._ready = bytearray()

    def take(self, data: bytes | bytearray) -> Iterator[bytes]:
        """Add the next bytes of file content, and yield any archive chunks that are complete."""
        at = 0
        while at < len(data):
            if not self._left:
                self._begin_next()
                assert self._left, "there are more contents than files"
            count = min(self._left, len(data) - at, _PIECE_BYTES)
            self._ready += data[at : at + count]
            at += count
            self._left -= count
            if not self._left:
                self._ready += bytes(self._padding)
            yield from self._full()

    def finish(self) -> Iterator[bytes]:
        """Yield the remaining headers and the end-of-archive marker."""
        self._begin_next()
        assert not self._left, "a file has no contents"
        self._ready += bytes(2 * _BLOCK)
        yield bytes(self._ready)

    def _full(self) -> Iterator[bytes]:
        if len(self._ready) >= _PIECE_BYTES:
            yield bytes(self._ready)
            self._ready.clear()

    def _begin_next(self) -> None:
        """Advance to the next file that has content, and append its tar header to the archive.

        Entries before it that have no content, such as directories, get their headers too.
        """
        for entry in self._entries:
            self._ready += self._header(entry)
            if entry.size:
                self._left, self._padding = entry.size, -entry.size % _BLOCK
                return

    def _header(self, entry: BundleEntry) -> bytes:
        member = tarfile.TarInfo(f"{self._top}/{entry.path}".strip("/"))
        member.type, member.mode, member.size, member.linkname = (
            _KINDS[entry.kind],
            entry.mode,
            entry.size,
            entry.target,
        )
        member.uid, member.gid = self._owner
        seconds, nanoseconds = divmod(entry.mtime_ns, 1_000_000_000)
        member.mtime = seconds
        if nanoseconds:
            member.pax_headers = {"mtime": f"{seconds}.{nanoseconds:09}"}
        return member.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
