"""Reads and writes files in Docker containers, without needing a shell or tar in the image.

The supervisor in the container lists and reads files (files.c), and writes them (unpack.c).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError
from pistage.agent.runtimes.docker.failures import EngineExecutionError, translated_errors
from pistage.agent.runtimes.docker.subcommands import ChannelLink, complete_user, start_subcommand
from pistage.agent.runtimes.supervisor.connection import SupervisorEndpoint, SupervisorLink
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.users import is_root


class ContainerTree(EndpointTree):
    """Sets up the file tree below `top` for a Docker container.

    The callback `opened` must ensure that the container is running, and return its id. New files belong to `user`.
    `home` is the value of $HOME if the image sets one.
    """

    def __init__(
        self, engine: Engine, opened: Callable[[], Awaitable[str]], *, top: str, user: str, home: str = ""
    ) -> None:
        # An "order" is an encoded request to the supervisor.
        # `owner` is sent before files are written. Root writes them and gives them to `user`, so that a cache can be
        # restored into a directory that `user` cannot create.
        # `become` switches to `user` for the other operations. It is empty if that user is root.
        owner = order(SupervisorOrder.OWNER, complete_user(user))
        become = b"" if is_root(user) else order(SupervisorOrder.USER, complete_user(user))
        super().__init__(_FileEndpoint(engine, opened), top=top, become=become, owner=owner)
        self._home = home


class _FileEndpoint(SupervisorEndpoint):
    broken = ChannelError

    def __init__(self, engine: Engine, opened: Callable[[], Awaitable[str]]) -> None:
        self._engine = engine
        self._opened = opened

    async def connect(self) -> SupervisorLink:
        with translated_errors():
            return ChannelLink(await start_subcommand(self._engine, await self._opened(), "respond"))

    def lost(self, error: Exception) -> Exception:
        return EngineExecutionError(FailureClass.LOST, f"its container became unreachable: {error}")
