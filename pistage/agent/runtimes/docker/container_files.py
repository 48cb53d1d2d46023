"""Reads and writes files in Docker containers, without needing a shell or tar in the image.

The supervisor in the container lists and reads files (files.c). Files are written through the engine's archive API.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk, FoundFiles, path_sort_key
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError
from pistage.agent.runtimes.docker.engine.tar_stream import Owner, archive_of, tar_stream
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.supervisor.frames import FrameReader, SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.listed_files import ListedTree
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, FileKind

_HOME: Final = posixpath.dirname(supervisor.PATH)
_WHO: Final = re.compile(r"([0-9a-f]+) ([0-9a-f]+) (.*)", re.DOTALL)


class _User(Frozen, kw_only=False):
    owner: Owner
    home: str


class ContainerTree(ListedTree):
    """Lists, reads and writes the files below the absolute path `top` in a Docker container. Implements `FileTree`.

    The callback `opened` must ensure that the container is running, and return its id. `rounds_times` means that the
    engine rounds the modification times in an archive to microseconds.
    """

    def __init__(
        self, engine: Engine, opened: Callable[[], Awaitable[str]], *, top: str, user: str, rounds_times: bool = False
    ) -> None:
        super().__init__(top)
        self._engine = engine
        self._opened = opened
        self._user = user
        self._rounds_times = rounds_times
        self._known: _User | None = None

    async def home(self) -> str:
        with translated_errors():
            return (await self._who()).home

    async def find(self, selection: Selection) -> FoundFiles:
        with translated_errors():
            return await super().find(selection)

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        with translated_errors():
            return await super().look_at(paths)

    @asynccontextmanager
    async def listing(self, words: Sequence[str]) -> AsyncIterator[Stream]:
        async with self._helper(await self._opened(), "list", *words) as stream:
            yield stream

    @asynccontextmanager
    async def reading(self, rows: bytes) -> AsyncIterator[Stream]:
        with translated_errors():
            container = await self._opened()
            name = f"{_HOME}/{os.urandom(8).hex()}"
            await self._engine.unpack(container, archive_of(name.strip("/"), rows))
            async with self._helper(container, "contents", name) as stream:
                yield stream

    def broken(self, what: str) -> Exception:
        return EngineGoneError(what)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        with translated_errors():
            container, user = await self._opened(), await self._who()
            missing = await self._missing_above(entries)
            made = [BundleEntry(path=path, kind=FileKind.DIRECTORY, mode=0o755) for path in missing]
            tar = tar_stream([*made, *entries], contents, top=self._top.strip("/"), owner=user.owner)
            await self._engine.unpack_stream(container, tar)
            rounded = [one for one in entries if one.mtime_ns % 1_000 and one.kind is not FileKind.LINK]
            if self._rounds_times and rounded:
                await self._set_times(container, rounded)

    async def _set_times(self, container: str, entries: Sequence[BundleEntry]) -> None:
        """Set exact modification times through the supervisor, because build tools compare them with recorded ones."""
        answers = FrameReader(_times_not_set)
        orders = [
            order(SupervisorOrder.MODE, f"{self._top}/{one.path}", one.mode, *divmod(max(0, one.mtime_ns), 10**9))
            for one in entries
        ]
        async with self._helper(container, "attend") as stream:
            await stream.write_in(b"".join([*orders, order(SupervisorOrder.PING)]))
            while (answer := answers.next()) is None:
                if (message := await stream.read_out()) is None:
                    raise self.broken("the times of the files were not confirmed")
                answers.feed(message.data)
        if answer.kind is not SupervisorAnswer.CLOCK:
            raise _times_not_set(answer.data.decode(errors="replace"))

    async def _missing_above(self, entries: Sequence[BundleEntry]) -> Sequence[str]:
        """Return the parent directories of `entries` that neither exist nor are entries themselves.

        They must be created explicitly, because the engine would make root their owner.
        """
        known = {entry.path for entry in entries if entry.kind is FileKind.DIRECTORY}
        above = sorted({path for entry in entries for path in _above(entry.path)} - known, key=path_sort_key)
        there = {path async for path, _ in self._listed_alone(above)}
        return [path for path in above if path not in there]

    async def _who(self) -> _User:
        """Return the uid, gid and home directory of the user as whom the container's files are accessed.

        The values come from a helper process that the container engine runs as that user.
        """
        if self._known is None:
            async with self._helper(await self._opened(), "who", user=self._user) as stream:
                text = b""
                while (message := await stream.read_out()) is not None:
                    text += message.data
            if (found := _WHO.fullmatch(text.decode("utf-8", "surrogateescape"))) is None:
                raise self.broken(
                    f"the user {self._user} could not be looked up: {text[:200].decode(errors='replace')}"
                )
            user, group, home = found.groups()
            self._known = _User(Owner(user=int(user, 16), group=int(group, 16)), home or "/")
        return self._known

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


def _times_not_set(why: str) -> ExecutionError:
    return ExecutionError(FailureClass.FAILURE, f"the times of restored files could not be set: {why}")


def _above(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path
