"""A proxy in front of a container engine that records every request, separately from the standard input of execs."""

import asyncio
import re
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class RecordingEngine:
    """Forwards connections to the engine's socket. `address` is the proxy's own."""

    def __init__(self, engine: str, address: str) -> None:
        self._engine, self.address = engine.removeprefix("unix://"), address
        self.requests: list[bytes] = []  # the request line, headers and decoded body of each
        self.stdin = b""
        self.cut_before = b""  # the first connection whose standard input has these bytes is closed before them
        self.served: set[asyncio.Task[object] | None] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.served.add(asyncio.current_task())
        answers, engine = await asyncio.open_unix_connection(self._engine)
        try:
            async with asyncio.TaskGroup() as group:
                both = [group.create_task(self._ask(reader, engine)), group.create_task(_copy(answers, writer))]
                _, pending = await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                for one in pending:
                    one.cancel()
        except* ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()
            engine.close()

    async def _ask(self, reader: asyncio.StreamReader, engine: asyncio.StreamWriter) -> None:
        head = b""
        while b"\r\nupgrade:" not in head.lower():
            head = await reader.readuntil(b"\r\n\r\n")
            sent, body = await _read_body(reader, head.lower())
            self.requests.append(head + body)
            engine.write(head + sent)
        while data := await reader.read(1 << 16):
            self.stdin += data
            if self.cut_before and self.cut_before in data:
                engine.write(data.partition(self.cut_before)[0])
                self.cut_before = b""
                return
            engine.write(data)


async def _read_body(reader: asyncio.StreamReader, head: bytes) -> tuple[bytes, bytes]:
    """Return a request's body as it was sent, and without the chunked encoding."""
    if b"\r\ntransfer-encoding: chunked" not in head:
        length = re.search(rb"\r\ncontent-length: (\d+)", head)
        body = await reader.readexactly(int(length[1]) if length else 0)
        return body, body
    sent, body, size = b"", b"", -1
    while size:
        line = await reader.readline()
        chunk = await reader.readexactly((size := int(line, 16)) + 2)
        sent, body = sent + line + chunk, body + chunk[:size]
    return sent, body


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()


@asynccontextmanager
async def a_recording_engine(engine: str) -> AsyncIterator[RecordingEngine]:
    with tempfile.TemporaryDirectory() as directory:  # a test's own directory is too long for a socket
        proxy = RecordingEngine(engine, f"unix://{directory}/engine.sock")
        async with await asyncio.start_unix_server(proxy.serve, f"{directory}/engine.sock") as server:
            try:
                yield proxy
            finally:
                server.close()
                served = [task for task in proxy.served if task is not None]
                for task in served:
                    task.cancel()
                await asyncio.gather(*served, return_exceptions=True)
