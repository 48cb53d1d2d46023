"""Reads and writes files in Docker containers, without needing a shell or tar in the image.

The supervisor in the container lists and reads files (files.c), and writes them (unpack.c).
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import STDOUT, ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk, FoundFiles
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream, transport_of
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.supervisor.file_writes import write_files
from pistage.agent.runtimes.supervisor.frames import FrameReader, SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.listed_files import ListedTree, OutputChunkLike, SupervisorCommandOutput
from pistage.agent.runtimes.supervisor.requests import file_orders
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry

_HOME: Final = posixpath.dirname(supervisor.PATH)
_WHO: Final = re.compile(r"[0-9a-f]+ [0-9a-f]+ (.*)", re.DOTALL)
_UNKNOWN_USER: Final = b"no matching entries in "  # the engine's error continues with "passwd file" or "group file"


class ContainerTree(ListedTree):
    """Lists, reads and writes the files below the absolute path `top` in a Docker container. Implements `FileTree`.

    The callback `opened` must ensure that the container is running, and return its id. New files belong to `user`.
    """

    def __init__(self, engine: Engine, opened: Callable[[], Awaitable[str]], *, top: str, user: str) -> None:
        super().__init__(top)
        self._engine = engine
        self._opened = opened
        self._user = user
        self._home = ""

    async def home(self) -> str:
        with translated_errors():
            self._home = self._home or await self._fetch_home()
        return self._home

    async def find(self, selection: Selection) -> FoundFiles:
        with translated_errors():
            return await super().find(selection)

    async def fingerprint(self, selection: Selection) -> str:
        with translated_errors():
            return await super().fingerprint(selection)

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        with translated_errors():
            return await super().look_at(paths)

    @asynccontextmanager
    async def listing(self, words: Sequence[str]) -> AsyncIterator[Stream]:
        async with self._helper(await self._opened(), "list", *words) as stream:
            yield stream

    @asynccontextmanager
    async def reading(self, rows: bytes) -> AsyncIterator[_Subcommand]:
        name = f"{_HOME}/{os.urandom(8).hex()}"
        with translated_errors():
            async with self._helper(await self._opened(), "attend") as stream:
                await _carry_out(stream, b"".join(file_orders(name, rows)))
                await stream.write_in(order(SupervisorOrder.VERB, "contents", name))
                yield _Subcommand(stream)

    def broken(self, what: str) -> Exception:
        return EngineGoneError(what)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Write as root, so that a cache can be restored into a directory that the step's user cannot create."""
        with translated_errors():
            async with self._helper(await self._opened(), "attend") as stream:
                user, _, group = self._user.partition(":")  # engines allow either part to be empty
                owner = order(SupervisorOrder.OWNER, f"{user or 0}:{group}".removesuffix(":"))
                await write_files(partial(_carry_out, stream), entries, contents, top=self._top, before=owner)

    async def _fetch_home(self) -> str:
        """Return the user's home directory, from a helper process that the engine runs as that user."""
        async with self._helper(await self._opened(), "who", user=self._user) as stream:
            text = b""
            while (message := await stream.read_out()) is not None:
                text += message.data
        if (found := _WHO.fullmatch(text.decode("utf-8", "surrogateescape"))) is None:
            if _UNKNOWN_USER in text:  # no retry can succeed
                reason = f"its image has no user or group {self._user}: set 'user' to one that it has, or to a number"
                raise ExecutionError(FailureClass.FAILURE, reason)
            raise self.broken(f"the user {self._user} could not be looked up: {text[:200].decode(errors='replace')}")
        return found[1] or "/"

    @asynccontextmanager
    async def _helper(self, container: str, *words: str, user: str = "0") -> AsyncIterator[Stream]:
        """Run a subcommand of the step supervisor, such as `list`, and yield a stream for its I/O.

        `words` is the subcommand with its arguments, which runs in `container`. A subcommand that is still running when
        the `with` block exits is ended.
        """
        body = {"Cmd": [supervisor.PATH, *words], "User": user, "AttachStdin": True, "AttachStdout": True}
        exec_id = await self._engine.create_exec(container, body | {"AttachStderr": True})
        stream = await self._engine.start_exec(exec_id)
        try:
            yield stream
        except OSError as error:
            raise EngineGoneError(str(error)) from None
        finally:
            await close(stream)


class _Subcommand:
    """The streams of a subcommand that `attend` has started. Its output follows the response to that request."""

    def __init__(self, stream: Stream) -> None:
        self._stream, self.write_in = stream, stream.write_in
        self._response: FrameReader | None = FrameReader(EngineGoneError)

    async def read_out(self) -> OutputChunkLike | None:
        while (message := await self._stream.read_out()) and self._response and message.stream == STDOUT:
            self._response.feed(message.data)
            if self._response.next() is not None:
                output, self._response = self._response.rest(), None
                return SupervisorCommandOutput(STDOUT, output)
        return message


async def _carry_out(stream: Stream, orders: bytes) -> None:
    """Send encoded requests to the supervisor, and wait until it has executed them."""
    answers = FrameReader(EngineGoneError)
    if transport_of(stream) is None:  # aiodocker asserts that it has one
        raise EngineGoneError("the files were not written completely")
    await stream.write_in(orders + order(SupervisorOrder.PING))
    while (answer := answers.next()) is None:
        if (message := await stream.read_out()) is None:
            raise EngineGoneError("the files were not written completely")
        answers.feed(message.data)
    if answer.kind is not SupervisorAnswer.CLOCK:
        raise ExecutionError(FailureClass.FAILURE, answer.data.decode(errors="replace"))
