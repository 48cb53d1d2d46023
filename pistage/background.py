"""Structured concurrency helpers for asyncio: background tasks that are scoped to a block, and threads that are always
awaited.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any


@asynccontextmanager
async def running(*services: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `services` in the background during the `async with` block, and cancel them when it exits.

    If a service fails, the block is cancelled. The first error of a service, or the block's own error, is raised
    directly instead of in an `ExceptionGroup`, so that the caller of `async with Master(...)` can catch the original
    exception.
    """
    block_error: BaseException | None = None
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(service) for service in services]
            try:
                yield
            except BaseException as error:  # re-raised below
                block_error = error
            for task in tasks:
                task.cancel()
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    if block_error is not None:
        raise block_error


async def run_concurrently(*jobs: Coroutine[Any, Any, object]) -> None:
    """Run `jobs` concurrently and wait for all of them.

    If a job fails, cancel the others and raise its error unwrapped.
    """
    try:
        async with asyncio.TaskGroup() as group:
            for job in jobs:
                group.create_task(job)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def wait_at_most(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until `event` is set or `seconds` have passed. `None` means no time limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


async def all_of(jobs: Iterable[Awaitable[Any]]) -> None:
    """Run `jobs` concurrently and let each finish even if others fail. Then raise the first error, if any."""
    for outcome in await asyncio.gather(*jobs, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


async def both_of[T, U](first: Awaitable[T], second: Awaitable[U]) -> tuple[T, U]:
    """Run two jobs concurrently, and return their results. Both finish before an error is raised, as with `all_of`."""
    one, other = await asyncio.gather(first, second, return_exceptions=True)
    if isinstance(one, BaseException):
        raise one
    if isinstance(other, BaseException):
        raise other
    return one, other


def start_in_group[T](group: asyncio.TaskGroup, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start `work` as a task in `group`.

    Raise `CancelledError` if the group is already shutting down, which can happen when one of its tasks starts more
    work during its cleanup.
    """
    try:
        return group.create_task(work)
    except RuntimeError:
        work.close()
        raise asyncio.CancelledError from None


async def finish_even_if_cancelled[T](work: asyncio.Future[T], *, discard: Callable[[T], object] | None = None) -> T:
    """Await `work`. If the caller is cancelled, wait for `work` to finish first, then re-raise the cancellation.

    Use this for threads and requests, which cannot be interrupted. Once this function returns or raises, it is safe to
    close or remove the resources that `work` used. After a cancellation, the result of `work` is passed to `discard`.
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


async def run_in_thread[T](work: Callable[..., T], *arguments: Any) -> T:
    """Run `work` in a thread like `asyncio.to_thread`, but wait for the thread even if the caller is cancelled."""
    return await finish_even_if_cancelled(asyncio.get_running_loop().run_in_executor(None, work, *arguments))


def fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    """Set `error` on `future` unless it is already done.

    The exception is marked as retrieved, so asyncio logs no warning if the future is never awaited.
    """
    if not future.done():
        future.set_exception(error)
        future.exception()
