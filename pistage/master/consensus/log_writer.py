"""Writes the Raft log in batches on a thread, and sends the messages that wait for those writes."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from pistage import raft
from pistage.errors import PistageError
from pistage.master.consensus.interfaces import NodeOwner, PeerTransport
from pistage.master.consensus.raft_log import RaftLog

log = logging.getLogger(__name__)

_SPACE_RETRY_S = 0.5


class RaftLogWriter:
    """Queues the Raft node's writes, and reports to the node when each batch is durable.

    The driver, which owns the node, appends to `writes` and `sends_after_write`. Each write has a sequence number,
    `seq`. A message in `sends_after_write` is held back until the write with its `after_seq` is durable.
    """

    def __init__(self, driver: NodeOwner, durable_log: RaftLog, transport: PeerTransport) -> None:
        self._driver = driver
        self._log = durable_log
        self._transport = transport
        self.writes: deque[raft.Persist] = deque()
        self.sends_after_write: deque[raft.Send] = deque()
        self._is_writing = False  # a batch is being written, or waits for a retry because the disk was full
        self._deferred_calls: list[Callable[[], None]] = []
        self._durable_seq = 0
        self._durable = asyncio.Event()  # set and replaced after each write

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread until the block exits. Then close the log on that thread, which may still be using it."""
        with ThreadPoolExecutor(1, "log") as self._thread:
            try:
                yield
            finally:
                self._thread.submit(self._log.close)

    async def wait_until_durable(self, seq: int) -> None:
        while self._durable_seq < seq:
            await self._durable.wait()

    async def use_next_generation(self) -> None:
        """Record in the log that the next copy of the state is the one in use."""
        await asyncio.get_running_loop().run_in_executor(self._thread, self._log.use_next_generation)

    def call_when_idle(self, call: Callable[[], None]) -> None:
        """Run the callback `call` now, or after the Raft log write that the leader currently has in progress.

        The delay lets all proposals that arrive during one write share the next write. On a master that is not the
        leader, `call` always runs at once.
        """
        self._deferred_calls.append(call)
        if not self._is_writing or self._driver.node.leadership is None:
            self.run_deferred_calls()

    def run_deferred_calls(self) -> None:
        calls, self._deferred_calls = self._deferred_calls, []
        for call in calls:
            asyncio.get_running_loop().call_soon(call)

    def write_next(self) -> None:
        """Start to write all queued writes as one batch, unless a batch is already in progress."""
        if self._is_writing or not self.writes or self._driver.is_closed:
            return
        batch = tuple(self.writes)
        self._is_writing = True
        writing = asyncio.get_running_loop().run_in_executor(self._thread, self._log.write, batch)
        writing.add_done_callback(lambda done: self._write_done(batch, done.exception()))

    def _write_done(self, batch: Sequence[raft.Persist], error: BaseException | None) -> None:
        with self._driver.stop_on_error():
            self._handle_write(batch, error)

    def _handle_write(self, batch: Sequence[raft.Persist], error: BaseException | None) -> None:
        self._is_writing = False
        self.run_deferred_calls()
        if error is None:
            self._report_durable(batch)
        elif isinstance(error, PistageError):  # the log raises this type only for a full disk
            self._wait_for_space()
        else:
            log.critical("raft.db cannot be written: %s", error)
            self._driver.step(raft.DiskFault(fault=raft.FaultKind.FAILED))
            self._driver.fail(error)

    def _wait_for_space(self) -> None:
        """Retry the failed batch later. It stays in `writes`, because the node's log in memory already holds it."""
        if not self._driver.node.writes.is_disk_full:  # log only the first failure
            log.error("the disk is full: raft.db cannot be written until space is freed")
        self._is_writing = True  # blocks `write_next` until `_retry_write`
        self._driver.step(raft.DiskFault(fault=raft.FaultKind.FULL))
        asyncio.get_running_loop().call_later(_SPACE_RETRY_S, self._retry_write)

    def _report_durable(self, batch: Sequence[raft.Persist]) -> None:
        """Dequeue a written batch, send the messages that waited for it, and tell the node."""
        for _ in batch:
            self.writes.popleft()
        newest = batch[-1]
        self._durable_seq = newest.seq
        self._durable.set()
        self._durable = asyncio.Event()
        while self.sends_after_write and (self.sends_after_write[0].after_seq or 0) <= newest.seq:
            self._transport.send(self.sends_after_write.popleft().message)
        self._driver.step(raft.Durable(seq=newest.seq, term=newest.term, last_index=newest.last_index))

    def _retry_write(self) -> None:
        self._is_writing = False
        self.write_next()
