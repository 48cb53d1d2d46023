"""End-to-end test that slow, stalled or disconnected log readers do no harm.

They must not block a step or use much of a master's memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.support.chaos.cluster import TOKEN, Group, Shape, a_group
from tests.support.e2e import output_programs
from tests.support.e2e.log_checks import wrong_as_reported, wrong_when_read
from tests.support.e2e.output_programs import Program
from tests.support.e2e.processes import ended, until
from tests.support.master.fakes import Api

HALF_OPEN = 500
GONE = 20
EACH_BYTES = 64 * 1024
STANDING = HALF_OPEN // 3  # readers that sent a request and read nothing
PIECE_BYTES = 384 * 1024  # memory for each of them: a 256 KiB log chunk as bytes, and part of it as text


@contextlib.contextmanager
def connections() -> Iterator[list[socket.socket]]:
    """Yield a list of sockets, all of which are closed on exit."""
    opened: list[socket.socket] = []
    try:
        yield opened
    finally:
        for one in opened:
            one.close()


def connected(url: str) -> socket.socket:
    """Return a connection with the smallest possible receive buffer."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.settimeout(120)
    connection.connect((urlsplit(url).hostname, urlsplit(url).port))
    return connection


def asking(run_id: str, accept: str) -> bytes:
    """Return an HTTP request that follows the run's logs."""
    return (
        f"GET /api/v1/runs/{run_id}/logs?follow=1 HTTP/1.1\r\nHost: m\r\nAccept: {accept}\r\n"
        f"Authorization: Bearer {TOKEN}\r\n\r\n"
    ).encode()


ACCEPTS = ("application/octet-stream", "text/plain", "application/x-ndjson", "text/event-stream")


def half_open(url: str, run_id: str) -> Iterator[socket.socket]:
    """Yield connections that, in rotation, send nothing, stop mid-request, or never read the response."""
    for number in range(HALF_OPEN):
        connection = connected(url)
        if number % 3 == 1:
            connection.sendall(asking(run_id, "text/plain")[:-20])
        elif number % 3 == 2:
            connection.sendall(asking(run_id, ACCEPTS[number % 4]))
        yield connection


async def slow_reader(url: str, run_id: str) -> None:
    """Read one byte per second until cancelled."""
    connection = connected(url)
    connection.setblocking(False)
    loop = asyncio.get_running_loop()
    with contextlib.closing(connection):
        await loop.sock_sendall(connection, asking(run_id, ACCEPTS[0]))
        while True:
            assert await loop.sock_recv(connection, 1), "the master has hung up on a reader that reads"
            await asyncio.sleep(1)  # sets the reading rate


async def gone_readers(url: str, run_id: str) -> None:
    """Open connections that each read the start of the log and then reset."""
    loop = asyncio.get_running_loop()
    for number in range(GONE):
        connection = connected(url)
        connection.setblocking(False)
        await loop.sock_sendall(connection, asking(run_id, ACCEPTS[number % 4]))
        assert await loop.sock_recv(connection, 1000)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()


@contextlib.asynccontextmanager
async def bad_readers(url: str, run_id: str) -> AsyncIterator[None]:
    """Run all kinds of misbehaving readers for the duration of the block."""
    with connections() as opened:
        async with asyncio.TaskGroup() as tasks:
            slow = tasks.create_task(slow_reader(url, run_id))
            await gone_readers(url, run_id)
            for connection in half_open(url, run_id):
                opened.append(connection)
                await asyncio.sleep(0)
            yield
            assert not slow.done()
            slow.cancel()


@contextlib.asynccontextmanager
async def no_readers(url: str, run_id: str) -> AsyncIterator[None]:
    yield


def peak_bytes(pid: int) -> int:
    """Return the process's peak memory use since `forget_peak`."""
    (line,) = [one for one in Path(f"/proc/{pid}/status").read_text().splitlines() if one.startswith("VmHWM:")]
    return int(line.split()[1]) * 1024


def forget_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


async def printed_beside(group: Group, api: Api, program: Program, readers: Any) -> tuple[float, int]:
    """Run the program with these readers, and return the run's duration in seconds and the master's peak memory use."""
    forget_peak(group.pid("m1"))
    began = time.monotonic()
    status, run = await api.call("POST", "/api/v1/runs", json=program.own())
    assert status == 201, run

    async def has_begun() -> bool:
        _, text = await api.call("GET", f"/api/v1/runs/{run['id']}/logs?limit=1")
        return bool(text)

    await until(has_begun)
    async with readers(api.url, run["id"]):
        done = await ended(api, run["id"])
        took_s, held = time.monotonic() - began, peak_bytes(group.pid("m1"))
    assert done["state"] == "succeeded", done
    assert wrong_as_reported(done, program) + await wrong_when_read(api.session, api.url, done, program) == []
    return took_s, held


async def test_slow_or_stalled_readers_use_little_master_memory(tmp_path: Path) -> None:
    async with a_group(tmp_path, Shape(masters=1, agents=1)) as group:
        assert group.http is not None
        api, program = Api(group.http, group.urls["m1"]), output_programs.flood(50)
        await printed_beside(group, api, output_programs.flood(10), no_readers)  # warms up the master
        alone_s, alone = await printed_beside(group, api, program, no_readers)
        beside_s, beside = await printed_beside(group, api, program, bad_readers)
        print(f"alone {alone_s:.1f} s, {alone >> 10:,} KiB; beside all these {beside_s:.1f} s, {beside >> 10:,} KiB")
        assert beside - alone < (HALF_OPEN + GONE + 1) * EACH_BYTES + STANDING * PIECE_BYTES
