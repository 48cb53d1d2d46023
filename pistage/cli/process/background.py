"""Runs an asyncio service in a background thread, for CLI commands, which have no event loop of their own."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from typing import Generic, TypeVar

from pistage.cli.process import signals

T = TypeVar("T")


@contextmanager
def run_service_in_thread(
    service: AbstractAsyncContextManager[T], *, when_failed: Callable[[BaseException], object]
) -> Iterator[T]:
    """Run the async context manager `service` in a thread for the duration of a `with` statement.

    Yield the value that the service yields. An exception in the statement's body stops the service. If the service
    fails first, `when_failed` is called at once, and the service's exception is raised when the `with` statement exits.
    """
    running = _ServiceThread(service, when_failed)
    running.thread.start()
    try:
        yield running.made.result()
    except BaseException:
        # A failing service closes its sockets before its exception arrives here, so wait for its thread to finish.
        running.leave(is_failed=True)
        # If the service failed first, it has probably caused the block's exception, so raise the service's instead.
        if running.failure is not None and not running.has_outlasted_block:
            raise running.failure from None
        raise
    running.leave(is_failed=False)
    if running.failure is not None:
        raise running.failure


class _BlockFailedError(Exception):
    """Raised in a background thread to shut down its service, because the code that used the service in a `with`
    statement raised an exception.
    """


class _ServiceThread(Generic[T]):
    """The thread that runs a service, with the value that the service yielded and the exception that stopped it."""

    def __init__(self, service: AbstractAsyncContextManager[T], when_failed: Callable[[BaseException], object]) -> None:
        self.made: Future[T] = Future()  # the value that the service yields
        self.failure: BaseException | None = None
        self.has_outlasted_block = False  # whether the service was still running when the `with` block ended
        self.thread = threading.Thread(target=self._run, name="service", daemon=True)
        self._service = service
        self._when_failed = when_failed
        self._left = asyncio.Event()  # set when the `with` block has ended
        self._is_block_failed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def leave(self, *, is_failed: bool) -> None:
        """Stop the asyncio service that runs in this background thread, and wait for the thread to exit."""
        assert self._loop is not None, "the service thread has started"
        self._is_block_failed = is_failed
        with suppress(RuntimeError):  # the event loop has already closed
            self._loop.call_soon_threadsafe(self._left.set)
        self.thread.join()

    def _run(self) -> None:
        try:
            asyncio.run(self._live())
        except _BlockFailedError:
            pass
        except BaseException as error:  # re-raised in the command's thread
            self.failure = error
            if self.made.done():
                self._when_failed(error)
            else:
                self.made.set_exception(error)

    async def _live(self) -> None:
        self._loop = asyncio.get_running_loop()
        async with signals.unwrap_exception_group(), self._service as made:
            self.made.set_result(made)
            await self._left.wait()
            self.has_outlasted_block = True
            if self._is_block_failed:
                raise _BlockFailedError
