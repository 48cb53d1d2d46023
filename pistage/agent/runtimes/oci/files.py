"""Files in containers. The supervisor there lists, reads and writes them, so no link leads to a file of the machine."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from pistage.agent.runtimes.common.file_trees import Piece
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.link import LinkBrokenError, SocketLink
from pistage.agent.runtimes.oci.specification import HOME
from pistage.agent.runtimes.supervisor.attended_files import AttendedTree
from pistage.wire.bundles import BundleEntry


class OciTree(AttendedTree):
    """See `AttendedTree`: in the container that `opened` gives, running."""

    def __init__(self, opened: Callable[[], Awaitable[OciContainer]], *, top: str, become: bytes = b"") -> None:
        super().__init__(top, spools=HOME, become=become)
        self._opened = opened

    @asynccontextmanager
    async def linked(self) -> AsyncIterator[SocketLink]:
        async with (await self._opened()).linked() as link:
            yield link

    def broken(self, what: str) -> Exception:
        return LinkBrokenError(what)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[Piece]) -> None:
        async with self.linked() as link:
            await self.write_by(link, entries, contents)
