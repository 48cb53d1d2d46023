"""Runs the async client without an event loop, as the CLI does.

There is only one client implementation, and it is asynchronous. On a `SocketNetwork`, every await blocks instead of
suspending, so a coroutine runs to completion in a single step. Concurrent work uses threads: see `workers`.
"""

from __future__ import annotations

import time
from collections.abc import Coroutine
from typing import Any


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop and return its result. It may await only a blocking client and `pause`."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    work.close()
    raise AssertionError("something was awaited that needs an event loop")


async def pause(seconds: float) -> None:
    """Sleep for `seconds` by blocking the thread, for coroutines that run without an event loop."""
    time.sleep(seconds)  # noqa: ASYNC251 - there is no event loop to block
