"""Applies committed Raft entries to the state database, one batch at a time."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

from pistage import raft
from pistage.background import finish_even_if_cancelled
from pistage.core import limits
from pistage.master.consensus.interfaces import NodeOwner
from pistage.master.state.database import AppliedBatch, Reader, StateDatabase, VacuumResult

log = logging.getLogger(__name__)

# The bounds of an event loop time slice for applying entries.
_SLICE_MIN_S = 0.005
_SLICE_MAX_S = 0.05


class EntryApplier:
    """Owns the state database, the worker thread that writes to it, and the queue of committed entries.

    The caller appends entries to `queue` and calls `apply_next`. A batch then starts on the event loop (`_prepare`),
    finishes on the worker thread, and is reported back on the event loop (`_apply_done`).

    `on_applied` receives each batch with its results, on the event loop.
    """

    state: StateDatabase
    reader: Reader

    def __init__(self, driver: NodeOwner, on_applied: Callable[[Sequence[raft.Entry], AppliedBatch], None]) -> None:
        self._driver = driver
        self._on_applied = on_applied
        self.queue: deque[raft.Entry] = deque()
        self._is_applying = False
        self._is_paused = False
        self._applying_since = 0.0
        self._apply_idle = asyncio.Event()  # set while no batch is being applied
        self._apply_idle.set()

    @asynccontextmanager
    async def running(self, open_state: Callable[[], StateDatabase]) -> AsyncIterator[None]:
        """Keep the state open until the block exits. The caller opens and closes `reader`."""
        with ThreadPoolExecutor(1, "apply") as self._thread:
            self.state = await asyncio.get_running_loop().run_in_executor(self._thread, open_state)
            try:
                self.reader = Reader(self.state.path)
                yield
            finally:
                self._thread.submit(self.state.close)  # the thread may still be using the state

    @property
    def apply_s(self) -> float:
        """Return how many seconds have been spent so far on applying the current batch of Raft entries to the state, or
        0 if none is being applied.
        """
        return time.monotonic() - self._applying_since if self._is_applying else 0.0

    def apply_next(self) -> None:
        """Start applying the next batch from the queue, if that is possible now."""
        if self._is_applying or self._is_paused or not self.queue or self._driver.is_closed:
            return
        batch = [self.queue.popleft() for _ in range(min(len(self.queue), limits.APPLY_BATCH_MAX))]
        self._is_applying = True
        self._applying_since = time.monotonic()
        self._apply_idle.clear()
        asyncio.get_running_loop().call_soon(self._prepare, batch, self._applying_since)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Wait for the current batch of entries, and apply no other until the block exits."""
        self._is_paused = True
        try:
            await self._apply_idle.wait()
            yield
        finally:
            self._is_paused = False
            self.apply_next()

    async def vacuum(self) -> VacuumResult:
        """Give some of the state's free space back to the file system, between two batches."""
        async with self.paused():
            stepping = asyncio.get_running_loop().run_in_executor(self._thread, self.state.vacuum)
            return await finish_even_if_cancelled(stepping)

    async def switch_to(self, state: StateDatabase) -> StateDatabase:
        """Continue with another state, and return the former one. Call this only while `paused`."""
        await self.reader.move(state.path)
        # Switch to the new state only after the reader has switched, so that `applied_index` is never ahead of what a
        # read sees.
        former, self.state = self.state, state
        return former

    def _prepare(self, batch: Sequence[raft.Entry], queued_at: float) -> None:
        """Start applying a batch of committed Raft entries to the state database.

        Small commands are applied on the event loop, and the batch is then passed to a worker thread to finish. Small
        commands are cheaper on the event loop, because on a thread each SQL statement would release and reacquire the
        GIL.

        The work on the event loop is split into time slices. The longer a slice has waited to be scheduled, the longer
        it may run, so that new requests cannot starve the batch.
        """
        if self._driver.is_closed:
            return
        loop = asyncio.get_running_loop()
        with self._driver.stop_on_error():
            waited_s = time.monotonic() - queued_at
            slice_s = min(max(waited_s, _SLICE_MIN_S), _SLICE_MAX_S)
            needs_another_slice = self.state.prepare(batch, slice_s)
            if needs_another_slice:
                loop.call_soon(self._prepare, batch, time.monotonic())
                return
            applying = loop.run_in_executor(self._thread, self.state.apply, batch)
            applying.add_done_callback(lambda done: self._apply_done(batch, done))

    def _apply_done(self, batch: Sequence[raft.Entry], done: asyncio.Future[AppliedBatch]) -> None:
        with self._driver.stop_on_error():
            self._handle_apply(batch, done)

    def _handle_apply(self, batch: Sequence[raft.Entry], done: asyncio.Future[AppliedBatch]) -> None:
        self._is_applying = False
        self._apply_idle.set()
        error = done.exception()
        if error is not None:
            if self._driver.is_closed:
                return
            log.critical("entries %d to %d cannot be applied: %s", batch[0].index, batch[-1].index, error)
            self._driver.fail(error)
            return
        self._on_applied(batch, done.result())
