"""Tests the virtual clock that async unit and integration tests run on."""

import asyncio
import time
from datetime import UTC, datetime

import pytest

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
