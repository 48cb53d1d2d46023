"""Step logs on disk: one raw file per stream and one index per run, both append-only.

`logs/<run>/<attempt>/<step>.<stream>` holds a stream's bytes as they were printed. Agents send these bytes in chunks
("frames" in identifiers). `logs/<run>/index` has a fixed-size record for each chunk, in order of arrival. The index
lets readers merge a run's streams, and resume at any record.

A chunk is appended exactly at the end of its stream: repeated bytes are trimmed, and a chunk that starts past the end
is rejected. A chunk that is durable on this master is not necessarily acknowledged to the agent yet; see `replication`.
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
from typing import Any

from pistage.background import fail_future
from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs import run_index
from pistage.master.logs.inventory import extents_in
from pistage.master.logs.run_index import StreamKey
from pistage.master.logs.run_state import FileStamps, Stream
from pistage.master.logs.writer import AppendResult, FullDiskError, IncomingFrame, OutputLimits, OutputWriter
from pistage.master.state.signals import Signals
from pistage.value import Frozen
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent, Fetched, Fit, RecordBatch

log = logging.getLogger(__name__)

_QUEUE_FRAMES = 256  # At most 64 MiB. When the queue is full, sessions wait, and so do their agents (back-pressure).
_BATCH_FRAMES = 64
_LISTED_AT_ONCE = 500
_REMOVED = ".removed"  # suffix of a directory that is being deleted


class OutputStore:
    """The asynchronous interface to the step logs stored on this master.

    Run `serve()` in a task group while any other method is in use, then call `close()`. A single thread does all
    writing, and only that thread tracks stream lengths. Readers open their own files.
    """

    def __init__(self, directory: Path, bounds: OutputLimits) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self._writer = OutputWriter(directory, bounds)
        self._thread = ThreadPoolExecutor(1, "logs")
        self._queue: asyncio.Queue[_QueuedFrame | _QueuedJob] = asyncio.Queue(maxsize=_QUEUE_FRAMES)
        self._is_refusing = False  # whether the last batch was rejected because the disk is full
        self._is_working = False  # whether the writer thread is processing a batch
        self._listeners: list[Callable[[str], None]] = []
        self.signals = Signals()  # by run id: more logs are readable, or the run has finished

    def on_change(self, listener: Callable[[str], None]) -> None:
        """Register a callback that receives a run's id whenever logs of the run arrive or are compacted.

        For a chunk from an agent, the call comes when the chunk is queued, so it may not be on disk yet.
        """
        self._listeners.append(listener)

    def _report_change(self, run_id: str) -> None:
        for listener in self._listeners:
            listener(run_id)

    async def serve(self) -> None:
        """Write queued log chunks to disk in batches, until cancelled."""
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
            for queued in [*batch, *left]:  # written or not, no caller may be left waiting forever
                _settle(queued.answer, PistageError(Code.UNAVAILABLE, "this master is stopping", hint="try again"))

    def _work(self, batch: Sequence[_QueuedFrame | _QueuedJob]) -> list[Any]:
        """Process a batch in order on the writer thread, and return a result or a PistageError for each item.

        Consecutive chunks are written together, so that they share one sync.
        """
        answers: list[Any] = []
        for kind, group in groupby(batch, type):
            if kind is _QueuedFrame:
                answers += self._writer.write([queued.incoming for queued in group if isinstance(queued, _QueuedFrame)])
            else:
                answers += [job.done() for job in group if isinstance(job, _QueuedJob)]  # `done` runs the job
        return answers

    def _log_disk_state(self, answers: Sequence[Any]) -> None:
        refusals = [answer for answer in answers if isinstance(answer, FullDiskError)]
        is_refusing = bool(refusals)
        if is_refusing != self._is_refusing:
            self._is_refusing = is_refusing
            if refusals:
                log.error("logs are rejected, so steps are blocked: %s", refusals[0])
            else:
                log.info("logs are accepted again")

    # --- for the leader -----------------------------------------------------------------------------------------

    async def append(self, run_id: str, frame: OutputFrame | OutputGap, *, term: int) -> asyncio.Future[AppendResult]:
        """Queue a chunk of log output for writing, waiting if the queue is full.

        Return a future that completes once the chunk is durable on this master.

        The future raises PistageError `storage` while the disk is full; the agent then retains the chunk and retries.
        It raises `conflict` if this master has already accepted a leader with a Raft term above `term`.
        """
        # These three values become parts of a file path.
        if not (ids.is_id(run_id) and ids.is_id(frame.attempt_id) and frame.step.isascii() and frame.step.isdigit()):
            raise PistageError(Code.INVALID, "a frame must carry the ids of its run, attempt and step")
        queued = _QueuedFrame(IncomingFrame(run_id, frame, term), asyncio.get_running_loop().create_future())
        await self._queue.put(queued)
        self._report_change(run_id)
        return queued.answer

    async def promise(self, term: int) -> None:
        """Record on disk that this master rejects log writes from leaders of Raft terms below `term`.

        Raises PistageError `conflict` if a higher term is already recorded.
        """
        await self._run_job(lambda: self._writer.promise(term))

    async def begin_term(self, run_id: str, term: int) -> Extent:
        """Mark the start of this leader's term in a run's log index, and return the record count and last term.

        The marker (a barrier record) is appended only if the run has logs from earlier terms.
        """
        return await self._run_job(lambda: self._writer.begin_term(run_id, term))

    # --- replication between masters ---

    async def survey(self, term: int, run_ids: Sequence[str]) -> tuple[Extent, ...]:
        """Return how much of each run's log this master has, so that the leader can find the most complete copy.

        Each result holds the number of index records, and the Raft term of the last record. `term` is the leader's
        term. Before answering, this master records on disk that it rejects the leaders of earlier terms.
        """
        return await self._run_job(lambda: self._writer.survey(term, run_ids))

    async def extend(self, term: int, batches: Sequence[RecordBatch]) -> tuple[Fit, ...]:
        """Store log records that the leader has replicated to this follower, replacing any local records that conflict
        with them.

        `batches` must contain at most one batch per run. Each result says whether its batch was stored, and at which
        record the leader should continue.
        """
        fits = await self._run_job(lambda: self._writer.extend(term, batches))
        for batch in batches:
            self._report_change(batch.run_id)
        return fits

    async def inventory(self, before: str, limit: int) -> tuple[Extent, ...]:
        """List the runs that have logs on this master, newest first, each with its number of index records and the Raft
        term of the last one.

        Returns up to `limit` runs that are older than the run id `before`, or starts at the newest if that is "". The
        indexes are not validated. Each call lists the whole directory, so a master uses `StateInventory` instead.
        """
        return await asyncio.to_thread(self._inventory, before, limit)

    def _inventory(self, before: str, limit: int) -> tuple[Extent, ...]:
        names = (name for name in _run_ids_in(self.directory) if not before or name < before)
        return extents_in(self.directory, heapq.nlargest(limit, names))

    async def read_batch(self, run_id: str, start: int, end: int, bytes_max: int) -> RecordBatch:
        """Read a run's log index records `start` to `end - 1` with their log data, to send to another master.

        The batch is limited to `bytes_max` bytes of data, but always includes at least one record. It also has
        record `start - 1` (`before`), by which the receiver checks that its copy matches. For an attempt whose logs are
        only in the archive, it has a pointer to them (in `stubs`) instead of the data.
        """
        directory = self.directory / run_id
        before, records, data, stubs = await asyncio.to_thread(run_index.read_batch, directory, start, end, bytes_max)
        return RecordBatch(run_id, start, before, records, data, stubs)

    async def fetch(self, run_id: str, start: int, before: bytes, bytes_max: int) -> Fetched:
        """Read a run's log records for another master that is catching up, starting at record number `start`.

        `before` is the other master's copy of record `start - 1`. If that copy differs from the local record, the two
        logs have diverged. The result then contains only the record number from which the other master should ask
        again.
        """
        return await asyncio.to_thread(self._fetch, run_id, start, before, bytes_max)

    def _fetch(self, run_id: str, start: int, before: bytes, bytes_max: int) -> Fetched:
        if not ids.is_id(run_id) or start < 0:
            raise PistageError(Code.INVALID, "a fetch must name a run by its id, and a record from 0 on")
        directory = self.directory / run_id
        count, _ = run_index.extent(directory / "index")
        if start > count:  # the other master has more records than this one
            return _ask_again_from(count)
        if not run_index.is_preceded_by(directory / "index", start, before):
            # The copies differ at record `start - 1`, so they may differ in every record of that record's Raft term.
            return _ask_again_from(run_index.first_of_term(directory / "index", start - 1))
        _, records, data, stubs = run_index.read_batch(directory, start, count, bytes_max)
        end = start + len(records) // run_index.RECORD_BYTES
        return Fetched(Fit(is_taken=True, count=end), records, data, stubs)

    # --- compaction ---

    async def streams(self, run_id: str, attempt_ids: Collection[str]) -> dict[StreamKey, Stream] | None:
        """Return the lengths of these attempts' log streams from the writer's memory.

        Returns None if the run is not open for writing. The caller must then read the lengths from the run's index.
        """
        return await self._run_job(lambda: self._writer.streams(run_id, attempt_ids))

    async def seal(self, run_id: str, attempt_id: str, fresh: Path | None, seen: FileStamps) -> bool:
        """Replace an attempt's uncompressed log files with the compressed file `fresh`.

        If `fresh` is None, the compressed file is already in place, and only the uncompressed files are removed. `seen`
        describes the uncompressed files as the caller last observed them. If they have changed since, nothing is done
        and False is returned.
        """
        aside = self.directory / (attempt_id + _REMOVED)
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)  # left by an interrupted call
        is_done = await self._run_job(lambda: self._writer.seal(run_id, attempt_id, fresh, seen, aside))
        self._report_change(run_id)
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)
        return is_done

    async def archive(self, run_id: str, attempt_id: str, stub: bytes) -> bool:
        """Replace an attempt's compressed log file with `stub`, a small file that points to its copy in the archive.

        Return False if there is no such log file.
        """
        return await self._run_job(lambda: self._writer.archive(run_id, attempt_id, stub))

    async def adopt(self, run_id: str, fresh: Path) -> bool:
        """Install the directory `fresh` as a run's log directory. Return False if the run already has logs here."""

        def move() -> bool:
            directory = self.directory / run_id
            record_count, _ = run_index.extent(directory / "index")
            if record_count:
                return False
            self._writer.close_run(run_id)
            try:
                shutil.rmtree(directory, ignore_errors=True)
                fresh.rename(directory)
            except OSError as error:
                raise PistageError(Code.STORAGE, f"cannot restore run {run_id}: {error.strerror}") from None
            return True

        return await self._run_job(move)

    # --- finished runs ---

    async def end(self, *run_ids: str) -> None:
        """Close the log files of finished runs, and wake their readers."""

        def forget() -> None:
            for run_id in run_ids:
                self._writer.close_run(run_id)

        # Skip the job if there is nothing to close. This thread may ask the writer only while the writer is idle.
        is_writer_busy = self._is_working or not self._queue.empty()
        if is_writer_busy or any(map(self._writer.has_open, run_ids)):
            await self._run_job(forget)
        for run_id in run_ids:
            self.signals.wake(run_id)

    async def remove(self, run_id: str) -> None:
        """Delete a run's logs from this master. Raises PistageError `unavailable` on a disk error."""
        directory = self.directory / run_id
        aside = self.directory / (run_id + _REMOVED)

        def set_aside() -> None:
            # The writer thread renames the directory atomically, so that a half-deleted directory is never read or
            # written.
            self._writer.close_run(run_id)
            run_index.close_compacted(directory)
            try:
                directory.rename(aside)
            except FileNotFoundError:
                pass
            except OSError as error:  # not fatal here: if the disk has failed, the next write finds out
                raise PistageError(Code.UNAVAILABLE, f"cannot remove run {run_id}: {error.strerror}") from None

        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)
        await self._run_job(set_aside)
        self.signals.wake(run_id)
        await asyncio.to_thread(shutil.rmtree, aside, ignore_errors=True)

    async def present(self, run_ids: Sequence[str]) -> list[str]:
        """Return those of the runs that have logs on this master, or whose deletion was interrupted."""

        def is_present(run_id: str) -> bool:
            return exists(self.directory / run_id) or exists(self.directory / (run_id + _REMOVED))

        return await asyncio.to_thread(lambda: list(filter(is_present, run_ids)))

    async def finish_removals(self) -> None:
        """Complete the deletions that were interrupted when this master stopped."""

        def finish() -> None:
            for path in self.directory.glob(f"*{_REMOVED}"):
                shutil.rmtree(path, ignore_errors=True)

        await asyncio.to_thread(finish)

    async def run_ids(self) -> AsyncGenerator[list[str]]:
        """Yield the ids of all runs with logs on this master, in pages and in no particular order."""
        names = _run_ids_in(self.directory)
        while page := await asyncio.to_thread(lambda: list(islice(names, _LISTED_AT_ONCE))):
            yield page

    def close(self) -> None:
        """Close every file."""
        self._thread.submit(self._writer.close).result()
        self._thread.shutdown()
        run_index.close_compacted(self.directory)

    async def _run_job[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the writer thread, after everything that is already queued, and return its result."""
        job = _QueuedJob(work, asyncio.get_running_loop().create_future())
        await self._queue.put(job)
        answer: T = await job.answer
        return answer


class _QueuedFrame(Frozen, kw_only=False):
    incoming: IncomingFrame
    answer: asyncio.Future[AppendResult]


class _QueuedJob(Frozen, kw_only=False):
    work: Callable[[], Any]
    answer: asyncio.Future[Any]

    def done(self) -> Any:
        """Run the job, and return its result or the PistageError that it raised."""
        try:
            return self.work()
        except PistageError as refusal:  # any other exception means that the disk failed, and stops the master
            return refusal


def _ask_again_from(record_number: int) -> Fetched:
    """Return the answer to a fetch whose start does not match this master's copy of the logs."""
    return Fetched(Fit(is_taken=False, count=record_number), records=b"", data=b"")


def _run_ids_in(directory: Path) -> Iterator[str]:
    # The generator owns the directory handle, so the last thread that uses it closes it. Closing an os.scandir iterator
    # while another thread reads from it would crash the process (readdir of NULL).
    with os.scandir(directory) as entries:
        for entry in entries:
            if ids.is_id(entry.name):
                yield entry.name


def _settle(future: asyncio.Future[Any], answer: Any) -> None:
    if isinstance(answer, PistageError):
        fail_future(future, answer)
    elif not future.done():
        future.set_result(answer)
