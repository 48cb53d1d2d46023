"""Reads the files of output for the API, in threads of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.run_index import FrameRecord, StreamKey

_THREADS = 4  # separate, so that only readers wait when they keep the disk busy
T = TypeVar("T")


class OutputFiles:
    """Reads the output below `directory`. PistageError `storage` for damage."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._threads = ThreadPoolExecutor(_THREADS, "readers")

    def of(self, run_id: str) -> Path:
        """The directory with the output of a run."""
        return self._directory / run_id

    async def do(self, work: Callable[[], T]) -> T:
        """Run `work` in one of the threads. It should wait for the disk, or release the interpreter lock."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def records(self, run_id: str, start: int, count: int) -> list[FrameRecord]:
        """Up to `count` records from number `start` on; none at the end."""
        if count <= 0:
            return []
        return await self.do(lambda: run_index.read_records(self.of(run_id) / "index", start, count))

    async def read(self, run_id: str, key: StreamKey, place: int, length: int) -> bytes:
        """Read `length` bytes of a stream from the stored byte `place` on."""
        return await self.do(lambda: read_whole(self.of(run_id), key, place, length))


def read_whole(directory: Path, key: StreamKey, place: int, length: int) -> bytes:
    """Read exactly `length` bytes of a stream. PistageError `storage` if there are fewer."""
    data = run_index.read_bytes(directory, key, place, length)
    if len(data) != length:
        raise PistageError(Code.STORAGE, f"run {directory.name}: its files hold less output than its index says")
    return data
