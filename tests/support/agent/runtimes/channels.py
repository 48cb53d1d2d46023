"""A fake of the supervisor's end of a channel, and a fake engine whose execs lead to it."""

import asyncio
import struct
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError
from pistage.agent.runtimes.supervisor.channel import ChannelProcess, OpenChannels, SupervisorChannel

HEAD = struct.Struct(">cBI")
#: Returns the output and the exit code of a subcommand. Without a code, the channel breaks after the output.
Respond = Callable[[list[str]], tuple[Sequence[tuple[int, bytes]], int | None]]


def answer(kind: bytes, slot: int = 0, value: int = 0, data: bytes = b"") -> bytes:
    return HEAD.pack(kind, slot, value or len(data)) + data + b"\0"


class QueuedPipes:
    """`ShellPipes` that return the chunks in `incoming`. Writes block while `is_reading` is clear."""

    def __init__(self, *chunks: bytes) -> None:
        self.incoming: asyncio.Queue[bytes] = asyncio.Queue()
        self.is_reading, self.was_written, self.is_closed = asyncio.Event(), asyncio.Event(), False
        self.is_reading.set()
        self.put(*chunks)

    def put(self, *chunks: bytes) -> None:
        for chunk in chunks:
            self.incoming.put_nowait(chunk)

    async def read(self) -> bytes:
        return await self.incoming.get()

    async def write(self, data: bytes) -> None:
        self.was_written.set()
        await self.is_reading.wait()

    async def close(self) -> None:
        self.is_closed = True


class ScriptedSupervisor(QueuedPipes):
    def __init__(self, respond: Respond) -> None:
        super().__init__()
        self._respond = respond

    async def write(self, data: bytes) -> None:
        while data:
            kind, slot, value = HEAD.unpack_from(data)
            end = HEAD.size + (0 if kind == b"A" else value)
            payload, data = data[HEAD.size : end], data[end:]
            if kind == b"O":
                output, code = self._respond(payload.decode().split("\0")[2:-1])
                self.put(answer(kind, slot), *(answer(b"%d" % at, slot, data=text) for at, text in output if text))
                self.put(b"" if code is None else answer(b"X", slot, code))
            elif kind != b"A":
                self.put(answer(b"A", slot, value) if kind == b"0" else answer(kind, slot))


class ChannelEngine:
    """A fake engine with one running container. Each new channel gets the next of `connections`."""

    def __init__(self, *connections: QueuedPipes) -> None:
        self.channels, self._connections, self._open = (
            self,
            list(connections),
            OpenChannels(ChannelError, asyncio.create_task),  # noqa: TID251 - as in `Engine`
        )
        self.has_supervisor = True
        self.find, self.close = self._open.find, self._open.close

    async def ensure(self, container: str, *_: object) -> Any:
        async def connect() -> QueuedPipes:
            return self._connections.pop(0)

        return await self._open.ensure(container, connect)

    def packed(self, container: str, path: str, **_: object) -> Any:
        if not self.has_supervisor:
            raise EngineError(404, "missing")
        return nullcontext()

    async def status(self, container: str) -> str:
        return "running"

    async def opened(self) -> str:
        return "c"

    async def inspect(self, container: str) -> dict[str, Any]:
        return {"State": {"Status": "running"}}

    async def json(self, *arguments: Any, **given: Any) -> dict[str, Any]:
        return {}


def replace_subcommand(monkeypatch: pytest.MonkeyPatch, script_for: Callable[[Sequence[str]], str]) -> None:
    """Run a shell script in real containers instead of each subcommand for which `script_for` returns one."""
    start = SupervisorChannel.start

    def replaced(channel: SupervisorChannel, words: Sequence[str], user: str = "") -> ChannelProcess:
        return start(channel, ["/bin/sh", "-c", text] if (text := script_for(words[1:])) else words, user)

    monkeypatch.setattr(SupervisorChannel, "start", replaced)
