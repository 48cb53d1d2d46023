"""Runs a command's coroutine, treating SIGTERM and SIGHUP like Ctrl-C, and unwraps exception groups."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from pistage.client.blocking import run_blocking
from pistage.errors import PistageError
from pistage.platforms import signals_named


@asynccontextmanager
async def unwrap_exception_group() -> AsyncIterator[None]:
    """Replace an exception group raised in the block with one of its exceptions, preferring a PistageError."""
    try:
        yield
    except BaseExceptionGroup as group:
        raise _first(group) from None


def run[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run a command's coroutine synchronously, without asyncio, and return its result.

    The coroutine must use blocking I/O.

    Meanwhile, SIGTERM, SIGHUP and Ctrl-Break on Windows raise KeyboardInterrupt, as Ctrl-C does.
    """
    before = {one: signal.getsignal(one) for one in signals_named("SIGTERM", "SIGHUP", "SIGBREAK")}
    # Leave signals alone that are deliberately ignored, for example by nohup.
    caught = [number for number, handler in before.items() if handler != signal.SIG_IGN]
    for number in caught:
        signal.signal(number, signal.default_int_handler)
    try:
        return run_blocking(main)
    finally:
        for number in caught:
            signal.signal(number, before[number])


def _first(group: BaseExceptionGroup[BaseException]) -> BaseException:
    leaves = [leaf for error in group.exceptions for leaf in _leaves(error)]
    return next((leaf for leaf in leaves if isinstance(leaf, PistageError)), leaves[0])


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]
