"""Counts the SQLite steps and file operations of this process, and attributes them to background loops and routes.

A loop is any asyncio task that runs a coroutine of Pistage, so a new loop is measured without being registered.
"""

import asyncio
import contextvars
import os
import sqlite3
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from pistage.master.logs.archive import Archive
from tests.support.paths import ROOT

SQL_STEPS, FILE_OPERATIONS = "SQL steps", "file operations"
_SOURCE = f"{ROOT / 'pistage'}/"
_PLUMBING = ("state/database.py", "state/read_connection.py", "background.py")
_LISTINGS = {"os.listdir", "os.scandir"}
_FILE_EVENTS = {"open", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.utime", *_LISTINGS}
_LOOP = contextvars.ContextVar("loop", default="")
_NO_LOOP = "startup, or a request of a master or agent"


class Work(NamedTuple):
    """A statement or a file operation of one function, in one phase. `route` is "" for background work.

    The loop is no part of it, because the loop that happens to apply a batch of Raft entries depends on timing.
    """

    phase: str
    route: str
    unit: str
    operation: str


class Meter:
    """The counts so far. Only work inside `phase` is counted, and only files below `directory`."""

    def __init__(self, directory: Path) -> None:
        self._tallies: defaultdict[Work, _Tally] = defaultdict(_Tally)
        self.loops: set[str] = set()
        self.owners: defaultdict[Work, set[str]] = defaultdict(set)  # the loops or the route that did the work
        self._directory, self._phase, self._route = str(directory), "", ""
        self._lock, self._listing = threading.Lock(), threading.local()

    @contextmanager
    def phase(self, name: str, *, route: str = "") -> Iterator[None]:
        """Count the work during the block. With `route`, attribute all but that of loops to the route."""
        outer = self._phase, self._route
        self._phase, self._route = name, route
        try:
            yield
        finally:
            self._phase, self._route = outer

    def install(self) -> None:
        """Start observing this process and its running event loop. This cannot be undone."""
        asyncio.get_running_loop().set_task_factory(self._create_task)
        sys.addaudithook(self._audit)
        for name in ("stat", "lstat"):  # these raise no audit event
            setattr(os, name, self._counting(name, getattr(os, name)))
        self._observe_archive()
        connect = sqlite3.connect

        def connect_counting(*arguments: Any, factory: type = sqlite3.Connection, **options: Any) -> Any:
            bases = (_Connection,) if factory is sqlite3.Connection else (_Connection, factory)
            return connect(*arguments, factory=type("Connection", bases, {"meter": self}), **options)

        sqlite3.connect = connect_counting

    def take_costs(self) -> Counter[Work]:
        """Return the counts, and start again from zero."""
        costs = Counter({work: tally.count for work, tally in self._tallies.items()})
        self._tallies.clear()
        return costs

    def tally_of(self, unit: str, operation: str) -> _Tally | None:
        """Return the count for an operation of the caller, or None outside a phase."""
        if not self._phase:
            return None
        loop = _LOOP.get()
        work = Work(self._phase, "" if loop else self._route, unit, f"{_calling_function()}: {operation}")
        with self._lock:
            self.owners[work].add(loop or self._route or _NO_LOOP)
            return self._tallies[work]

    def add_file_operations(self, operation: str, count: int = 1) -> None:
        if (tally := self.tally_of(FILE_OPERATIONS, operation)) is not None:
            tally.count += count

    def _create_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        is_of_route = self._route and not _LOOP.get()
        if not is_of_route and options.get("context") is None and (name := _loop_name(coroutine)):
            options["context"] = contextvars.copy_context()
            options["context"].run(_LOOP.set, name)
            self.loops.add(name)
        return asyncio.Task(coroutine, loop=loop, **options)

    def _observe_archive(self) -> None:
        """Count each request to the archive and each listed object as a file operation."""
        request, objects_below = Archive._translating_errors, Archive.objects_below

        def counted_request(archive: Archive, what: str) -> Any:
            self.add_file_operations("request to the archive")
            return request(archive, what)

        def counted_objects(archive: Archive, name: str) -> Iterator[tuple[str, float]]:
            for one in objects_below(archive, name):
                self.add_file_operations("object in a listing of the archive")
                yield one

        Archive._translating_errors, Archive.objects_below = counted_request, counted_objects

    def _counting(self, name: str, function: Any) -> Any:
        def counted(path: Any, **options: Any) -> Any:
            if self._is_measured(path):
                self.add_file_operations(name)
            return function(path, **options)

        return counted

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _FILE_EVENTS or not self._is_measured(arguments[0]) or getattr(self._listing, "is_own", False):
            return
        entries = 0
        if event in _LISTINGS:  # a listing costs one operation for each entry
            self._listing.is_own = True
            with suppress(OSError):
                entries = len(os.listdir(arguments[0]))  # noqa: PTH208 - may be a file descriptor
            self._listing.is_own = False
        self.add_file_operations(event, 1 + entries)

    def _is_measured(self, path: Any) -> bool:
        """Return whether a path is in the directory. Descriptors and paths relative to them always count."""
        return bool(self._phase) and (not str(path).startswith("/") or str(path).startswith(self._directory))


class _Connection(sqlite3.Connection):
    """A connection that charges each SQLite step to its latest statement."""

    meter: Meter

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        self._charge_to(sql)
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        self._charge_to(sql)
        return super().executemany(sql, parameters)

    def set_progress_handler(self, handler: Any, n: int) -> None:
        """Ignore the master's step budget, which would interrupt a long statement and run it again on a thread."""

    def _charge_to(self, sql: str) -> None:
        tally = self.meter.tally_of(SQL_STEPS, sql)
        super().set_progress_handler(None if tally is None else tally.add_one, 1)


class _Tally:
    def __init__(self) -> None:
        self.count = 0

    def add_one(self) -> None:
        self.count += 1


def _loop_name(coroutine: Any) -> str:
    """Return the name of a coroutine of Pistage, or "". A wrapper is named after the coroutine that it receives."""
    frame = getattr(coroutine, "cr_frame", None)
    if frame is None or not frame.f_code.co_filename.startswith(_SOURCE):
        return ""
    wrapped = [_loop_name(value) for value in frame.f_locals.values() if isinstance(value, Coroutine)]
    if any(wrapped):
        return max(wrapped)
    owner = frame.f_locals.get("self")
    # Many loops share these two classes, so their callback identifies them.
    if type(owner).__name__ in {"DueWork", "DueWorkers"}:
        return str(getattr(owner._do, "__qualname__", owner._do))
    return str(frame.f_code.co_qualname)


def _calling_function() -> str:
    frame = sys._getframe()
    while frame := frame.f_back:
        path = frame.f_code.co_filename
        if path.startswith(_SOURCE) and not path.endswith(_PLUMBING):
            return f"{path.removeprefix(_SOURCE)} {frame.f_code.co_qualname}"
    return "a thread"
