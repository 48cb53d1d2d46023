"""Background work with an owner: tasks that end with a block, threads that are always waited for, futures that fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

T = TypeVar("T")


@asynccontextmanager
async def running(*services: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `services` while the block runs and cancel them at its end.

    The first service that fails cancels the block. That error, or the block's own, is raised as it is and not in an
    ExceptionGroup: the caller of `async with Master(...)` should meet the error that happened.
    """
    block_error: BaseException | None = None
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(service) for service in services]
            try:
                yield
            except BaseException as error:  # raised again below
                block_error = error
            for task in tasks:
                task.cancel()
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    if block_error is not None:
        raise block_error


async def together(*jobs: Coroutine[Any, Any, object]) -> None:
    """Run `jobs` at one time, to their ends. The first error cancels the others, and is raised as it is."""
    try:
        async with asyncio.TaskGroup() as group:
            # A group that fails while it waits at its end leaves this task marked as cancelled (before Python 3.13),
            # and in 3.11.2 its next `asyncio.timeout` then raises CancelledError.
            if tasks := [group.create_task(job) for job in jobs]:
                await asyncio.wait(tasks)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def all_of(jobs: Iterable[Awaitable[Any]]) -> None:
    """Run jobs at one time, each to its end whatever the others do; then raise the first error."""
    for outcome in await asyncio.gather(*jobs, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


def begin_in(group: asyncio.TaskGroup, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Begin a task of the group. CancelledError if the group is ending, which its tasks may meet while they end."""
    try:
        return group.create_task(work)
    except RuntimeError:
        work.close()
        raise asyncio.CancelledError from None


async def finish_even_if_cancelled(work: asyncio.Future[T], *, discard: Callable[[T], object] | None = None) -> T:
    """Await `work`. If the caller is cancelled, wait for `work` to finish first, then re-raise.

    For threads and requests, which cannot be interrupted: once this returns or raises, what `work` used may be closed
    or removed. After a cancellation its result goes to `discard`.
    """
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        while not work.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([work])
        if not work.cancelled() and work.exception() is None and discard is not None:
            discard(work.result())
        raise


async def run_in_thread(work: Callable[..., T], *arguments: Any) -> T:
    """`asyncio.to_thread` that returns only when the thread is done, even if the caller is cancelled."""
    return await finish_even_if_cancelled(asyncio.get_running_loop().run_in_executor(None, work, *arguments))


def fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    """Set `error` unless `future` is done. Marked as retrieved, so that asyncio logs nothing if nobody awaits it."""
    if not future.done():
        future.set_exception(error)
        future.exception()
