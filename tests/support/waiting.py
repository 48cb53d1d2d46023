"""Polls for a condition that has no event to wait on, such as the content of a file or field."""

import asyncio
from collections.abc import Callable


async def until(claim: Callable[[], bool], timeout_s: float = 120) -> None:
    """Wait until `claim` returns true, or raise TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while not claim():  # noqa: ASYNC110
            await asyncio.sleep(0.002)
