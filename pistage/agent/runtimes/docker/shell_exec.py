"""Runs the supervisor as a Docker exec with standard input, which carries a channel, a tunnel or a debug shell.

An engine may store the request that creates an exec. It does not store the exec's streams, and closes its stdin when
the agent disconnects.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import aiohttp

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import STDERR
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream, transport_of
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine


class ShellExec:
    """Carries the supervisor's input and output over a `docker exec` stream. Implements `ShellPipes`."""

    def __init__(self, stream: Stream, *, skips_errors: bool = False) -> None:
        self.stream = stream
        self._skips_errors = skips_errors

    @classmethod
    async def start(cls, engine: Engine, container: str, user: str, *, words: Sequence[str] = ("shell",)) -> ShellExec:
        """Start the supervisor's subcommand `words` in a container, and return the connection.

        The step supervisor's binary must already be in the container. An empty `user` selects the container's default
        user.
        """
        streams = {"AttachStdin": True, "AttachStdout": True, "AttachStderr": True}
        body = {"Cmd": [supervisor.PATH, *words], "User": user, "WorkingDir": "/", **streams}
        exec_id = await engine.create_exec(container, body)
        stream = await engine.start_exec(exec_id)
        return cls(stream, skips_errors=words[0] == "channel")  # text on stderr would corrupt the channel's frames

    async def write(self, data: bytes) -> None:
        if (transport := transport_of(self.stream)) is not None and not transport.is_closing():
            with suppress(OSError, aiohttp.ClientError):
                await self.stream.write_in(data)

    async def read(self) -> bytes:
        with suppress(OSError, aiohttp.ClientError):
            while (message := await self.stream.read_out()) is not None:
                if message.data and not (self._skips_errors and message.stream == STDERR):
                    return message.data
        return b""

    async def close(self) -> None:
        await close(self.stream)
