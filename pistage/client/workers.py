"""Concurrent work of a command: each worker is a thread with its own client, and reports to the main thread."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, Self

from pistage.client.blocking import done
from pistage.client.client import Client
from pistage.client.sockets import SocketNetwork

#: Reports waiting to be read; a worker that reports more has to wait.
_TOLD_MAX: Final = 64
_LEAVING_S: Final = 1.0
#: A signal that comes just before a wait, or to another thread, does not end the wait: Python heeds it only afterwards.
_SIGNAL_S: Final = 0.25

Tell = Callable[[object], None]
Work = Callable[[Client, Tell], Coroutine[Any, Any, None]]


class LeftError(Exception):
    """Raised in a worker to end it, because its results are not needed any more."""


class Worker:
    """A worker thread. `is_over` once it has ended and all its reports were read."""

    def __init__(self, told: queue.Queue[tuple[Worker, object]], client: Client, work: Work) -> None:
        self.is_over = False
        self.error: BaseException | None = None
        self._told, self._client, self._work = told, client, work
        self._is_left = False
        self.thread = threading.Thread(target=self._run, daemon=True)

    def leave(self) -> None:
        """End the worker, even if it is waiting."""
        self._is_left = True
        network = self._client.network
        assert isinstance(network, SocketNetwork), "threads need a blocking network"
        network.cut(LeftError())

    def _run(self) -> None:
        try:
            done(self._at_work())
        except BaseException as error:  # raised by `told_until`
            self.error = error
        self._told.put((self, self))

    async def _at_work(self) -> None:
        async with self._client as client:
            await self._work(client, self._tell)

    def _tell(self, told: object) -> None:
        if self._is_left:
            raise LeftError
        self._told.put((self, told))


class Workers:
    """Workers that end with this block. `told_until` raises their errors."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._told: queue.Queue[tuple[Worker, object]] = queue.Queue(_TOLD_MAX)
        self._workers: list[Worker] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        deadline = time.monotonic() + _LEAVING_S
        for worker in self._workers:
            worker.leave()
        while not all(worker.is_over for worker in self._workers) and (left_s := deadline - time.monotonic()) > 0:
            self._next(left_s)  # so that none waits to report

    def start(self, work: Work) -> Worker:
        """Start a worker."""
        worker = Worker(self._told, self.client.another(), work)
        self._workers.append(worker)
        worker.thread.start()
        return worker

    def told_until(self, last: Worker, *, timeout_s: float | None = None) -> Iterator[object]:
        """Yield the reports of all workers until `last` has ended, or until the timeout."""
        deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while not last.is_over and (left_s := deadline - time.monotonic()) > 0:
            worker, told = self._next(min(left_s, _SIGNAL_S)) or (None, None)
            if worker is not None and told is worker:
                if worker.error is not None:
                    raise worker.error
            elif worker is not None:
                yield told

    def _next(self, timeout_s: float) -> tuple[Worker, object] | None:
        """The next report. The last one of a worker is the worker itself."""
        try:
            worker, told = self._told.get(timeout=timeout_s)
        except queue.Empty:
            return None
        worker.is_over = told is worker
        return worker, told
