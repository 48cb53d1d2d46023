"""Reads the files that a master's log store has written."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pistage.master.logs import index_blocks, run_index
from pistage.master.logs.index_blocks import IndexBlock
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import OutputLimits


def records_in(store: OutputStore, run_id: str, start: int, count: int) -> list[FrameRecord]:
    """Return up to `count` index records starting at number `start`."""
    return run_index.read_records(store.directory / run_id / "index", start, count)


def blocks_in(store: OutputStore, run_id: str) -> list[IndexBlock]:
    """Return the run's index blocks."""
    return list(index_blocks.each(store.directory / run_id / "blocks"))


def bytes_in(store: OutputStore, run_id: str, key: StreamKey, place: int, length: int) -> bytes:
    """Return up to `length` bytes of a stream, starting at the stored byte `place`."""
    return run_index.read_bytes(store.directory / run_id, key, place, length)


@asynccontextmanager
async def a_store(
    directory: Path, *, run_bytes_max: int = 1 << 30, step_bytes_max: int = 1 << 30, free_bytes_min: int = 0
) -> AsyncIterator[OutputStore]:
    store = OutputStore(directory, OutputLimits(run_bytes_max, step_bytes_max, free_bytes_min))
    async with asyncio.TaskGroup() as group:
        serving = group.create_task(store.serve())
        try:
            yield store
        finally:
            serving.cancel()
    store.close()
