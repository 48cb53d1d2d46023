"""A clock that stands still while the process works, and jumps to the next timer when the process is idle.

Timers therefore fire in the same order on every machine, no timeout expires because of load, and a day takes no time.
Call `install` before importing Pistage, because some classes store `time.monotonic` when they are defined.
"""

import asyncio
import contextvars
import math
import selectors
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import aiosqlite

_REAL_NS = time.monotonic_ns
_BUSY_POLL_S = 0.005


class VirtualClock:
    """The time of this process, in nanoseconds since `install`."""

    def __init__(self) -> None:
        self.elapsed_ns = 0
        self._flowing_since_ns: int | None = None

    @property
    def is_flowing(self) -> bool:
        return self._flowing_since_ns is not None

    def now_ns(self) -> int:
        since_ns = self._flowing_since_ns
        return self.elapsed_ns + (0 if since_ns is None else _REAL_NS() - since_ns)

    def jump(self, seconds: float) -> None:
        """Move forward at once, as after a suspend: each timer that becomes due fires a single time."""
        self.elapsed_ns += math.ceil(seconds * 1e6) * 1_000

    @contextmanager
    def flowing(self) -> Iterator[None]:
        """Follow real time during the block, for work that involves processes with their own clocks."""
        self._flowing_since_ns = _REAL_NS()
        try:
            yield
        finally:
            self.elapsed_ns, self._flowing_since_ns = self.now_ns(), None


CLOCK = VirtualClock()
_unfinished: set[object] = set()  # one token for each job on another thread


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that advances `CLOCK` instead of waiting, unless a thread or a subprocess is still working."""

    def __init__(self) -> None:
        self._processes: list[asyncio.SubprocessTransport] = []
        super().__init__(_Selector(self._is_busy))

    async def subprocess_exec(self, *arguments: Any, **options: Any) -> Any:
        with _working():
            transport, protocol = await super().subprocess_exec(*arguments, **options)
        self._processes.append(transport)
        return transport, protocol

    def _is_busy(self) -> bool:
        self._processes = [one for one in self._processes if one.get_returncode() is None]
        return bool(_unfinished or self._processes)


def install() -> None:
    """Replace the clocks of this process with `CLOCK`, and track the work of its threads."""
    real_clock_ns = time.clock_gettime_ns
    wall_ns, monotonic_ns, boot_ns = time.time_ns(), _REAL_NS(), real_clock_ns(time.CLOCK_BOOTTIME)
    time.time_ns = lambda: wall_ns + CLOCK.now_ns()
    time.time = lambda: time.time_ns() / 1e9
    time.monotonic_ns = lambda: monotonic_ns + CLOCK.now_ns()
    time.monotonic = lambda: time.monotonic_ns() / 1e9
    time.clock_gettime_ns = lambda kind: (
        boot_ns + CLOCK.now_ns() if kind == time.CLOCK_BOOTTIME else real_clock_ns(kind)
    )
    ThreadPoolExecutor.submit = _tracking_submit(ThreadPoolExecutor.submit)
    for name in ("_connect", "_execute", "close"):  # aiosqlite has its own threads
        setattr(aiosqlite.Connection, name, _tracking_call(getattr(aiosqlite.Connection, name)))


class _Selector(selectors.DefaultSelector):
    def __init__(self, is_busy: Callable[[], bool]) -> None:
        super().__init__()
        self._is_busy = is_busy

    def select(self, timeout: float | None = None) -> Any:
        if CLOCK.is_flowing or not timeout:
            return super().select(timeout)
        if self._is_busy():
            return super().select(_BUSY_POLL_S)
        if not (events := super().select(0)):
            CLOCK.jump(timeout)
        return events


@contextmanager
def _working() -> Iterator[None]:
    _unfinished.add(token := object())
    try:
        yield
    finally:
        _unfinished.remove(token)


def _tracking_call(method: Any) -> Any:
    async def call(*arguments: Any, **options: Any) -> Any:
        with _working():
            return await method(*arguments, **options)

    return call


def _tracking_submit(submit: Any) -> Any:
    """Wrap `submit`, so that a job runs in the caller's context and is unfinished until it has woken the event loop."""

    def tracked(executor: ThreadPoolExecutor, work: Any, /, *arguments: Any, **options: Any) -> Future[Any]:
        result: Future[Any] = Future()

        def run() -> None:
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(work(*arguments, **options))
                except BaseException as error:  # passed on to the caller
                    result.set_exception(error)

        def finish(_: object) -> None:
            result.cancel()  # has an effect only if the executor dropped the job
            _unfinished.remove(result)

        job = submit(executor, contextvars.copy_context().run, run)
        _unfinished.add(result)
        job.add_done_callback(finish)
        return result

    return tracked
