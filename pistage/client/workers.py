"""Concurrency for CLI commands, which have no event loop.

Each worker is a thread with its own client, and sends its results to the main thread through a queue.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, Self

from pistage.client.blocking import run_blocking
from pistage.client.client import Client
from pistage.client.sockets import SocketNetwork

#: Capacity of the result queue. A worker blocks while the queue is full.
_RESULTS_MAX: Final = 64
_STOP_TIMEOUT_S: Final = 1.0
#: The longest time that one wait for a result may block, which limits how long a signal handler is delayed. A signal
#: does not interrupt the wait if it arrives just before the wait or in another thread.
_SIGNAL_S: Final = 0.25

SendResult = Callable[[object], None]
Work = Callable[[Client, SendResult], Coroutine[Any, Any, None]]


class WorkerStoppedError(Exception):
    """Raised in a worker thread to stop it, because its results are no longer needed."""


class _Results:
    """A bounded queue that the main thread can read safely although Ctrl-C may interrupt it at any line.

    An interrupted `queue.Queue.get` can release its lock twice, and then raises `RuntimeError`. `SimpleQueue` cannot.
    """

    def __init__(self) -> None:
        self._items: queue.SimpleQueue[tuple[Worker, object]] = queue.SimpleQueue()
        # Acts as a semaphore, with one entry for each free place in `_items`.
        self._free_places: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(_RESULTS_MAX):
            self._free_places.put(None)

    def put(self, item: tuple[Worker, object]) -> None:
        self._free_places.get()
        self._items.put(item)

    def get(self, timeout: float) -> tuple[Worker, object]:
        item = self._items.get(timeout=timeout)
        self._free_places.put(None)
        return item


class Worker:
    """A thread that runs one coroutine with its own client.

    `is_over` becomes true once the thread has finished and all its results have been read.
    """

    def __init__(self, told: _Results, client: Client, work: Work) -> None:
        self.is_over = False
        self.error: BaseException | None = None
        self._results = told  # the queue of results, which all workers share
        self._client = client
        self._work = work
        self._is_stopped = False
        self.thread = threading.Thread(target=self._run, daemon=True)

    def leave(self) -> None:
        """Stop the worker, interrupting it if it is blocked on the network or sleeping."""
        self._is_stopped = True
        network = self._client.network
        assert isinstance(network, SocketNetwork), "threads need a blocking network"
        network.cut(WorkerStoppedError())

    def _run(self) -> None:
        try:
            run_blocking(self._at_work())
        except BaseException as error:  # re-raised by `told_until`
            self.error = error
        self._results.put((self, self))  # a worker sends itself as its last result, to signal that it has finished

    async def _at_work(self) -> None:
        async with self._client as client:
            await self._work(client, self._send_result)

    def _send_result(self, result: object) -> None:
        if self._is_stopped:
            raise WorkerStoppedError
        self._results.put((self, result))


class Workers:
    """Runs several API calls concurrently, each in its own thread, and stops the threads when the `with` block exits.

    The caller iterates over `told_until` to receive the threads' results. An error in a thread is re-raised there.
    """

    def __init__(self, client: Client) -> None:
        self.client = client
        self._results = _Results()
        self._workers: list[Worker] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for worker in self._workers:
            worker.leave()
        while not all(worker.is_over for worker in self._workers):
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            self._next(left_s)  # drain the queue so that no worker stays blocked on it

    def start(self, work: Work) -> Worker:
        """Start a worker thread that runs `work`, and return the worker.

        `work` receives an API client of its own, and a function with which to send results to the main thread.
        """
        worker = Worker(self._results, self.client.another(), work)
        self._workers.append(worker)
        worker.thread.start()
        return worker

    def told_until(self, last: Worker, *, timeout_s: float | None = None) -> Iterator[object]:
        """Yield the results that the worker threads send, as they arrive.

        Stop once the worker `last` has finished, or after `timeout_s` seconds. An error in a worker is re-raised here.
        """
        deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while not last.is_over:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            received = self._next(min(left_s, _SIGNAL_S))
            if received is None:
                continue
            worker, result = received
            has_finished = result is worker
            if not has_finished:
                yield result
            elif worker.error is not None:
                raise worker.error

    def _next(self, timeout_s: float) -> tuple[Worker, object] | None:
        """Wait for the next result from any worker thread, and return the pair (worker, result).

        Return None if no result arrives within `timeout_s` seconds. A worker signals that it has finished by sending
        its own `Worker` object as the result.
        """
        try:
            worker, result = self._results.get(timeout=timeout_s)
        except queue.Empty:
            return None
        worker.is_over = result is worker
        return worker, result
