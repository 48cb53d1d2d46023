"""Tests of the window that limits the bytes or the requests of transfers."""

import asyncio

import pytest

from pistage.agent.files.window import TransferWindow


async def waiting_for(group: asyncio.TaskGroup, window: TransferWindow, amount: int) -> asyncio.Task[None]:
    task = group.create_task(window.take(amount))
    await asyncio.sleep(0)
    assert not task.done()
    return task


async def test_small_amount_does_not_overtake_a_large_one() -> None:
    window = TransferWindow(10)
    await window.take(6)
    async with asyncio.TaskGroup() as group:
        large = await waiting_for(group, window, 9)
        small = await waiting_for(group, window, 2)
        window.release(6)
        await large
        assert not small.done()
        window.resize(11)
    assert not window.has_room(1)


async def test_amount_above_the_size_is_admitted_alone() -> None:
    window = TransferWindow(10)
    async with window.holding(50):
        assert not window.has_room(1)
    assert window.has_room(50)


@pytest.mark.parametrize("was_admitted", [False, True])
async def test_cancelled_caller_takes_nothing(was_admitted: bool) -> None:
    window = TransferWindow(10)
    await window.take(3)
    await window.take(3)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        cancelled = await waiting_for(group, window, 7)
        await waiting_for(group, window, 4)
        if was_admitted:
            window.release(3)
        cancelled.cancel()
    assert window.has_room(3) is was_admitted
    assert not window.has_room(4)
