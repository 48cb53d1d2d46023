"""Reads and writes files in Docker containers, without needing a shell or tar in the image.

The supervisor in the container lists and reads files (files.c), and writes them (unpack.c).
"""

from __future__ import annotations

import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.failures import EngineExecutionError, translated_errors
from pistage.agent.runtimes.docker.subcommands import (
    complete_user,
    linked,
)
from pistage.agent.runtimes.supervisor.file_requests import FramedLink, SupervisorFileTree
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.core.plans.plan import FailureClass


class ContainerTree(SupervisorFileTree):
    """Lists, reads and writes the files below the absolute path `top` in a Docker container. Implements `FileTree`.

    The callback `opened` must ensure that the container is running, and return its id. New files belong to `user`.
    `home` is the value of $HOME if the image sets one.
    """

    def __init__(
        self, engine: Engine, opened: Callable[[], Awaitable[str]], *, top: str, user: str, home: str = ""
    ) -> None:
        # Root writes the files, so that a cache can be restored into a directory that the step's user cannot create.
        super().__init__(
            top, spools=posixpath.dirname(supervisor.PATH), become=order(SupervisorOrder.OWNER, complete_user(user))
        )
        self._engine, self._opened, self._user, self._home = engine, opened, user, home

    @asynccontextmanager
    async def linked(self, user: str = "") -> AsyncIterator[FramedLink]:
        with translated_errors():
            async with linked(self._engine, await self._opened(), user) as link:
                yield link

    def linked_as_user(self) -> AbstractAsyncContextManager[FramedLink]:
        return self.linked(self._user)

    def broken(self, what: str) -> Exception:
        return EngineExecutionError(FailureClass.LOST, what)
