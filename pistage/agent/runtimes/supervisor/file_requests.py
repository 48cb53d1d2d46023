"""Lists, reads and writes a container's files through a supervisor that accepts requests (attend.c)."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.supervisor.file_writes import write_files
from pistage.agent.runtimes.supervisor.frames import (
    FrameReader,
    SupervisorAnswer,
    SupervisorFrame,
    SupervisorOrder,
    order,
)
from pistage.agent.runtimes.supervisor.listed_files import ListedTree, SupervisorCommandOutput
from pistage.agent.runtimes.supervisor.requests import PIECE_BYTES, file_orders
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry


class SupervisorLink(Protocol):
    """A connection to the supervisor in a container."""

    async def carry_out(self, *orders: bytes) -> None:
        """Send the encoded requests `orders` to the step supervisor, and wait until all are executed.

        Raises ExecutionError if a request fails.
        """

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        """Start a file operation in the container, such as `list`, and dedicate this connection to its input and
        output.

        `words` is the operation's command line. `before` contains encoded requests to execute first, such as a switch
        of user.
        """

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the next chunk of output from the file operation that `turn_into` started, such as a directory
        listing.
        """

    async def write_in(self, data: bytes) -> None:
        """Send bytes to the stdin of the step supervisor's running subcommand, such as a file listing.

        The subcommand must first have been started with `turn_into`.
        """


class FramedLink(ABC):
    """A `SupervisorLink` on which all output comes in frames. It raises `broken` after an invalid one."""

    def __init__(self, broken: type[Exception]) -> None:
        self._broken, self._frames = broken, FrameReader(broken)

    @abstractmethod
    async def write_in(self, data: bytes) -> None: ...

    @abstractmethod
    async def receive(self) -> bytes: ...

    async def ask(self, answer: SupervisorAnswer, *orders: bytes) -> None:
        """Send the encoded requests `orders` to the step supervisor, and wait for the response.

        `answer` is the expected type of the response. Raise `ExecutionError` if a request fails.
        """
        await self.write_in(b"".join(orders))
        if (await self._next()).kind is not answer:
            raise self._broken("its supervisor sent an unexpected response")

    async def carry_out(self, *orders: bytes) -> None:
        await self.ask(SupervisorAnswer.CLOCK, *orders, order(SupervisorOrder.PING))

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        await self.ask(SupervisorAnswer.VERB, before, order(SupervisorOrder.VERB, *words))

    def take_unread(self) -> bytes:
        """Return the bytes that were received after the last response."""
        return self._frames.rest()

    async def read_out(self) -> SupervisorCommandOutput:
        kind, data = await self._next()
        return SupervisorCommandOutput(STDERR if kind is SupervisorAnswer.STDERR else STDOUT, data)

    async def _next(self) -> SupervisorFrame:
        while (found := self._frames.next()) is None:
            self._frames.feed(await self.receive())
        if found.kind is SupervisorAnswer.ERROR:
            raise ExecutionError(FailureClass.FAILURE, found.data.decode(errors="replace"))
        return found


class SupervisorFileTree(ListedTree):
    """Lists, reads and writes a container's files, by sending requests to the step supervisor.

    `top` is the tree's root directory in the container. `become` is an encoded request that switches to the user who
    should own new files. `spools` is the supervisor's own directory in the container, which is used for temporary
    files.
    """

    def __init__(self, top: str, *, spools: str, become: bytes = b"") -> None:
        super().__init__(top)
        self._spools = spools
        self._become = become
        self._home = ""

    @abstractmethod
    def linked(self) -> AbstractAsyncContextManager[SupervisorLink]:
        """Return a context manager that provides a connection to the supervisor."""

    def linked_as_user(self) -> AbstractAsyncContextManager[SupervisorLink]:
        """Return `linked`, unless the runtime has another way than `become` to switch to the user."""
        return self.linked()

    @asynccontextmanager
    async def listing(self, words: Sequence[str]) -> AsyncIterator[SupervisorLink]:
        async with self.linked() as link:
            await link.turn_into("list", *words)
            yield link

    @asynccontextmanager
    async def reading(self, rows: bytes) -> AsyncIterator[SupervisorLink]:
        name = f"{self._spools}/{os.urandom(8).hex()}"
        async with self.linked() as link:
            await link.turn_into("contents", name, before=b"".join(file_orders(name, rows)))
            yield link

    async def home(self) -> str:
        if not self._home:
            async with self.linked_as_user() as link:
                await link.turn_into("who", before=self._become)
                text = b""
                while not text.endswith(b"\0") and len(text) < PIECE_BYTES:
                    text += (await link.read_out()).data
            self._home = os.fsdecode(text[:-1].split(b" ", 2)[-1]) or "/"
        return self._home

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        async with self.linked() as link:
            await self.write_by(link, entries, contents)

    async def write_by(
        self, link: SupervisorLink, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]
    ) -> None:
        """Create the files, directories and links in `entries` in the container, using the open connection `link`.

        `contents` yields the concatenated contents of the files.
        """
        await write_files(link.carry_out, entries, contents, top=self._top, before=self._become)
