"""A clock that stands still while the process works, and jumps to the next timer when the process is idle.

Timers therefore fire in the same order on every machine, no timeout expires because of load, and a day takes no time.
Call `install` before importing Pistage, because some classes store `time.monotonic` when they are defined. Time stays
real outside `CLOCK.running()`. `datetime.now`, `time.sleep`, `time.perf_counter` and file times are always real.
"""

import asyncio
import contextvars
import math
import selectors
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import aiosqlite

_REAL_NS, _REAL_WALL_NS, _REAL_CLOCK_NS = time.monotonic_ns, time.time_ns, time.clock_gettime_ns
_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_BUSY_POLL_S = 0.005
_IO_ROUND_S = 0.0005
_STANDSTILL_MAX_S = 1.0
_NUDGE_S = 0.05
_SOCKET_WAIT_SHARE = 0.02
_SOCKET_WAIT_MIN_S = 0.001  # the resolution of epoll
_SOCKET_WAIT_MAX_S = 0.5


class VirtualClock:
    """The time of this process, in nanoseconds since the start of `running`."""

    def __init__(self) -> None:
        self.elapsed_ns = 0
        self.origins_ns: dict[str, int] = {}  # by clock; empty while time is real
        self._flowing_since_ns: int | None = None

    @property
    def is_running(self) -> bool:
        return bool(self.origins_ns)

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
    def running(self, *, shares_context: bool = False) -> Iterator[None]:
        """Make time virtual during the block, starting from the real time, and track the work of threads.

        With `shares_context`, every job of a thread pool sees the context variables of its caller.
        """
        real_ns = {"wall": _REAL_WALL_NS(), "monotonic": _REAL_NS(), "boot": _REAL_CLOCK_NS(_BOOT_CLOCK)}
        self.elapsed_ns = 0
        # Whole milliseconds, so that timestamps are rounded alike in every run.
        self.origins_ns = {clock: now_ns - now_ns % 1_000_000 for clock, now_ns in real_ns.items()}
        try:
            with _tracking_threads(shares_context=shares_context):
                yield
        finally:
            self.origins_ns = {}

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
    """An event loop that advances `CLOCK` instead of waiting, unless a thread or a subprocess is still working.

    It knows the jobs of thread pools and aiosqlite, and the subprocesses of asyncio. Unless `is_strict`, a little time
    also passes during work; see `_TolerantSelector`.
    """

    def __init__(self, *, is_strict: bool = True) -> None:
        self._is_strict = is_strict
        self._processes: list[asyncio.SubprocessTransport] = []
        super().__init__((_Selector if is_strict else _TolerantSelector)(self._is_busy))

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        started_ns = CLOCK.now_ns()
        job = super().run_in_executor(executor, func, *arguments)
        if self._is_strict:
            return job

        # A job usually takes time through the round of I/O in which its thread wakes the loop. There is no such round
        # if the thread finishes at once, or if the loop finds the result before the thread has woken it.
        def take_time(_: object) -> None:
            if CLOCK.now_ns() == started_ns and not CLOCK.is_flowing:
                CLOCK.jump(_IO_ROUND_S)

        if job.done():  # awaiting it does not yield, so a callback would run too late
            take_time(job)
        else:
            job.add_done_callback(take_time)
        return job

    async def subprocess_exec(self, *arguments: Any, **options: Any) -> Any:
        with _working():
            transport, protocol = await super().subprocess_exec(*arguments, **options)
        self._processes.append(transport)
        return transport, protocol

    async def shutdown_default_executor(self, *arguments: Any, **options: Any) -> None:
        with _working():  # this waits for a plain thread with a timeout
            await super().shutdown_default_executor(*arguments, **options)

    def _is_busy(self) -> bool:
        self._processes = [one for one in self._processes if one.get_returncode() is None]
        return bool(_unfinished or self._processes)


def install() -> None:
    """Replace the clocks of this process with ones that follow `CLOCK` while it is running."""
    for name, clock in (("time", "wall"), ("monotonic", "monotonic")):
        setattr(time, name, partial(_read_s, clock, getattr(time, name)))
        setattr(time, f"{name}_ns", partial(_read_ns, clock, getattr(time, f"{name}_ns")))
    boot_ns = partial(_read_ns, "boot", partial(_REAL_CLOCK_NS, _BOOT_CLOCK))
    time.clock_gettime_ns = lambda kind: boot_ns() if kind == _BOOT_CLOCK else _REAL_CLOCK_NS(kind)


def _read_ns(clock: str, real_ns: Callable[[], int]) -> int:
    return origins_ns[clock] + CLOCK.now_ns() if (origins_ns := CLOCK.origins_ns) else real_ns()


def _read_s(clock: str, real_s: Callable[[], float]) -> float:
    return (origins_ns[clock] + CLOCK.now_ns()) / 1e9 if (origins_ns := CLOCK.origins_ns) else real_s()


class _Selector(selectors.DefaultSelector):
    def __init__(self, is_busy: Callable[[], bool]) -> None:
        super().__init__()
        self._is_busy = is_busy

    def select(self, timeout: float | None = None) -> Any:
        if not timeout or CLOCK.is_flowing or not CLOCK.is_running:
            return super().select(timeout)
        if self._is_busy():
            return super().select(_BUSY_POLL_S)
        if not (events := super().select(self._wait_before_jump_s(timeout))):
            CLOCK.jump(timeout)
        return events

    def _wait_before_jump_s(self, jump_s: float) -> float:
        return 0


class _TolerantSelector(_Selector):
    """A selector for code that expects time to behave as on an idle machine.

    - Each round of I/O takes a fixed time, so that consecutive requests have different timestamps.
    - The kernel can deliver loopback data late, so a jump first waits briefly for open sockets.
    - A blocked thread may itself be waiting for a timer, so the clock advances by at least 50 ms per real second.
    """

    def __init__(self, is_busy: Callable[[], bool]) -> None:
        super().__init__(is_busy)
        self._seen_ns, self._seen_at_s = CLOCK.now_ns(), time.perf_counter()

    def select(self, timeout: float | None = None) -> Any:
        if CLOCK.is_flowing:
            return super().select(timeout)
        if time.perf_counter() - self._seen_at_s > _STANDSTILL_MAX_S:
            if (lag_s := _NUDGE_S - (CLOCK.now_ns() - self._seen_ns) / 1e9) > 0:
                CLOCK.jump(lag_s)
                timeout = 0
            self._seen_ns, self._seen_at_s = CLOCK.now_ns(), time.perf_counter()
        if events := super().select(timeout):
            CLOCK.jump(_IO_ROUND_S)
        return events

    def _wait_before_jump_s(self, jump_s: float) -> float:
        has_sockets = len(self.get_map()) > 1  # one socket belongs to the event loop
        wait_s = min(jump_s * _SOCKET_WAIT_SHARE, _SOCKET_WAIT_MAX_S)
        return wait_s if has_sockets and wait_s >= _SOCKET_WAIT_MIN_S else 0


@contextmanager
def _tracking_threads(*, shares_context: bool) -> Iterator[None]:
    with ExitStack() as stack:
        stack.callback(_unfinished.clear)
        submit = _tracking_submit(ThreadPoolExecutor.submit, shares_context=shares_context)
        stack.enter_context(patch.object(ThreadPoolExecutor, "submit", submit))
        for name in ("_connect", "_execute", "close"):  # aiosqlite has its own threads
            tracked = _tracking_call(getattr(aiosqlite.Connection, name))
            stack.enter_context(patch.object(aiosqlite.Connection, name, tracked))
        yield


@contextmanager
def _working() -> Iterator[None]:
    _unfinished.add(token := object())
    try:
        yield
    finally:
        _unfinished.discard(token)


def _tracking_call(method: Any) -> Any:
    async def call(*arguments: Any, **options: Any) -> Any:
        with _working():
            return await method(*arguments, **options)

    return call


def _tracking_submit(submit: Any, *, shares_context: bool) -> Any:
    """Wrap `submit`, so that a job is unfinished until it has woken the event loop."""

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
            _unfinished.discard(result)

        job = submit(executor, contextvars.copy_context().run, run) if shares_context else submit(executor, run)
        _unfinished.add(result)
        job.add_done_callback(finish)
        return result

    return tracked
