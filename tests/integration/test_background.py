"""Tests of starting a background asyncio task with `start_in_group`.

While the task group is being cancelled, no task may be started or leaked.
"""

import asyncio
import gc

import pytest

from pistage.background import start_in_group


async def test_cancelled_task_group_starts_no_new_tasks(recwarn: pytest.WarningsRecorder) -> None:
    begun: list[str] = []

    async def note() -> None:
        begun.append("more")

    async def begin_at_the_end(group: asyncio.TaskGroup) -> None:
        await start_in_group(group, note())
        try:
            await asyncio.Event().wait()
        finally:
            start_in_group(group, note())

    async def work() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(begin_at_the_end(group))

    async with asyncio.TaskGroup() as owner:
        task = owner.create_task(work())
        while not begun:  # noqa: ASYNC110
            await asyncio.sleep(0)
        task.cancel()
    gc.collect()
    assert task.cancelled() and begun == ["more"]
    assert not recwarn.list
