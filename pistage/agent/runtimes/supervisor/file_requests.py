"""Lists, reads and writes a container's files by sending requests to the step supervisor in it (attend.c).

The supervisor is the small program that Pistage runs in every container. An "endpoint" opens connections to it.

- `endpoint.broken` is the exception class of a failed connection. `endpoint.lost(error)` converts such an exception to
  the error for an operation that is not retried.
- `endpoint.persist(job)` calls `job`, and calls it again each time that a failed connection has recovered.
- A "link" is one connection. `link.carry_out` sends encoded requests, also called "orders", and waits until they are
  done. `link.turn_into` starts a subcommand, whose input and output the link carries from then on.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from functools import partial

from pistage.agent.runtimes.common.file_trees import ContentChunk, Contents, FoundFiles
from pistage.agent.runtimes.supervisor import PATH
from pistage.agent.runtimes.supervisor.connection import SupervisorEndpoint, SupervisorLink
from pistage.agent.runtimes.supervisor.file_writes import write_files
from pistage.agent.runtimes.supervisor.listed_files import ListedTree
from pistage.agent.runtimes.supervisor.requests import PIECE_BYTES, file_orders
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry

_READ_RETRY_WAIT_S = 2.0


class EndpointTree(ListedTree):
    """The `FileTree` below `top` in a container. Reads are repeated if the connection recovers.

    `become` and `owner` are encoded requests. `become` switches to the step's user. `owner` is sent before files are
    written, to choose who owns them, and defaults to `become`.
    `prepare` must ensure that the container runs.
    """

    def __init__(
        self,
        endpoint: SupervisorEndpoint,
        *,
        top: str,
        become: bytes = b"",
        owner: bytes = b"",
        prepare: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        super().__init__(top)
        self._endpoint = endpoint
        self._become = become
        self._owner = owner or become
        self._prepare = prepare
        self._home = ""

    def broken(self, what: str) -> Exception:
        return self._endpoint.broken(what)

    def listing(self, words: Sequence[str]) -> AbstractAsyncContextManager[SupervisorLink]:
        return self._running("list", *words)

    def reading(self, rows: bytes) -> AbstractAsyncContextManager[SupervisorLink]:
        # The `contents` command reads its list of files from a file, so first write `rows` next to the supervisor.
        list_path = f"{posixpath.dirname(PATH)}/{os.urandom(8).hex()}"
        return self._running("contents", list_path, before=b"".join(file_orders(list_path, rows)))

    async def home(self) -> str:
        self._home = self._home or await self._endpoint.persist(self._fetch_home)
        return self._home

    async def find(self, selection: Selection) -> FoundFiles:
        return await self._endpoint.persist(partial(super().find, selection))

    async def fingerprint(self, selection: Selection) -> str:
        return await self._endpoint.persist(partial(super().fingerprint, selection))

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        return await self._endpoint.persist(partial(super().look_at, paths))

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Yield the contents of `files`. After a broken connection, read again and skip the chunks already yielded."""
        yielded = 0
        while True:
            try:
                async with aclosing(super().read(files, lengths)) as pieces:
                    received = 0
                    async for piece in pieces:
                        received += 1
                        if received > yielded:
                            yielded = received
                            yield piece
                return
            except self._endpoint.broken as gone:
                await self._endpoint.recover(gone, _READ_RETRY_WAIT_S)  # raises if the container is lost

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        try:
            with await self._endpoint.persist(self._connect) as link:
                await write_files(link.carry_out, entries, contents, top=self._top, before=self._owner)
        except self._endpoint.broken as error:  # the write cannot be retried, because `contents` can be read only once
            raise self._endpoint.lost(error) from None

    async def _connect(self) -> SupervisorLink:
        if self._prepare is not None:
            await self._prepare()
        return await self._endpoint.connect()

    @asynccontextmanager
    async def _running(self, *words: str, before: bytes = b"") -> AsyncIterator[SupervisorLink]:
        """Send the requests `before`, start the supervisor's command `words`, and yield the link with its output."""
        with await self._connect() as link:
            await link.turn_into(*words, before=before)
            yield link

    async def _fetch_home(self) -> str:
        async with self._running("who", before=self._become) as link:
            text = b""
            while not text.endswith(b"\0") and len(text) < PIECE_BYTES:
                text += (await link.read_out()).data
        fields = text[:-1].split(b" ", 2)  # `who` prints "UID GID HOME" and a NUL byte
        return os.fsdecode(fields[-1]) or "/"
