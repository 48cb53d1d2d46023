"""The output of steps on disk: a raw file for each stream and an index for each run, both append-only.

`logs/<run>/<attempt>/<step>.<stream>` holds a stream's bytes as they were printed. `logs/<run>/index` has a record of
fixed size for each frame, in the order of arrival, so that a run can be read with its streams merged, and reading can
resume at any record. A frame is appended exactly where its stream ends: repeated bytes are trimmed, and a frame that
begins beyond the end is refused. A frame that is durable here may not be acknowledged yet: see `replication`.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import os
import shutil
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, islice
from pathlib import Path
from typing import Any, TypeVar

from pistage.background import fail_future
from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.run_index import StreamKey
from pistage.master.logs.run_state import FilesSeen, Stream
from pistage.master.logs.writer import Appended, FullDiskError, IncomingFrame, OutputLimits, OutputWriter
from pistage.master.state.signals import Signals
from pistage.value import Frozen
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent, Fetched, Fit, RecordBatch

log = logging.getLogger(__name__)

_QUEUE_FRAMES = 256  # at most 64 MiB; when it is full, sessions wait, and so do their agents (back-pressure)
_BATCH_FRAMES = 64
_LISTED_AT_ONCE = 500
_REMOVED = ".removed"  # suffix of a directory that is being deleted
T = TypeVar("T")


class OutputStore:
    """The output on this master. Run `serve()` in a task group while any other method is in use, then call `close()`.

    One thread does all writing, and it alone knows how long the streams are; readers open files of their own.
    """

    def __init__(self, directory: Path, bounds: OutputLimits) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self._writer = OutputWriter(directory, bounds)
        self._thread = ThreadPoolExecutor(1, "logs")
        self._queue: asyncio.Queue[_QueuedFrame | _QueuedJob] = asyncio.Queue(maxsize=_QUEUE_FRAMES)
        self._is_refusing = self._is_working = False
        self.signals = Signals()  # by run: more of its output may be read, or the run has ended

    async def serve(self) -> None:
        """Write queued frames in batches, until cancelled."""
        loop = asyncio.get_running_loop()
        batch: list[_QueuedFrame | _QueuedJob] = []
        try:
            while True:
                batch = [await self._queue.get()]
                while len(batch) < _BATCH_FRAMES and not self._queue.empty():
                    batch.append(self._queue.get_nowait())
                self._is_working = True
                answers = await loop.run_in_executor(self._thread, self._work, batch)
                self._is_working = False
                self._log_disk_state(answers)
                for queued, answer in zip(batch, answers, strict=True):
                    _settle(queued.answer, answer)
        finally:
            left = [self._queue.get_nowait() for _ in range(self._queue.qsize())]
            for queued in [*batch, *left]:  # written or not: no caller may wait for ever
                _settle(queued.answer, PistageError(Code.UNAVAILABLE, "this master is stopping", hint="try again"))

    def _work(self, batch: Sequence[_QueuedFrame | _QueuedJob]) -> list[Any]:
        answers: list[Any] = []
        for kind, group in groupby(batch, type):
            if kind is _QueuedFrame:
                answers += self._writer.write([queued.incoming for queued in group if isinstance(queued, _QueuedFrame)])
            else:
                answers += [job.done() for job in group if isinstance(job, _QueuedJob)]
        return answers

    def _log_disk_state(self, answers: Sequence[Any]) -> None:
        refusals = [answer for answer in answers if isinstance(answer, FullDiskError)]
        if bool(refusals) is not self._is_refusing:
            self._is_refusing = bool(refusals)
            if refusals:
                log.error("output is refused, steps wait: %s", refusals[0])
            else:
                log.info("output is accepted again")

    # --- for the leader -----------------------------------------------------------------------------------------

    async def append(self, run_id: str, frame: OutputFrame | OutputGap, *, term: int) -> asyncio.Future[Appended]:
        """Queue a frame, waiting while the queue is full. The future is done once the frame is durable here.

        The future raises PistageError `storage` while the disk is full (the sender keeps the frame and tries again),
        and `conflict` if a later term was promised.
        """
        if not (ids.is_id(run_id) and ids.is_id(frame.attempt_id) and frame.step.isascii() and frame.step.isdigit()):
            raise PistageError(Code.INVALID, "a frame must carry the ids of its run, attempt and step")
        queued = _QueuedFrame(IncomingFrame(run_id, frame, term), asyncio.get_running_loop().create_future())
        await self._queue.put(queued)
        return queued.answer

    async def promise(self, term: int) -> None:
        """Refuse leaders of lower terms from now on. PistageError `conflict` if a higher term was promised already."""
        await self._run_job(lambda: self._writer.promise(term))

    async def begin_term(self, run_id: str, term: int) -> Extent:
        """Append the barrier of this term to a run that has output of earlier terms; returns how much there is."""
        return await self._run_job(lambda: self._writer.begin_term(run_id, term))

    # --- for other masters, too ---------------------------------------------------------------------------------

    async def survey(self, term: int, run_ids: Sequence[str]) -> tuple[Extent, ...]:
        """Promise the term, then report how much output there is of each of these runs."""
        return await self._run_job(lambda: self._writer.survey(term, run_ids))

    async def extend(self, term: int, batches: Sequence[RecordBatch]) -> tuple[Fit, ...]:
        """Store the leader's batches, replacing whatever contradicts them here; at most one batch for each run."""
        return await self._run_job(lambda: self._writer.extend(term, batches))

    async def inventory(self, before: str, limit: int) -> tuple[Extent, ...]:
        """List the runs that have output here, newest first: at most `limit`, all older than `before` ("" for any).

        The extents are read from the indexes without checking them.
        """
        return await asyncio.to_thread(self._inventory, before, limit)

    def _inventory(self, before: str, limit: int) -> tuple[Extent, ...]:
        names = (name for name in _run_ids_in(self.directory) if not before or name < before)
        newest = heapq.nlargest(limit, names)
        return tuple(Extent(name, *run_index.extent(self.directory / name / "index")) for name in newest)

    async def read_batch(self, run_id: str, start: int, end: int, bytes_max: int) -> RecordBatch:
        """Read the records `start` to `end - 1` and their output: at most `bytes_max`, but at least one record."""
        parts = await asyncio.to_thread(run_index.read_batch, self.directory / run_id, start, end, bytes_max)
        return RecordBatch(run_id, start, *parts)

    async def fetch(self, run_id: str, start: int, before: bytes, bytes_max: int) -> Fetched:
        """Read from record `start` on if the record before it is `before`; else the answer says where to try next."""
        return await asyncio.to_thread(self._fetch, run_id, start, before, bytes_max)

    def _fetch(self, run_id: str, start: int, before: bytes, bytes_max: int) -> Fetched:
        if not ids.is_id(run_id) or start < 0:
            raise PistageError(Code.INVALID, "a fetch must name a run by its id, and a record from 0 on")
        directory = self.directory / run_id
        count, _ = run_index.extent(directory / "index")
        if start > count:
            return Fetched(Fit(False, count), b"", b"")
        if not run_index.is_preceded_by(directory / "index", start, before):
            return Fetched(Fit(False, run_index.first_of_term(directory / "index", start - 1)), b"", b"")
        _, records, data, stubs = run_index.read_batch(directory, start, count, bytes_max)
        return Fetched(Fit(True, start + len(records) // run_index.RECORD_BYTES), records, data, stubs)

    # --- sealing ------------------------------------------------------------------------------------------------

    async def streams(self, run_id: str, attempt_ids: Collection[str]) -> dict[StreamKey, Stream] | None:
        """How long the streams of these attempts are; None if the run is not open: read its index then."""
        return await self._run_job(lambda: self._writer.streams(run_id, attempt_ids))

    async def seal(self, run_id: str, attempt_id: str, fresh: Path | None, seen: FilesSeen) -> bool:
        """Replace an attempt's plain files by the sealed file `fresh`, or by the one that exists if `fresh` is None.

        Returns False, and changes nothing, if the plain files are not as `seen` any more.
        """
        aside = self.directory / (attempt_id + _REMOVED)
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)  # left by an interrupted call
        is_done = await self._run_job(lambda: self._writer.seal(run_id, attempt_id, fresh, seen, aside))
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)
        return is_done

    async def archive(self, run_id: str, attempt_id: str, stub: bytes) -> bool:
        """Replace an attempt's sealed file, which the archive has, by a stub; False if there is no such file."""
        return await self._run_job(lambda: self._writer.archive(run_id, attempt_id, stub))

    async def adopt(self, run_id: str, fresh: Path) -> bool:
        """Move the directory `fresh` into the place of a run that has no output here; False if it has some."""

        def move() -> bool:
            directory = self.directory / run_id
            if run_index.extent(directory / "index")[0]:
                return False
            self._writer.close_run(run_id)
            try:
                shutil.rmtree(directory, ignore_errors=True)
                fresh.rename(directory)
            except OSError as error:
                raise PistageError(Code.STORAGE, f"run {run_id} is not brought back: {error.strerror}") from None
            return True

        return await self._run_job(move)

    # --- runs that ended ----------------------------------------------------------------------------------------

    async def end(self, *run_ids: str) -> None:
        """Close the files of runs that are over, and wake their readers."""

        def forget() -> None:
            for run_id in run_ids:
                self._writer.close_run(run_id)

        if self._is_working or not self._queue.empty() or any(map(self._writer.has_open, run_ids)):
            await self._run_job(forget)
        for run_id in run_ids:
            self.signals.wake(run_id)

    async def remove(self, run_id: str) -> None:
        """Delete a run's output on this master. PistageError `unavailable` if the disk refuses."""
        directory, aside = self.directory / run_id, self.directory / (run_id + _REMOVED)

        def set_aside() -> None:
            # Renamed in one step by the writing thread, so that nobody opens, or writes to, a half-deleted directory.
            self._writer.close_run(run_id)
            run_index.close_sealed(directory)
            try:
                directory.rename(aside)
            except FileNotFoundError:
                pass
            except OSError as error:  # not fatal here: if the disk has failed, the next write finds out
                raise PistageError(Code.UNAVAILABLE, f"run {run_id} is not removed: {error.strerror}") from None

        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)
        await self._run_job(set_aside)
        self.signals.wake(run_id)
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)

    async def finish_removals(self) -> None:
        """Delete what is left of removals that a stop of this master interrupted."""

        def finish() -> None:
            for path in self.directory.glob(f"*{_REMOVED}"):
                shutil.rmtree(path, ignore_errors=True)

        await asyncio.to_thread(finish)

    async def run_ids(self) -> AsyncGenerator[list[str], None]:
        """The ids of all runs that have output here, a page at a time, in no particular order."""
        names = _run_ids_in(self.directory)
        while page := await asyncio.to_thread(lambda: list(islice(names, _LISTED_AT_ONCE))):
            yield page

    def close(self) -> None:
        """Close every file."""
        self._thread.submit(self._writer.close).result()
        self._thread.shutdown()
        run_index.close_sealed(self.directory)

    async def _run_job(self, work: Callable[[], T]) -> T:
        job = _QueuedJob(work, asyncio.get_running_loop().create_future())
        await self._queue.put(job)
        answer: T = await job.answer
        return answer


class _QueuedFrame(Frozen, kw_only=False):
    incoming: IncomingFrame
    answer: asyncio.Future[Appended]


class _QueuedJob(Frozen, kw_only=False):
    work: Callable[[], Any]
    answer: asyncio.Future[Any]

    def done(self) -> Any:
        try:
            return self.work()
        except PistageError as refusal:  # any other error means that the disk failed, and ends the master
            return refusal


def _run_ids_in(directory: Path) -> Iterator[str]:
    # The generator owns the directory handle, so the last thread that uses it closes it. To close an os.scandir while
    # another thread reads from it would crash the process (readdir of NULL).
    with os.scandir(directory) as entries:
        for entry in entries:
            if ids.is_id(entry.name):
                yield entry.name


def _settle(future: asyncio.Future[Any], answer: Any) -> None:
    if isinstance(answer, PistageError):
        fail_future(future, answer)
    elif not future.done():
        future.set_result(answer)
