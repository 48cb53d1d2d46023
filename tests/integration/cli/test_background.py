"""Tests of error reporting when the CLI runs an async service in a background thread (`run_service_in_thread`).

If both the service and the `with` block fail, the earlier error is raised.
"""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from pistage.background import running
from pistage.cli.process.background import _ServiceThread, run_service_in_thread


def test_earlier_service_failure_is_raised_even_while_it_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun, is_closing, is_left = threading.Event(), threading.Event(), threading.Event()
    leave = _ServiceThread.leave

    def leaving(self: _ServiceThread[None], *, is_failed: bool) -> None:
        is_left.set()
        leave(self, is_failed=is_failed)

    async def fail() -> None:
        await asyncio.to_thread(has_begun.wait)
        raise OSError("the disk is full")

    @asynccontextmanager
    async def service() -> AsyncIterator[None]:
        try:
            async with running(fail()):
                yield
        finally:
            is_closing.set()
            await asyncio.to_thread(is_left.wait)

    def lose_the_connection() -> None:
        has_begun.set()
        is_closing.wait()
        raise ConnectionError("cut off")

    monkeypatch.setattr(_ServiceThread, "leave", leaving)
    with pytest.raises(OSError, match="the disk is full"), run_service_in_thread(service(), when_failed=lambda _: None):
        lose_the_connection()


def test_a_failure_while_closing_does_not_hide_the_error_of_the_block() -> None:
    @asynccontextmanager
    async def service() -> AsyncIterator[None]:
        try:
            yield
        finally:
            raise OSError("cannot close")

    with pytest.raises(ValueError, match="wrong"), run_service_in_thread(service(), when_failed=lambda _: None):
        raise ValueError("wrong")
