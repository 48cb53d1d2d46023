"""Log compaction ("sealing" in identifiers): compresses the logs of each finished attempt into one file.

Every master compacts its own copy in the background. `LogCompactor` decides when, and `_Compressor` does the work:

1. It waits until all the output that the agent reported has arrived.
2. It compresses the attempt's plain files, and compares their SHA-256 digests with those that the agent reported.
3. If a digest differs, it tries again with the copy of another master.
4. It has the log store replace the plain files with the new file, unless they have changed in the meantime.

These paths in the log directory are involved:

    RUN/index                 one record for each chunk of the run's output
    RUN/ATTEMPT/STEP.STREAM   a plain file; stream 1 is stdout, and 2 is stderr
    RUN/ATTEMPT.sealed        the compacted file
    RUN/ATTEMPT.stub          a pointer to the compacted file, once that has moved to the archive
    ATTEMPT.sealing           a compacted file that is being written
    ATTEMPT.mending/          plain files that were fetched from another master for a repair
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from itertools import groupby
from pathlib import Path
from sqlite3 import Row

from pistage import wire
from pistage.background import wait_at_most
from pistage.core import ids
from pistage.core.changes import AttemptEnded
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs import compacted_file, run_index
from pistage.master.logs.compacted_file import StepStream, StreamFile
from pistage.master.logs.ended_attempts import FinishedAttemptLogs, ended_attempts_in
from pistage.master.logs.repair import OutputRepair
from pistage.master.logs.run_index import StreamKey
from pistage.master.logs.run_state import FileStamps, Stream, file_stamps
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.state.database import Reader
from pistage.master.state.queries import log_queries
from pistage.value import Mutable, field
from pistage.wire import codecs

log = logging.getLogger(__name__)

_DELAY_S = 10.0  # delay after an attempt finishes, because replication lags and live readers are still active
_PAUSE_S = 10.0  # the first retry delay, which is doubled after each failure
_PAUSE_MAX_S = 3_600.0
_SCAN_EVERY_S = 3_600.0  # the scan finds plain files that the queue has missed, for example because it was full
_WAITING_MAX = 10_000  # maximum queue length; the next scan finds the remaining attempts
_ATTEMPTS_AT_ONCE = 64  # the steps of a run's attempts are read from the state with one query
_ROWS_AT_ONCE = 500
_CHECK_EVERY_S = 60.0  # the longest wait between two checks of the queue
_TURN_S = 0.02  # work for this long, then pause for the same time


class CompactionOutcome(StrEnum):
    """The result of trying to compact an attempt's logs."""

    SEALED = "sealed"
    LATER = "later"  # some log data is still missing, or changed in the meantime
    DAMAGED = "damaged"  # the logs differ from what the agent reported
    NOTHING = "nothing"  # there is nothing to compact


class LogCompactor:
    """Finds the finished attempts whose logs are not compacted yet, and compacts them in the background.

    Run `serve` on every master, and call `close` afterwards. Pass the outcome of every applied Raft command to
    `on_applied`, which detects the attempts that have finished.

    Finished attempts wait in a queue, and are retried with a growing delay while their logs are incomplete. A periodic
    scan of the log directory finds those that the queue has missed.
    """

    def __init__(
        self,
        reader: Callable[[], Reader],
        store: OutputStore,
        directory: Path,
        *,
        repair: OutputRepair,
        delay_s: float = _DELAY_S,
    ) -> None:
        self._reader = reader
        self._directory = directory
        self._delay_s = delay_s
        self._stopping = threading.Event()
        self._compressor = _Compressor(store, directory, repair, self._stopping)
        self.damaged = self._compressor.damaged  # for each damaged attempt, True if no other master can repair it
        self.sealed_count = 0

        # The queue. An attempt leaves `_due` while it is being compacted, but stays in the two dicts.
        self._due: list[tuple[float, str]] = []  # a heap of (monotonic seconds, attempt id)
        self._pauses: dict[str, float] = {}  # the seconds until the next retry, by attempt id
        # By attempt id, the runs in which to look the attempt up. There can be several, because the outcome of a Raft
        # command does not say to which of its runs an attempt belongs.
        self._candidate_runs: dict[str, tuple[str, ...]] = {}
        self._has_queued = asyncio.Event()
        self._has_room = asyncio.Event()

        self._run_scan = RunScan(
            directory, "log-compaction", reader, self._queue_uncompacted, on_pass=self._compressor.remove_leftovers
        )
        store.on_change(lambda run_id: self._run_scan.mark((run_id,)))

    def on_applied(self, outcome: Outcome) -> None:
        """Queue the logs of newly finished attempts for compression.

        Call this with the outcome of each applied Raft command.
        """
        for change in outcome.changes:
            if isinstance(change, AttemptEnded):
                self._enqueue(change.attempt_id, self._delay_s, outcome.runs)

    async def serve(self) -> None:
        """Compress the log files of each finished attempt into a single file, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._scan_periodically())
            tasks.create_task(self._run_scan.check_all())
            tasks.create_task(self._seal_due())

    def close(self) -> None:
        """Stop the worker thread and wait briefly for it to exit."""
        self._stopping.set()
        self._compressor.close()

    async def seal_ended(self, attempt_ids: Sequence[str]) -> dict[str, CompactionOutcome]:
        """Compress the logs of these attempts, and return the outcome for each.

        An attempt is skipped unless it has finished and its logs are complete.

        Raises PistageError if the master is stopping.
        """
        outcomes = dict.fromkeys(attempt_ids, CompactionOutcome.NOTHING)
        attempts = await self._load_finished(attempt_ids)
        attempts.sort(key=lambda attempt: attempt.run_id)
        for run_id, attempts_of_run in groupby(attempts, lambda attempt: attempt.run_id):
            outcomes |= await self._compressor.compact(run_id, list(attempts_of_run))
        for attempt_id, outcome in outcomes.items():
            if outcome is CompactionOutcome.SEALED:
                self.sealed_count += 1
            if outcome is not CompactionOutcome.DAMAGED:
                self.damaged.pop(attempt_id, None)
        return outcomes

    async def _load_finished(self, attempt_ids: Sequence[str]) -> list[FinishedAttemptLogs]:
        """Load the agents' reports of those attempts that have finished."""
        ids_by_runs: dict[tuple[str, ...], list[str]] = {}
        for attempt_id in attempt_ids:
            ids_by_runs.setdefault(self._candidate_runs.get(attempt_id, ()), []).append(attempt_id)
        rows: list[Row] = []
        for run_ids, ids_in_runs in ids_by_runs.items():
            async with self._reader().snapshot() as snapshot:
                details = await snapshot.of_runs(run_ids)  # the state compresses the rows of old runs
                rows += await log_queries.reported_streams(details, ids_in_runs)
        return ended_attempts_in(rows)

    # --- the queue of attempts ----------------------------------------------------------------------------------

    def _enqueue(self, attempt_id: str, after_s: float = 0.0, run_ids: tuple[str, ...] = ()) -> None:
        if attempt_id not in self._pauses and len(self._pauses) < _WAITING_MAX:
            self._pauses[attempt_id] = _PAUSE_S
            self._candidate_runs[attempt_id] = run_ids
            heapq.heappush(self._due, (time.monotonic() + after_s, attempt_id))
            self._has_queued.set()

    async def _seal_due(self) -> None:
        while True:
            self._has_queued.clear()
            batch = self._pop_due()
            if not batch:
                wait_s = _CHECK_EVERY_S
                if self._due:
                    next_due_at, _ = self._due[0]
                    wait_s = min(wait_s, max(0.0, next_due_at - time.monotonic()))
                await wait_at_most(self._has_queued, wait_s)
                continue
            since = time.monotonic()
            try:
                outcomes = await self.seal_ended(batch)
            except PistageError as refusal:
                log.info("log compaction failed; will retry: %s", refusal)
                outcomes = {}
            for attempt_id in batch:
                self._reschedule(attempt_id, outcomes.get(attempt_id, CompactionOutcome.LATER))
            self._has_room.set()
            await asyncio.sleep(min(time.monotonic() - since, 1.0))  # rest for as long as the batch took, up to 1 s

    def _pop_due(self) -> list[str]:
        batch: list[str] = []
        while self._due:
            due_at, attempt_id = self._due[0]
            if due_at > time.monotonic() or len(batch) >= _ATTEMPTS_AT_ONCE:
                break
            heapq.heappop(self._due)
            batch.append(attempt_id)
        return batch

    def _reschedule(self, attempt_id: str, outcome: CompactionOutcome) -> None:
        pause_s = self._pauses.pop(attempt_id)
        # Logs that never arrive must not occupy the queue forever, so such an attempt is left to the next scan.
        if outcome is CompactionOutcome.LATER and pause_s < _PAUSE_MAX_S:
            self._pauses[attempt_id] = min(2 * pause_s, _PAUSE_MAX_S)
            heapq.heappush(self._due, (time.monotonic() + pause_s, attempt_id))
        else:
            del self._candidate_runs[attempt_id]

    # --- the scan of the log directory --------------------------------------------------------------------------

    async def _scan_periodically(self) -> None:
        while True:
            try:
                await self._scan()
            except PistageError as refusal:
                log.info("log compaction failed; will retry: %s", refusal)
            await asyncio.sleep(_SCAN_EVERY_S)

    async def _scan(self) -> None:
        """Queue the finished attempts of changed and recent runs whose logs are not compacted yet."""
        await self._run_scan.check_recent()
        self._compressor.forget_removed_damage()

    async def _queue_uncompacted(self, run_ids: Sequence[str]) -> int:
        """Queue the finished attempts of these runs that have plain files.

        Each run with plain files is also marked, so that the next scan checks it again. Return how many runs were newly
        marked, from which the scan decides whether it has found a backlog and should continue with older runs.
        """
        by_run = await self._compressor.list_uncompacted(run_ids)
        new_count = sum(not self._run_scan.is_marked(run_id) for run_id in by_run)
        self._run_scan.mark(by_run)  # until all their attempts are compacted
        for run_id, attempt_ids in by_run.items():
            for start in range(0, len(attempt_ids), _ROWS_AT_ONCE):
                await self._queue_ended(run_id, attempt_ids[start : start + _ROWS_AT_ONCE])
        return new_count

    async def _queue_ended(self, run_id: str, attempt_ids: list[str]) -> None:
        """Queue those of a run's `attempt_ids` that have finished, as soon as the queue has room for them."""
        async with self._reader().snapshot() as snapshot:
            details = await snapshot.of_runs([run_id])
            ended_ids = await log_queries.ended_among(details, attempt_ids)
            run_ended_at = await log_queries.end_of_probing_run(snapshot, run_id)
        if run_ended_at is not None:
            # The run has finished, and has logs of probes that were deleted from the state. All its other attempts are
            # in `ended_ids`.
            probe_ids = [attempt_id for attempt_id in attempt_ids if attempt_id not in ended_ids]
            await self._compact_deleted_probes(run_id, run_ended_at, probe_ids)
        # Leave half of the queue for attempts that have just finished.
        while len(self._pauses) + len(ended_ids) > _WAITING_MAX // 2:
            self._has_room.clear()
            await self._has_room.wait()
        for attempt_id in ended_ids:
            is_beyond_repair = self.damaged.get(attempt_id, False)
            if not is_beyond_repair:
                self._enqueue(attempt_id, run_ids=(run_id,))

    async def _compact_deleted_probes(self, run_id: str, run_ended_at: int, probe_ids: list[str]) -> None:
        """Compact the logs of a finished run's probes that the state no longer lists.

        A probe is an attempt of a task that polls for a condition. The queue looks up attempts in the state, so it
        cannot handle deleted probes. If their plain files remained, the run could never be archived.
        """
        probes = [FinishedAttemptLogs(probe_id, run_id, run_ended_at, reported={}) for probe_id in probe_ids]
        await self._compressor.compact(run_id, probes)


class _Compressor:
    """Verifies, repairs and compresses the plain files of finished attempts, on a throttled thread of its own."""

    def __init__(self, store: OutputStore, directory: Path, repair: OutputRepair, stopping: threading.Event) -> None:
        self._store = store
        self._directory = directory
        self._repair = repair
        self._stopping = stopping
        self._thread = ThreadPoolExecutor(1, "sealing")
        self._codec = codecs.available()[-1]  # the most preferred one
        self._temporary_files_lock = asyncio.Lock()
        self.damaged: dict[str, bool] = {}  # see `LogCompactor.damaged`
        self._damaged_runs: dict[str, str] = {}  # run id by damaged attempt

    async def compact(self, run_id: str, attempts: Sequence[FinishedAttemptLogs]) -> dict[str, CompactionOutcome]:
        """Compact finished attempts of one run. Return the outcome of each attempt that needed any work."""
        async with self._temporary_files_lock:
            return await self._compact_run(run_id, attempts)

    async def list_uncompacted(self, run_ids: Iterable[str]) -> dict[str, list[str]]:
        """Return the ids of the attempts that have a directory of plain files, by run id."""
        return await self._in_thread(lambda: _attempt_directories(self._directory, run_ids))

    async def remove_leftovers(self) -> None:
        """Delete the temporary files that a crash has left."""
        async with self._temporary_files_lock:
            await self._in_thread(lambda: _remove_temporary_files(self._directory))

    def forget_removed_damage(self) -> None:
        """Forget the attempts that are no longer damaged, and then those whose run was removed."""
        self._damaged_runs = {
            attempt_id: run_id for attempt_id, run_id in self._damaged_runs.items() if attempt_id in self.damaged
        }
        for attempt_id, run_id in list(self._damaged_runs.items()):
            if not exists(self._directory / run_id / attempt_id):
                del self.damaged[attempt_id]

    def close(self) -> None:
        self._thread.shutdown()

    async def _compact_run(self, run_id: str, attempts: Sequence[FinishedAttemptLogs]) -> dict[str, CompactionOutcome]:
        directory = self._directory / run_id
        if not exists(directory):
            return {}
        # Record each file's size and modification time before reading the stream lengths. Any later write is then
        # detected before the compacted file replaces these files.
        stamps = {attempt.id: await asyncio.to_thread(file_stamps, directory / attempt.id) for attempt in attempts}
        outcomes: dict[str, CompactionOutcome] = {}
        to_compress: list[FinishedAttemptLogs] = []
        for attempt in attempts:
            plain_stamps = stamps[attempt.id]  # empty if the attempt has no plain files
            if plain_stamps and exists(run_index.compacted_path(directory, attempt.id)):
                # A crash left these plain files next to the compacted file. Passing no new file only deletes them.
                is_done = await self._store.seal(run_id, attempt.id, None, plain_stamps)
                outcomes[attempt.id] = CompactionOutcome.SEALED if is_done else CompactionOutcome.LATER
            elif plain_stamps:
                # This includes plain files next to a stub, which are logs that arrived after the archiving.
                to_compress.append(attempt)
            elif attempt.has_printed and not run_index.is_compacted(directory, attempt.id):
                # There are no plain files, no compacted file and no stub, so the logs that the agent reported have not
                # arrived yet. `is_complete` below postpones the attempt.
                to_compress.append(attempt)
        streams = await self._streams(directory, {attempt.id for attempt in to_compress}) if to_compress else {}
        for attempt in to_compress:
            attempt_streams = {
                (step, stream_number): stream
                for (attempt_id, step, stream_number), stream in streams.items()
                if attempt_id == attempt.id
            }
            if attempt.is_complete(attempt_streams, wire.now_ms()):
                outcomes[attempt.id] = await self._compact_attempt(attempt, stamps[attempt.id], attempt_streams)
            else:
                outcomes[attempt.id] = CompactionOutcome.LATER
        return outcomes

    async def _streams(self, directory: Path, attempt_ids: Collection[str]) -> Mapping[StreamKey, Stream]:
        """Return the lengths of these attempts' streams: from memory if the run is open, or else from its index."""
        in_memory = await self._store.streams(directory.name, attempt_ids)
        if in_memory is not None:
            return in_memory
        throttle = _Throttle(self._stopping)
        return await self._in_thread(lambda: _read_streams(directory / "index", attempt_ids, throttle))

    async def _compact_attempt(
        self, attempt: FinishedAttemptLogs, stamps: FileStamps, streams: Mapping[StepStream, Stream]
    ) -> CompactionOutcome:
        """Compact one attempt whose logs are complete. `stamps` are those of its plain files."""
        target = self._directory / f"{attempt.id}.sealing"
        if not any(stream.kept for stream in streams.values()):
            return CompactionOutcome.NOTHING
        try:
            outcome, damaged = await self._write_and_verify(attempt, streams, target, repaired_paths={})
            if outcome is CompactionOutcome.DAMAGED:
                outcome = await self._write_from_other_masters(attempt, streams, target, damaged)
            if outcome is CompactionOutcome.SEALED:
                is_in_place = await self._store.seal(attempt.run_id, attempt.id, target, stamps)
                if not is_in_place:
                    return CompactionOutcome.LATER
        finally:
            target.unlink(missing_ok=True)
        return outcome

    async def _write_and_verify(
        self,
        attempt: FinishedAttemptLogs,
        streams: Mapping[StepStream, Stream],
        target: Path,
        repaired_paths: Mapping[StepStream, Path],
    ) -> tuple[CompactionOutcome, Collection[StepStream]]:
        """Compress an attempt's log streams to `target`, and compare their digests with the report.

        `repaired_paths` maps streams to repaired copies, which are used in place of the local files. Returns the
        outcome, and the streams that were found to be damaged.
        """
        plain = self._directory / attempt.run_id / attempt.id
        sources = [
            StreamFile(*key, path=repaired_paths.get(key, plain / _file_name(key)), length=stream.kept)
            for key, stream in sorted(streams.items())  # sorted, so that every master writes the same file
            if stream.kept
        ]
        where = f"run={attempt.run_id} attempt={attempt.id}"
        try:
            if shutil.disk_usage(self._directory).free < sum(source.length for source in sources):
                return CompactionOutcome.LATER, ()  # the temporary copy would leave no disk space for running steps
            throttle = _Throttle(self._stopping)
            sealed = await self._in_thread(
                lambda: compacted_file.write(target, sources, codec=self._codec, between=throttle)
            )
        except OSError as error:  # the run was removed, or the disk is full
            log.info("%s log compaction failed; will retry: %s", where, error)
            return CompactionOutcome.LATER, ()
        except PistageError as damage:
            if damage.code is not Code.STORAGE:
                raise
            self._report_damaged(attempt, f"{where} logs cannot be compacted: {damage}")
            return CompactionOutcome.DAMAGED, streams.keys()
        damaged = [key for key, stream in sealed.items() if attempt.differs(key, streams[key], stream.sha256)]
        if damaged:
            found = "; ".join(
                f"step={step} stream={number} SHA-256 {sealed[step, number].sha256}" for step, number in damaged
            )
            message = f"{where} stored logs do not match the agent's digests; not compacted: {found}"
            self._report_damaged(attempt, message)
        return (CompactionOutcome.DAMAGED if damaged else CompactionOutcome.SEALED), damaged

    async def _write_from_other_masters(
        self,
        attempt: FinishedAttemptLogs,
        streams: Mapping[StepStream, Stream],
        target: Path,
        damaged: Collection[StepStream],
    ) -> CompactionOutcome:
        """Compress an attempt's logs, replacing the `damaged` streams with copies from another master.

        Each master is tried in turn, until the copies match the digests that the agent reported.
        """
        copies_directory = self._directory / f"{attempt.id}.mending"
        where = f"run={attempt.run_id} attempt={attempt.id}"
        is_beyond_repair = True  # stays true only if every other master's copy turns out to be damaged too
        try:
            for node_id in self._repair.sources:
                try:
                    await self._repair.fetch(node_id, attempt.run_id, attempt.id, copies_directory)
                except PistageError as refusal:
                    log.info("%s master=%s cannot repair it now: %s", where, node_id, refusal)
                    is_beyond_repair = False
                    continue
                repaired_paths = {key: copies_directory / _file_name(key) for key in damaged}
                outcome, _ = await self._write_and_verify(attempt, streams, target, repaired_paths)
                if outcome is CompactionOutcome.SEALED:
                    log.warning("%s repaired from master=%s", where, node_id)
                    return outcome
                is_beyond_repair = is_beyond_repair and outcome is CompactionOutcome.DAMAGED
        finally:
            await asyncio.to_thread(shutil.rmtree, copies_directory, ignore_errors=True)
        self.damaged[attempt.id] = is_beyond_repair
        return CompactionOutcome.DAMAGED

    def _report_damaged(self, attempt: FinishedAttemptLogs, what: str) -> None:
        if attempt.id not in self.damaged:
            self.damaged[attempt.id] = False  # another master may still be able to repair it
            self._damaged_runs[attempt.id] = attempt.run_id
            log.error("%s", what)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except _StoppingError:
            raise PistageError(Code.UNAVAILABLE, "this master is stopping") from None


class _Throttle(Mutable, kw_only=False):
    """Limits background work to half a core, and aborts it when the master stops. Call it between units of work."""

    stopping: threading.Event
    since: float = field(default_factory=time.monotonic)

    def __call__(self) -> None:
        worked_s = time.monotonic() - self.since
        if worked_s >= _TURN_S or self.stopping.is_set():
            if self.stopping.wait(worked_s):
                raise _StoppingError
            self.since = time.monotonic()


class _StoppingError(Exception):
    """Aborts work on the thread, because the master is stopping."""


def _read_streams(index: Path, attempt_ids: Collection[str], throttle: _Throttle) -> dict[StreamKey, Stream]:
    """Add up the records of a run's index, as far as they are intact. Return the streams of these attempts."""
    streams: dict[StreamKey, Stream] = {}
    for number, record in enumerate(run_index.all_records(index)):
        if record.is_barrier and record.is_sound:  # marks the start of a leader's term, and has no stream
            continue
        stream = streams.setdefault(record.key, Stream())
        if not record.is_sound or not stream.is_followed_by(record):
            break  # left by a crash; truncated when the run is opened
        stream.add(record)
        if number % 1024 == 0:
            throttle()
    return {
        (attempt_id, step, stream_number): stream
        for (attempt_id, step, stream_number), stream in streams.items()
        if attempt_id in attempt_ids
    }


def _attempt_directories(directory: Path, run_ids: Iterable[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for run_id in run_ids:
        with contextlib.suppress(FileNotFoundError), os.scandir(directory / run_id) as entries:
            names = [entry.name for entry in entries if ids.is_id(entry.name) and entry.is_dir()]
            if names:
                found[run_id] = names
    return found


def _remove_temporary_files(directory: Path) -> None:
    for path in directory.glob("*.*ing"):
        if path.suffix == ".sealing":
            path.unlink(missing_ok=True)
        elif path.suffix == ".mending":
            shutil.rmtree(path, ignore_errors=True)


def _file_name(key: StepStream) -> str:
    step, stream_number = key
    return f"{step}.{stream_number}"
