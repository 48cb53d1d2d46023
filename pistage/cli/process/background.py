"""Runs an asyncio service in a background thread, for CLI commands, which have no event loop of their own."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, suppress

from pistage.cli.process import signals


@contextmanager
def run_service_in_thread[T](
    service: AbstractAsyncContextManager[T], *, when_failed: Callable[[BaseException], object]
) -> Iterator[T]:
    """Run the async context manager `service` in a thread for the duration of a `with` statement.

    Yield the value that the service yields. An exception in the statement's body stops the service. If the service
    fails first, `when_failed` is called at once, and the service's exception is raised when the `with` statement exits.
    """
    thread = _ServiceThread(service, when_failed)
    thread.start()
    try:
        yield thread.service_value.result()
    except BaseException:
        # A failing service closes its sockets before its exception arrives here, so wait for its thread to finish.
        thread.leave(is_failed=True)
        # If the service failed first, it has probably caused the body's exception, so raise the service's instead.
        if thread.service_error is not None and not thread.was_stopped_by_caller:
            raise thread.service_error from None
        raise
    thread.leave(is_failed=False)
    if thread.service_error is not None:
        raise thread.service_error


class _BodyFailedError(Exception):
    """Tells the service's context manager that the body of the caller's `with` statement has raised an exception."""


class _ServiceThread[T]:
    """Enters `service` on an event loop in a new thread, and stays inside it until `leave` is called."""

    def __init__(self, service: AbstractAsyncContextManager[T], when_failed: Callable[[BaseException], object]) -> None:
        self._service = service
        self._when_failed = when_failed
        self._thread = threading.Thread(target=self._run, name="service", daemon=True)

        # Set by the service's thread.
        self._loop: asyncio.AbstractEventLoop | None = None
        self.service_value: Future[T] = Future()  # what the service yields, or the error with which it fails to start
        self.service_error: BaseException | None = None
        self.was_stopped_by_caller = False  # the service was still running when the request to stop arrived

        # Set by `leave`.
        self._stop_requested = asyncio.Event()
        self._has_body_failed = False

    def start(self) -> None:
        self._thread.start()

    def leave(self, *, is_failed: bool) -> None:
        """Stop the service, and wait for its thread to exit. With `is_failed`, the service sees an exception."""
        assert self._loop is not None, "the service thread has started"
        self._has_body_failed = is_failed
        with suppress(RuntimeError):  # the event loop has already closed
            self._loop.call_soon_threadsafe(self._stop_requested.set)
        self._thread.join()

    def _run(self) -> None:
        try:
            asyncio.run(self._serve_until_stopped())
        except _BodyFailedError:
            pass  # the caller's thread has the real exception
        except BaseException as error:  # re-raised in the caller's thread
            self.service_error = error
            has_started = self.service_value.done()
            if has_started:
                self._when_failed(error)
            else:
                self.service_value.set_exception(error)

    async def _serve_until_stopped(self) -> None:
        self._loop = asyncio.get_running_loop()
        async with signals.unwrap_exception_group(), self._service as value:
            self.service_value.set_result(value)
            await self._stop_requested.wait()
            self.was_stopped_by_caller = True
            if self._has_body_failed:
                raise _BodyFailedError
