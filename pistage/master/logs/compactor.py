"""Log compaction ("sealing" in identifiers): compresses the logs of each finished attempt into one file.

It runs in the background on every master. The logs are first compared with the lengths and SHA-256 digests that the
agent reported. If data is missing, compaction waits; damage is repaired from another master or logged. The plain files
are deleted only after the compacted file has been read back and synced.

An uncompacted attempt has a directory of "plain" files named `STEP.STREAM`, where stream 1 is stdout and 2 is stderr.
A "part" is one such (step, stream) pair. A "stub" is a pointer to an attempt's logs in the archive.
`ATTEMPT.sealing` is a compacted file that is being written, and `ATTEMPT.mending` holds copies fetched for a repair.

A `Stream` describes one part: `end` counts the bytes that the step printed, and `kept` those in the plain file. The two
differ if the log has gaps, for example because of a size limit. A `StepStream` is the key of a part within its attempt,
and a `StreamKey` adds the attempt's id. Each run also has a file `index`, with a record for each chunk of its logs.

`OutputStore.seal` replaces an attempt's plain files with the compacted file. It does nothing and returns False if the
plain files no longer match the given "stamps", their sizes and modification times.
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
from typing import NamedTuple, TypeVar

from pistage import wire
from pistage.background import wait_at_most
from pistage.core import ids
from pistage.core.changes import AttemptEnded
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.master.logs import compacted_file, run_index
from pistage.master.logs.compacted_file import StepStream, StreamFile
from pistage.master.logs.repair import OutputRepair
from pistage.master.logs.run_index import StreamKey
from pistage.master.logs.run_state import FileStamps, Stream, file_stamps
from pistage.master.logs.scans import RunScan
from pistage.master.logs.store import OutputStore
from pistage.master.state.database import Reader
from pistage.master.state.queries import log_queries
from pistage.value import Frozen, Mutable, field
from pistage.wire import codecs

log = logging.getLogger(__name__)

_DELAY_S = 10.0  # delay after an attempt finishes, because replication lags and live readers are still active
_UNREPORTED_WAIT_MS = 3_600_000  # a lost agent that returns may still deliver logs that it had not reported
_PAUSE_S = 10.0  # the first retry delay, which is doubled after each failure
_PAUSE_MAX_S = 3_600.0
_SCAN_EVERY_S = 3_600.0  # the scan finds plain files that the queue has missed, for example because it was full
_WAITING_MAX = 10_000  # maximum queue length; the next scan finds the remaining attempts
_ATTEMPTS_AT_ONCE = 64  # the steps of a run's attempts are read from the state with one query
_ROWS_AT_ONCE = 500
_CHECK_EVERY_S = 60.0  # the longest wait between two checks of the queue
_TURN_S = 0.02  # work for this long, then pause for the same time
T = TypeVar("T")


class CompactionOutcome(StrEnum):
    """The result of trying to compact an attempt's logs."""

    SEALED = "sealed"
    LATER = "later"  # some log data is still missing, or changed in the meantime
    DAMAGED = "damaged"  # the logs differ from what the agent reported
    NOTHING = "nothing"  # there is nothing to compact


class _ReportedStream(NamedTuple):
    length: int
    sha256: str


class _EndedAttempt(Frozen, kw_only=False):
    """A finished attempt, with the length and SHA-256 that its agent reported for each log stream."""

    id: str
    run_id: str
    finished_at: int
    reported: Mapping[StepStream, _ReportedStream]

    @property
    def has_printed(self) -> bool:
        """Return whether the agent reported any log output."""
        return any(report.length for report in self.reported.values())

    def is_complete(self, streams: Mapping[StepStream, Stream], now: int) -> bool:
        """Return whether no more log data is expected for this attempt.

        Each stream that the agent reported must have arrived in full. If there are also streams that the agent did not
        report, their final length is unknown, so a waiting period must have passed since the attempt finished.
        """
        if any(streams.get(part, Stream()).end != report.length for part, report in self.reported.items()):
            return False
        return streams.keys() <= self.reported.keys() or now >= self.finished_at + _UNREPORTED_WAIT_MS

    def differs(self, part: StepStream, stream: Stream, sha256: str) -> bool:
        """Return whether a stored log stream, with the digest `sha256`, differs from what the agent reported.

        Return False if the two cannot be compared, because the agent reported no digest or some output is missing.
        """
        return part in self.reported and stream.last_gap is None and self.reported[part].sha256 != sha256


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
    pass


class LogCompactor:
    """Compresses the log files of each finished attempt into a single file, in the background.

    Run `serve` on every master, and call `close` afterwards. Pass the outcome of every applied Raft command to
    `on_applied`, which detects the attempts that have finished.

    Finished attempts wait in a queue. A `RunScan` adds those that were missed, by passing run ids to `_queue_plain`.
    Its `check_recent` visits the newest runs and those "marked" as changed, and `check_all` visits every run daily.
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
        self._store = store
        self._directory = directory
        self._delay_s = delay_s
        self._repair = repair
        self._thread = ThreadPoolExecutor(1, "sealing")
        self._stopping = threading.Event()
        self._due: list[tuple[float, str]] = []  # a heap of (monotonic seconds, attempt id)
        # The next retry delay in seconds, for each attempt that is in the heap or is being compacted. Its size is
        # therefore the length of the queue.
        self._pauses: dict[str, float] = {}
        # For each attempt in the heap, run ids among which is that of its own run. `on_applied` only knows all the runs
        # that a command has changed. The ids are needed because the state compresses the rows of old runs, and only
        # `snapshot.of_runs(ids)` can read those.
        self._scopes: dict[str, tuple[str, ...]] = {}
        self._has_queued = asyncio.Event()
        self._has_room = asyncio.Event()
        self._codec = codecs.available()[-1]  # the most preferred one
        self.damaged: dict[str, bool] = {}  # for each damaged attempt, True if no other master can repair it
        self.sealed_count = 0
        self._runs = RunScan(directory, "log-compaction", reader, self._queue_plain, on_pass=self._remove_leftovers)
        self._damaged_runs: dict[str, str] = {}  # run id by damaged attempt
        self._sealing = asyncio.Lock()  # held while temporary files are in use
        store.on_change(lambda run_id: self._runs.mark((run_id,)))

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
            tasks.create_task(self._runs.check_all())
            tasks.create_task(self._seal_due())

    def close(self) -> None:
        """Stop the worker thread and wait briefly for it to exit."""
        self._stopping.set()
        self._thread.shutdown()

    # --- the queue of attempts ----------------------------------------------------------------------------------

    def _enqueue(self, attempt_id: str, after_s: float = 0.0, run_ids: tuple[str, ...] = ()) -> None:
        if attempt_id not in self._pauses and len(self._pauses) < _WAITING_MAX:
            self._pauses[attempt_id] = _PAUSE_S
            self._scopes[attempt_id] = run_ids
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
            del self._scopes[attempt_id]

    async def _scan_periodically(self) -> None:
        while True:
            try:
                await self._scan()
            except PistageError as refusal:
                log.info("log compaction failed; will retry: %s", refusal)
            await asyncio.sleep(_SCAN_EVERY_S)

    async def _scan(self) -> None:
        """Queue the finished attempts of changed and recent runs whose logs are not compacted yet."""
        await self._runs.check_recent()
        # Forget the attempts that are no longer damaged, and then those whose run was removed.
        self._damaged_runs = {
            attempt_id: run_id for attempt_id, run_id in self._damaged_runs.items() if attempt_id in self.damaged
        }
        for attempt_id, run_id in list(self._damaged_runs.items()):
            if not (self._directory / run_id / attempt_id).exists():
                del self.damaged[attempt_id]

    async def _queue_plain(self, run_ids: Sequence[str]) -> int:
        """Queue the finished attempts of these runs that have plain files.

        Each run with plain files is also marked, so that the next scan checks it again. Return how many runs were newly
        marked, from which the scan decides whether it has found a backlog and should continue with older runs.
        """
        by_run = await self._in_thread(lambda: self._plain_attempts(run_ids))
        new_count = sum(not self._runs.is_marked(run_id) for run_id in by_run)
        self._runs.mark(by_run)  # until all their attempts are compacted
        for run_id, plain in by_run.items():
            for start in range(0, len(plain), _ROWS_AT_ONCE):
                await self._queue_ended(run_id, plain[start : start + _ROWS_AT_ONCE])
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
            await self._seal_deleted_probes(run_id, run_ended_at, probe_ids)
        # Leave half of the queue for attempts that have just finished.
        while len(self._pauses) + len(ended_ids) > _WAITING_MAX // 2:
            self._has_room.clear()
            await self._has_room.wait()
        for attempt_id in ended_ids:
            is_beyond_repair = self.damaged.get(attempt_id, False)
            if not is_beyond_repair:
                self._enqueue(attempt_id, run_ids=(run_id,))

    async def _seal_deleted_probes(self, run_id: str, run_ended_at: int, probe_ids: list[str]) -> None:
        """Compact the logs of a finished run's probes that the state no longer lists.

        A probe is an attempt of a task that polls for a condition. The queue looks up attempts in the state, so it
        cannot handle deleted probes. If their plain files remained, the run could never be archived.
        """
        probes = [_EndedAttempt(probe_id, run_id, run_ended_at, reported={}) for probe_id in probe_ids]
        async with self._sealing:
            await self._seal_run(run_id, probes)

    def _plain_attempts(self, run_ids: Iterable[str]) -> dict[str, list[str]]:
        """Return the ids of the attempts that have a directory of plain files, by run id."""
        found: dict[str, list[str]] = {}
        for run_id in run_ids:
            with contextlib.suppress(FileNotFoundError), os.scandir(self._directory / run_id) as entries:
                names = [entry.name for entry in entries if ids.is_id(entry.name) and entry.is_dir()]
                if names:
                    found[run_id] = names
        return found

    async def _remove_leftovers(self) -> None:
        """Delete the temporary files that a crash has left."""

        def remove() -> None:
            for path in self._directory.glob("*.*ing"):
                if path.suffix == ".sealing":
                    path.unlink(missing_ok=True)
                elif path.suffix == ".mending":
                    shutil.rmtree(path, ignore_errors=True)

        async with self._sealing:
            await self._in_thread(remove)

    # --- compaction ---

    async def seal_ended(self, attempt_ids: Sequence[str]) -> dict[str, CompactionOutcome]:
        """Compress the logs of these attempts, and return the outcome for each.

        An attempt is skipped unless it has finished and its logs are complete.

        Raises PistageError if the master is stopping.
        """
        outcomes = dict.fromkeys(attempt_ids, CompactionOutcome.NOTHING)
        by_scope: dict[tuple[str, ...], list[str]] = {}
        for attempt_id in attempt_ids:
            by_scope.setdefault(self._scopes.get(attempt_id, ()), []).append(attempt_id)
        rows: list[Row] = []
        for run_ids, asked in by_scope.items():
            async with self._reader().snapshot() as snapshot:
                rows += await log_queries.reported_streams(await snapshot.of_runs(run_ids), asked)
        rows_by_attempt = groupby(rows, lambda row: str(row["id"]))  # each attempt has one row per step
        ended = [_ended_attempt(list(group)) for _, group in rows_by_attempt]
        ended.sort(key=lambda attempt: attempt.run_id)
        for run_id, group in groupby(ended, lambda attempt: attempt.run_id):
            async with self._sealing:
                outcomes |= await self._seal_run(run_id, list(group))
        for attempt_id, outcome in outcomes.items():
            if outcome is CompactionOutcome.SEALED:
                self.sealed_count += 1
            if outcome is not CompactionOutcome.DAMAGED:
                self.damaged.pop(attempt_id, None)
        return outcomes

    async def _seal_run(self, run_id: str, attempts: Sequence[_EndedAttempt]) -> dict[str, CompactionOutcome]:
        """Compact finished attempts of one run. Return the outcome of each attempt that needed any work."""
        directory = self._directory / run_id
        if not directory.exists():
            return {}
        # Record each file's size and modification time before reading the stream lengths. Any later write is then
        # detected before the compacted file replaces these files.
        stamps = {attempt.id: await asyncio.to_thread(file_stamps, directory / attempt.id) for attempt in attempts}
        outcomes: dict[str, CompactionOutcome] = {}
        to_compress: list[_EndedAttempt] = []
        for attempt in attempts:
            plain_stamps = stamps[attempt.id]  # empty if the attempt has no plain files
            if plain_stamps and run_index.compacted_path(directory, attempt.id).exists():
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
            parts = {
                (step, stream_number): stream
                for (attempt_id, step, stream_number), stream in streams.items()
                if attempt_id == attempt.id
            }
            if attempt.is_complete(parts, wire.now_ms()):
                outcomes[attempt.id] = await self._seal_attempt(attempt, stamps[attempt.id], parts)
            else:
                outcomes[attempt.id] = CompactionOutcome.LATER
        return outcomes

    async def _streams(self, directory: Path, attempt_ids: Collection[str]) -> Mapping[StreamKey, Stream]:
        """Return the state of these attempts' log streams.

        The store has it in memory while the run is open for writing. Otherwise it is read from the run's index, up to
        the first record that is malformed (not `is_sound`) or does not continue its stream.
        """
        known = await self._store.streams(directory.name, attempt_ids)
        if known is not None:
            return known
        throttle = _Throttle(self._stopping)

        def read() -> Mapping[StreamKey, Stream]:
            streams: dict[StreamKey, Stream] = {}
            for number, record in enumerate(run_index.all_records(directory / "index")):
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

        return await self._in_thread(read)

    async def _seal_attempt(
        self, attempt: _EndedAttempt, stamps: FileStamps, streams: Mapping[StepStream, Stream]
    ) -> CompactionOutcome:
        fresh = self._directory / f"{attempt.id}.sealing"
        if not any(stream.kept for stream in streams.values()):
            return CompactionOutcome.NOTHING
        try:
            outcome, damaged = await self._write_sealed(attempt, streams, fresh, repaired_paths={})
            if outcome is CompactionOutcome.DAMAGED:
                outcome = await self._seal_repaired(attempt, streams, fresh, damaged)
            if outcome is CompactionOutcome.SEALED:
                is_in_place = await self._store.seal(attempt.run_id, attempt.id, fresh, stamps)
                if not is_in_place:
                    return CompactionOutcome.LATER
        finally:
            fresh.unlink(missing_ok=True)
        return outcome

    async def _write_sealed(
        self,
        attempt: _EndedAttempt,
        streams: Mapping[StepStream, Stream],
        fresh: Path,
        repaired_paths: Mapping[StepStream, Path],
    ) -> tuple[CompactionOutcome, Collection[StepStream]]:
        """Compress an attempt's log streams into the new compacted file `fresh`.

        `repaired_paths` maps streams to repaired copies, which are used in place of the local files. Returns the
        outcome, and the streams that were found to be damaged.
        """
        plain = self._directory / attempt.run_id / attempt.id
        sources = [
            StreamFile(*part, path=repaired_paths.get(part, plain / _file_name(part)), length=stream.kept)
            for part, stream in sorted(streams.items())  # sorted, so that every master writes the same file
            if stream.kept
        ]
        where = f"run={attempt.run_id} attempt={attempt.id}"
        try:
            if shutil.disk_usage(self._directory).free < sum(source.length for source in sources):
                return CompactionOutcome.LATER, ()  # the temporary copy would leave no disk space for running steps
            throttle = _Throttle(self._stopping)
            sealed = await self._in_thread(
                lambda: compacted_file.write(fresh, sources, codec=self._codec, between=throttle)
            )
        except OSError as error:  # the run was removed, or the disk is full
            log.info("%s log compaction failed; will retry: %s", where, error)
            return CompactionOutcome.LATER, ()
        except PistageError as damage:
            if damage.code is not Code.STORAGE:
                raise
            self._report_damaged(attempt, f"{where} logs cannot be compacted: {damage}")
            return CompactionOutcome.DAMAGED, streams.keys()
        damaged = [part for part, stream in sealed.items() if attempt.differs(part, streams[part], stream.sha256)]
        if damaged:
            found = "; ".join(
                f"step={step} stream={number} SHA-256 {sealed[step, number].sha256}" for step, number in damaged
            )
            message = f"{where} stored logs do not match the agent's digests; not compacted: {found}"
            self._report_damaged(attempt, message)
        return (CompactionOutcome.DAMAGED if damaged else CompactionOutcome.SEALED), damaged

    async def _seal_repaired(
        self, attempt: _EndedAttempt, streams: Mapping[StepStream, Stream], fresh: Path, damaged: Collection[StepStream]
    ) -> CompactionOutcome:
        """Compress an attempt's logs, replacing the `damaged` streams with copies from another master.

        Each master is tried in turn, until the copies match the digests that the agent reported.
        """
        into = self._directory / f"{attempt.id}.mending"
        where = f"run={attempt.run_id} attempt={attempt.id}"
        is_hopeless = True  # stays true only if every other master's copy turns out to be damaged too
        try:
            for node_id in self._repair.sources:
                try:
                    await self._repair.fetch(node_id, attempt.run_id, attempt.id, into)
                except PistageError as refusal:
                    log.info("%s master=%s cannot repair it now: %s", where, node_id, refusal)
                    is_hopeless = False
                    continue
                repaired_paths = {part: into / _file_name(part) for part in damaged}
                outcome, _ = await self._write_sealed(attempt, streams, fresh, repaired_paths)
                if outcome is CompactionOutcome.SEALED:
                    log.warning("%s repaired from master=%s", where, node_id)
                    return outcome
                is_hopeless = is_hopeless and outcome is CompactionOutcome.DAMAGED
        finally:
            await asyncio.to_thread(shutil.rmtree, into, ignore_errors=True)
        self.damaged[attempt.id] = is_hopeless
        return CompactionOutcome.DAMAGED

    def _report_damaged(self, attempt: _EndedAttempt, what: str) -> None:
        if attempt.id not in self.damaged:
            self.damaged[attempt.id] = False  # another master may still be able to repair it
            self._damaged_runs[attempt.id] = attempt.run_id
            log.error("%s", what)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        except _StoppingError:
            raise PistageError(Code.UNAVAILABLE, "this master is stopping") from None


def _file_name(part: StepStream) -> str:
    step, stream_number = part
    return f"{step}.{stream_number}"


def _ended_attempt(rows: Sequence[Row]) -> _EndedAttempt:
    """Build an attempt from its rows of `log_queries.reported_streams`, which has one row per step."""
    reported: dict[StepStream, _ReportedStream] = {}
    for row in rows:
        for number, name in ((1, "stdout"), (2, "stderr")):
            if row[f"{name}_sha256"]:  # an interrupted step reports no digest
                reported[row["step"], number] = _ReportedStream(row[f"{name}_bytes"], row[f"{name}_sha256"])
    first = rows[0]  # every row repeats the attempt's own columns
    return _EndedAttempt(first["id"], first["run_id"], first["finished_at"] or 0, reported)
