"""A TCP proxy that drops connections after a given number of bytes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from pistage.client import Client
from tests.support.master.fakes import TOKEN, Api


class BreakingLine:
    """A proxy to the master that drops the connection after each number of response bytes in `cuts`."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.cuts: list[int] = []
        self.breaks = 0
        self._served: set[asyncio.Task[Any]] = set()

    async def close(self) -> None:
        """Close the connections that are still open."""
        for task in self._served:
            task.cancel()
        await asyncio.gather(*self._served, return_exceptions=True)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._served.add(task)
        there, back = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            async with asyncio.TaskGroup() as group:
                asking = group.create_task(self._ask(reader, back))
                await self._answer(there, writer)
                asking.cancel()
        except* ConnectionError:
            pass
        finally:
            writer.transport.abort()
            back.transport.abort()

    async def _ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(4096):
            writer.write(data)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(min(4096, self.cuts[-1]) if self.cuts else 4096):
            writer.write(data)
            await writer.drain()
            if self.cuts:
                self.cuts[-1] -= len(data)
                if self.cuts[-1] <= 0:
                    self.cuts.pop()
                    self.breaks += 1
                    return


@asynccontextmanager
async def through_a_breaking_line(api: Api) -> AsyncIterator[tuple[Client, BreakingLine]]:
    line = BreakingLine(int(api.url.rpartition(":")[2]))
    server = await asyncio.start_server(line.serve, "127.0.0.1", 0)
    async with server:
        async with Client([f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"], TOKEN) as client:
            yield client, line
        await line.close()
