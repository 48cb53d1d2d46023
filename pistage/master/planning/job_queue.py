"""The queue that hands planning work to worker threads, so that the event loop stays free.

A job is one call, such as planning or linting a file. A large job gets a thread to itself. Consecutive small jobs go to
one thread as a batch. That saves thread switches, and often lets the planned runs be stored with one Raft log write.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from pistage.core import limits
from pistage.value import Frozen

_THREADS: Final = 2  # planning is CPU-bound, and takes at most a fraction of a second per file
_SMALL_BYTES: Final = 16 * limits.KIB  # a file this small is planned in milliseconds, unless its templates expand a lot
_BATCH_JOBS_MAX: Final = 32

#: Returns the worker thread's connection to the state database, and opens it on the first call.
OpenState = Callable[[], sqlite3.Connection]


class PlanningOutcome(Frozen):
    """What a job has returned or raised."""

    value: Any = None
    error: Exception | None = None


class PlanningJob(Frozen):
    """Queued work, and the future on which its caller waits."""

    work: Callable[[OpenState], Any]
    future: asyncio.Future[Any]
    is_small: bool

    def run(self, open_state: OpenState) -> PlanningOutcome:
        """Do the work. Call this in a worker thread."""
        if self.future.done():  # the client disconnected
            return PlanningOutcome()
        try:
            return PlanningOutcome(value=self.work(open_state))
        except Exception as error:
            return PlanningOutcome(error=error)

    def deliver(self, outcome: PlanningOutcome) -> None:
        """Pass the outcome to the caller, unless it has been cancelled. Call this in the event loop."""
        if self.future.done():
            return
        if outcome.error is not None:
            self.future.set_exception(outcome.error)
        else:
            self.future.set_result(outcome.value)


class PlanningQueue:
    """Starts jobs in the order of their arrival, in at most `_THREADS` threads.

    `run_batch` is called in a worker thread, and returns the outcome of each job that it has run. It may stop after any
    job, and the remaining jobs then return to the front of the queue.
    """

    def __init__(self, run_batch: Callable[[Sequence[PlanningJob]], list[PlanningOutcome]]) -> None:
        self._run_batch = run_batch
        self._jobs: deque[PlanningJob] = deque()
        self._busy_threads = 0

    async def submit[T](self, work: Callable[[OpenState], T], *, size: int) -> T:
        """Run `work` in a worker thread, and return its result. `size` is the length of the text to be planned."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._jobs.append(PlanningJob(work=work, future=future, is_small=size <= _SMALL_BYTES))
        self._start_batches()
        return await future

    def _start_batches(self) -> None:
        while self._jobs and self._busy_threads < _THREADS:
            batch = self._take_batch()
            self._busy_threads += 1
            outcomes = asyncio.get_running_loop().run_in_executor(None, self._run_batch, batch)
            outcomes.add_done_callback(partial(self._finish_batch, batch))

    def _take_batch(self) -> list[PlanningJob]:
        batch = [self._jobs.popleft()]
        if batch[0].is_small:
            while self._jobs and self._jobs[0].is_small and len(batch) < _BATCH_JOBS_MAX:
                batch.append(self._jobs.popleft())
        return batch

    def _finish_batch(self, batch: Sequence[PlanningJob], finished: asyncio.Future[list[PlanningOutcome]]) -> None:
        self._busy_threads -= 1
        outcomes = finished.result()
        for job, outcome in zip(batch, outcomes, strict=False):
            job.deliver(outcome)
        not_started = batch[len(outcomes) :]
        self._jobs.extendleft(reversed(not_started))  # back to the front of the queue, in their original order
        self._start_batches()
