"""Runs a job in a thread with either outcome of the race between that thread and `run_in_executor`.

If the thread finishes before `run_in_executor` returns, asyncio sets the result directly. Otherwise the thread wakes
the event loop. The operating system normally decides which of the two happens.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

_WAIT_S = 30


async def run_job_that_finishes_at_once() -> None:
    with _WaitingExecutor() as executor:
        job = asyncio.get_running_loop().run_in_executor(executor, lambda: None)
        assert job.done()
        await job


async def run_job_that_finishes_later() -> None:
    may_finish = threading.Event()
    with ThreadPoolExecutor() as executor:
        job = asyncio.get_running_loop().run_in_executor(executor, may_finish.wait, _WAIT_S)
        assert not job.done()
        may_finish.set()
    await job  # the thread has been joined, so it has already woken the event loop


class _WaitingExecutor(ThreadPoolExecutor):
    def submit(self, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        job = super().submit(work, *arguments, **options)
        wait([job], timeout=_WAIT_S)
        return job
