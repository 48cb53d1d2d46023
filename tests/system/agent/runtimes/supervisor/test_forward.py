"""Tests of TCP port forwarding by the supervisor, Pistage's helper program inside containers.

Its `forward` command is tested as built for each architecture.
"""

import asyncio
import os
import shutil
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.supervisor.ports import forward_argv
from pistage.core.plans.plan import ServicePort
from tests.support.suite.needs import require

EMULATED = {"386": "i386", "amd64": "x86_64", "arm64": "aarch64"}


@pytest.fixture(params=sorted(supervisor.programs()))
def program(request: pytest.FixtureRequest, tmp_path: Path) -> list[str]:
    """Return the command that runs a copy of the supervisor. The copy's path identifies its processes."""
    file = supervisor.of_this_machine().with_name(request.param)
    emulator = f"qemu-{EMULATED.get(request.param, request.param)}-static"
    if file != supervisor.of_this_machine():
        require("qemu")
    copy = str(shutil.copy(file, tmp_path / "forwarder"))
    return [copy] if file == supervisor.of_this_machine() else [emulator, copy]


@pytest.fixture
async def target(program: list[str]) -> AsyncIterator[int]:
    """Yield the port of a server that returns all received bytes in reverse once the client half-closes."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.read())[::-1])
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if program[-1].encode() in (process / "cmdline").read_bytes().split(b"\0"):
                os.kill(int(process.name), signal.SIGTERM)


async def forward(program: list[str], *ports: ServicePort) -> tuple[int | None, bytes]:
    words = forward_argv(program[-1], [(port, "127.0.0.1") for port in ports])
    process = await asyncio.create_subprocess_exec(*program[:-1], *words, stderr=asyncio.subprocess.PIPE)
    _, said = await process.communicate()
    return process.returncode, said


async def exchange(port: int, sent: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(sent)
    writer.write_eof()
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    return answer


def free_ports(count: int) -> list[int]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in listeners]
    for one in listeners:
        one.close()
    return ports


async def test_concurrent_connections_are_relayed_completely(program: list[str], target: int) -> None:
    local, other, closed = free_ports(3)
    ports = ServicePort(local=other, target=closed), ServicePort(local=local, target=target)
    sent = [Random(size).randbytes(size) for size in (0, 1, 32_768, 32_769, 3_000_000)]
    async with asyncio.timeout(60):
        assert await forward(program, *ports) == (0, b"")
        assert await asyncio.gather(*(exchange(local, one) for one in sent)) == [one[::-1] for one in sent]
        assert await exchange(other, b"") == b"", "where no service listens, the connection is closed"


async def test_port_in_use_is_named_in_the_error(program: list[str], target: int) -> None:
    said = f"port {target}: Address already in use\n".encode()
    assert await forward(program, ServicePort(local=target, target=1)) == (1, said)
