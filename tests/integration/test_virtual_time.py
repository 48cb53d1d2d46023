"""Tests the virtual clock that async unit and integration tests run on."""

import asyncio
import time
from concurrent.futures import Executor, Future
from datetime import UTC, datetime

import pytest

from tests.support.thread_jobs import run_job_that_finishes_at_once, run_job_that_finishes_later

DAY_S = 86_400


def is_time_real() -> bool:
    before = datetime.now(UTC).timestamp()
    return before - 0.001 <= time.time() <= datetime.now(UTC).timestamp() + 0.001


async def test_a_day_passes_at_once_on_all_clocks() -> None:
    wall_s, monotonic_s = time.time(), time.monotonic()
    await asyncio.sleep(DAY_S)
    assert (time.time() - wall_s, time.monotonic() - monotonic_s) == pytest.approx((DAY_S, DAY_S), abs=1)


@pytest.mark.real_clock("tests the marker")
async def test_a_marked_test_sees_real_time() -> None:
    await asyncio.to_thread(time.sleep, 0.01)
    assert is_time_real()


def test_a_synchronous_test_sees_real_time() -> None:
    assert is_time_real()


async def test_slow_threads_and_subprocesses_cause_no_timeout() -> None:
    async with asyncio.timeout(0.5):
        process = await asyncio.create_subprocess_exec("sleep", "1.2")
        await asyncio.to_thread(time.sleep, 0.6)
        assert await process.wait() == 0


@pytest.mark.parametrize("run_job", [run_job_that_finishes_at_once, run_job_that_finishes_later])
async def test_time_passes_during_a_job_in_a_thread(run_job) -> None:
    started_ns = time.monotonic_ns()
    await run_job()
    assert time.monotonic_ns() > started_ns


async def test_time_passes_during_a_job_whose_result_arrives_without_waking_the_loop() -> None:
    loop = asyncio.get_running_loop()

    class SilentExecutor(Executor):
        """Acts like a thread that has queued its result for the event loop, but has not woken the loop yet."""

        def submit(self, work, /) -> Future:
            job = Future()
            loop.call_soon(job.set_result, work())
            return job

    started_ns = time.monotonic_ns()
    await loop.run_in_executor(SilentExecutor(), lambda: None)
    assert time.monotonic_ns() > started_ns
