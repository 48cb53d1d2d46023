"""Reads log files for the API, in a dedicated thread pool."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.run_index import FrameRecord, StreamKey

_THREADS = 4  # a separate pool, so that readers who saturate the disk delay only other readers


class OutputFiles:
    """Asynchronous read access to the log files under `directory`. Damaged files raise PistageError `storage`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._threads = ThreadPoolExecutor(_THREADS, "readers")

    def of(self, run_id: str) -> Path:
        """Return the log directory of a run."""
        return self._directory / run_id

    async def do[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread pool for reading logs, and return its result.

        `work` should be I/O-bound or release the GIL.
        """
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def records(self, run_id: str, start: int, count: int) -> list[FrameRecord]:
        """Return up to `count` index records of a run, starting at record `start`."""
        if count <= 0:
            return []
        return await self.do(lambda: run_index.read_records(self.of(run_id) / "index", start, count))

    async def read(self, run_id: str, key: StreamKey, place: int, length: int) -> bytes:
        """Read `length` stored bytes of a stream, starting at file offset `place`."""
        return await self.do(lambda: read_whole(self.of(run_id), key, place, length))


def read_whole(directory: Path, key: StreamKey, place: int, length: int) -> bytes:
    """Read exactly `length` bytes of a log stream, starting at offset `place`.

    Raises PistageError `storage` if fewer are stored.
    """
    data = run_index.read_bytes(directory, key, place, length)
    if len(data) != length:
        raise PistageError(Code.STORAGE, f"run {directory.name}: its log files are shorter than its index states")
    return data
