"""The log writer, which runs on a dedicated thread: appends step output to a run's files, and makes it durable.

A stream is the stdout or stderr of one step. Its bytes are in the file RUN/ATTEMPT/STEP.STREAM. The file RUN/index has
one fixed-size record for each chunk of output (a frame), and for each gap: output that was printed but is not stored.

Data is synced before the index records that refer to it. Bytes that a crash left without a record are truncated when
the run is reopened. They were never acknowledged, so their sender still has them.

A run's index is replicated like a Raft log. Each record carries the term of the leader that accepted it. On the leader,
`write` appends the frames from agents. On a follower, `extend` appends the leader's records, and replaces the local
records that conflict with them.

Once an attempt has finished, `seal` replaces its files with one compacted file. Later, `archive` replaces that with a
stub, which points to a copy in the archive.
"""

from __future__ import annotations

import errno
import logging
import os
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

from pistage import platforms
from pistage.core import ids, limits
from pistage.core.plans.service_steps import is_service_step
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs import run_index
from pistage.master.logs.promised_term import promised_term, write_promise
from pistage.master.logs.run_index import RECORD_BYTES, FrameRecord, StreamKey, stream_path
from pistage.master.logs.run_state import (
    FileStamps,
    OpenRun,
    Stream,
    expand_for_writing,
    file_stamps,
    put_stub,
    recover_run,
    without_repeat,
)
from pistage.master.logs.stream_files import StreamFiles
from pistage.master.state.directories import sync_directory
from pistage.value import Frozen, replace
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent, Fit, RecordBatch

log = logging.getLogger(__name__)

_RUNS_OPEN = 512  # runs whose stream lengths are held in memory; others are reloaded from their index
_FILES_OPEN = 256
_SYNCS_AT_ONCE = 16
# Maximum number of log gaps per run, which allows more than two for each possible stream. Without a limit, an agent
# could add gaps forever.
_GAPS_MAX = 65_536
_TAILS_MIN = 64  # streams per run whose last bytes are stored after a size limit, however low the run's limit is


class AppendResult(Frozen, kw_only=False, not_compared="count"):
    """The result of appending a chunk of output to a log stream.

    - `length`: the stream is durable up to this byte.
    - `missing`: how many of those bytes were omitted or lost, and so are not stored.
    - `is_gap`: the chunk was rejected because it started past the end of the stream. No gap record was written.
    - `is_full`: a size limit was reached, so only the last part of the remaining output will be stored.
    - `count`: how many of the run's index records must be replicated for the first `length` bytes to be replicated.
    """

    length: int
    missing: int = 0
    is_gap: bool = False
    is_full: bool = False
    count: int = 0


class IncomingFrame(Frozen, kw_only=False):
    """A chunk of log output, or a report of missing output, to append to a run's log.

    `term` is the Raft term of the leader that accepted it.
    """

    run_id: str
    frame: OutputFrame | OutputGap
    term: int


class OutputLimits(Frozen, kw_only=False):
    """Size limits for the logs of each run and each step, and the minimum free disk space, in bytes."""

    run_bytes_max: int
    step_bytes_max: int
    free_bytes_min: int


class FullDiskError(PistageError):
    """The disk is full, so logs are temporarily rejected. The error code is `storage`."""


class OutputWriter:
    """Writes the log files and indexes of all runs. Every method must be called on the single writer thread.

    Methods raise PistageError `storage` while the disk is full. Any other OSError is fatal, because the state of the
    disk is then unknown.
    """

    def __init__(self, directory: Path, bounds: OutputLimits) -> None:
        self._directory = directory
        self._bounds = bounds
        # A stream that exceeds a size limit still has its last bytes (its tail) stored. Together, a run's tails may be
        # as large as the run's log size limit.
        self._tails_max = max(_TAILS_MIN, bounds.run_bytes_max // limits.LOG_TAIL_BYTES_MAX)
        self._runs: OrderedDict[str, OpenRun] = OrderedDict()  # the open runs; the least recently used comes first
        self._files = StreamFiles(_FILES_OPEN)
        self._syncers = ThreadPoolExecutor(_SYNCS_AT_ONCE, "sync")
        self.term = promised_term(directory)  # leaders of lower terms are rejected

    # --- for this master as leader ------------------------------------------------------------------------------

    def write(self, batch: Sequence[IncomingFrame]) -> list[AppendResult | PistageError]:
        """Append chunks of log output to their runs' files, and sync them to disk together.

        Return one result or error per chunk.
        """
        try:
            with self._transaction() as changed_runs:
                return [self._append(incoming, changed_runs) for incoming in batch]
        except PistageError as refusal:
            return [refusal] * len(batch)

    def begin_term(self, run_id: str, term: int) -> Extent:
        """Mark the start of this leader's term in a run's log index, and return the record count and last term.

        The marker (a barrier record) is appended only if the run has logs from earlier terms. By Raft §5.4.2, those are
        safe only once a record of the leader's own term follows them.
        """
        with self._transaction() as changed_runs:
            self._refuse_deposed(term)
            run = self._open(run_id)
            if run.count and run.term < term:
                run.write(run_index.barrier(run_id, term))
                changed_runs[run_id] = run
            return run.extent

    def _append(self, incoming: IncomingFrame, changed_runs: dict[str, OpenRun]) -> AppendResult | PistageError:
        frame = incoming.frame
        if incoming.term != self.term:
            return _deposed(self.term)
        run = self._open(incoming.run_id)
        key = (frame.attempt_id, frame.step, frame.stream)
        stream = run.stream(key)
        if frame.offset > stream.end:
            return AppendResult(stream.end, stream.missing, is_gap=True, count=run.count)
        data, record = without_repeat(frame, stream, incoming.term)
        if record is None:  # the frame only repeats what is already stored
            return AppendResult(stream.end, stream.missing, count=run.count)
        if not self._is_within_limits(run, stream, record):
            return AppendResult(stream.end, stream.missing, is_full=True, count=run.count)
        try:
            # A gap has no data, and needs no file.
            fd = self._files.open(stream_path(run.directory, key)) if data else None
        except PistageError as damage:  # a damaged compacted file affects no other frame in the batch
            return damage
        changed_runs[incoming.run_id] = run
        if fd is not None:
            _write_all(fd, memoryview(data))
        run.write(record)  # only buffered until `_make_durable`
        stream = run.streams[key]
        return AppendResult(stream.end, stream.missing, count=run.count)

    def _is_within_limits(self, run: OpenRun, stream: Stream, record: FrameRecord) -> bool:
        """Return whether a record may be appended to a run's log.

        A stream that exceeds a size limit loses its middle. It continues with a gap, and then with its last bytes, the
        tail. Gaps, tails and ordinary output each have their own limits. If even a gap is rejected, the agent stops
        sending the stream, and the remaining output is lost.
        """
        if record.gap is not None:
            starts_tail = record.makes_room
            exceeds_tails = starts_tail and run.tails >= self._tails_max
            return run.gaps < _GAPS_MAX and not exceeds_tails
        if stream.tail is not None:  # the record belongs to a tail, which has this many bytes so far
            return stream.tail + record.length <= limits.LOG_TAIL_BYTES_MAX
        step_bytes_so_far = run.steps[record.attempt_id, record.step]
        step_bytes = step_bytes_so_far + record.length
        if is_service_step(record.step) and step_bytes > limits.SERVICE_LOG_BYTES_MAX:
            return False
        run_bytes = run.disk_bytes + record.length
        return run_bytes <= self._bounds.run_bytes_max and step_bytes <= self._bounds.step_bytes_max

    # --- for other masters --------------------------------------------------------------------------------------

    def promise(self, term: int) -> None:
        """Record on disk that this master rejects log writes from leaders of Raft terms below `term`.

        A new leader collects all logs that were acknowledged before its term. The stored term prevents an old leader
        from acknowledging further logs afterwards.

        Raises PistageError `conflict` if a higher term is already recorded.
        """
        self._refuse_deposed(term)
        if term == self.term:
            return
        try:
            write_promise(self._directory, term)
        except OSError as error:
            raise _full_or_fatal(error) from None
        self.term = term

    def survey(self, term: int, run_ids: Sequence[str]) -> tuple[Extent, ...]:
        """Return how much of each run's log this master has, so that the leader can find the most complete copy.

        Each result holds the number of index records, and the Raft term of the last record. `term` is the leader's
        term. Before answering, this master records on disk that it rejects the leaders of earlier terms.
        """
        self.promise(term)
        valid_ids = (run_id for run_id in run_ids if ids.is_id(run_id))
        return tuple(
            self._open(run_id).extent if exists(self._directory / run_id) else Extent(run_id, count=0, term=0)
            for run_id in valid_ids
        )

    def extend(self, term: int, batches: Sequence[RecordBatch]) -> tuple[Fit, ...]:
        """Store the log data and index records that the leader of Raft term `term` has sent to this follower.

        Local records that conflict with the leader's are truncated first. Returns one result for each batch.
        """
        self.promise(term)
        with self._transaction() as changed_runs:
            return tuple(self._store_batch(batch, changed_runs) for batch in batches)

    def _store_batch(self, batch: RecordBatch, changed_runs: dict[str, OpenRun]) -> Fit:
        """Merge one run's batch from the leader into the local log.

        The result's `count` is the index position from which the leader should send next. For example, take a batch
        with the records 5 to 9, and a local index that ends with the same 5 and 6. The records 7 to 9 are appended, and
        `count` is 10. If the local index ended at 2 instead, the batch would not be taken, and `count` would be 3.
        """
        has_partial_record = len(batch.records) % RECORD_BYTES != 0
        is_second_batch_of_run = batch.run_id in changed_runs  # the records of the first one are not in the index yet
        if not ids.is_id(batch.run_id) or has_partial_record or is_second_batch_of_run:
            raise PistageError(Code.INVALID, "not a batch of a run's records")
        run = self._open(batch.run_id)
        index = run.directory / "index"
        if batch.start > run.count:  # records before the batch are missing here
            return Fit(is_taken=False, count=run.count)
        if not run_index.is_preceded_by(index, batch.start, batch.before):
            # The local record before the batch differs from the leader's, so ask for its whole term again.
            return Fit(is_taken=False, count=run_index.first_of_term(index, batch.start - 1))

        # Skip the records that are already here. If a different record follows them, it is from a former leader.
        batch_count = len(batch.records) // RECORD_BYTES
        known_count = run_index.equal_count(run_index.read_raw(index, batch.start, batch_count), batch.records)
        first_new_position = batch.start + known_count
        has_conflict = known_count < batch_count and first_new_position < run.count
        if has_conflict:
            run = self._truncate(run, first_new_position)
        known_records, new_records = (run_index.unpack(part) for part in run_index.split(batch.records, known_count))

        # For an archived attempt, the batch has a stub instead of log data.
        stubs = {attempt_id: stub for attempt_id, stub in batch.stubs if ids.is_id(attempt_id)}
        run = self._decompress_attempts(run, new_records, stubs)
        if run.count < first_new_position:  # reopening the run has cut off records that the new ones follow
            return Fit(is_taken=False, count=run.count)

        changed_runs[batch.run_id] = run
        self._put_stubs(run, new_records, stubs)
        known_bytes = sum(record.kept for record in known_records if record.attempt_id not in stubs)
        self._append_records(run, new_records, memoryview(batch.data)[known_bytes:], stubs)
        return Fit(is_taken=True, count=batch.start + batch_count)

    def _decompress_attempts(self, run: OpenRun, records: list[FrameRecord], stubs: Collection[str]) -> OpenRun:
        """Decompress the logs of each attempt to which `records` add data, and return the run's state.

        If an attempt's logs cannot be decompressed, the run is reopened. That cuts its index off before those logs, so
        that the leader sends them again.
        """
        attempts_with_data = {record.attempt_id for record in records if record.kept and record.attempt_id not in stubs}
        if all(expand_for_writing(run.directory, attempt_id) for attempt_id in attempts_with_data):
            return run
        run_id = run.directory.name
        self.close_run(run_id)
        return self._open(run_id)

    def _put_stubs(self, run: OpenRun, records: list[FrameRecord], stubs: dict[str, bytes]) -> None:
        """Store the pointer into the archive for each archived attempt among `records`."""
        for attempt_id in {record.attempt_id for record in records if record.attempt_id in stubs}:
            self._files.close_below(run.directory / attempt_id)
            put_stub(run.directory, attempt_id, stubs[attempt_id])

    def _append_records(
        self, run: OpenRun, records: list[FrameRecord], data: memoryview, stubs: Collection[str]
    ) -> None:
        """Append the leader's `records` with their log `data`. Nothing changes if they are invalid."""
        _refuse_unless_continuing(run, records)
        unarchived = [record for record in records if record.attempt_id not in stubs]
        if sum(record.kept for record in unarchived) != len(data):
            raise PistageError(
                Code.INVALID, f"run {run.directory.name}: its records do not match the amount of log data sent"
            )
        for key, _start, length in run_index.spans(unarchived):
            _write_all(self._files.open(stream_path(run.directory, key)), data[:length])
            data = data[length:]
        for record in records:
            run.write(record)

    def _truncate(self, run: OpenRun, count: int) -> OpenRun:
        run_id = run.directory.name
        log.warning("run=%s truncating %d unacknowledged records of a former leader", run_id, run.count - count)
        self.close_run(run_id)
        fd = os.open(run.directory / "index", os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.ftruncate(fd, count * RECORD_BYTES)
            platforms.sync_file(fd)
        finally:
            os.close(fd)
        return self._open(run_id)  # truncates the streams to match

    # --- finished attempts ---

    def streams(self, run_id: str, attempt_ids: Collection[str]) -> dict[StreamKey, Stream] | None:
        """Return the lengths of these attempts' log streams from memory.

        Returns None if the run is not open for writing. The caller must then read the lengths from the run's index.
        """
        run = self._runs.get(run_id)
        if run is None:
            return None
        copies = {}  # the writer keeps changing the originals
        for key, stream in run.streams.items():
            attempt_id, _step, _stream_number = key
            if attempt_id in attempt_ids:
                copies[key] = replace(stream)
        return copies

    def seal(self, run_id: str, attempt_id: str, fresh: Path | None, seen: FileStamps, aside: Path) -> bool:
        """Replace an attempt's uncompressed log files with the newly compressed file at the path `fresh`.

        `seen` describes the uncompressed files as the caller last observed them. Returns False if they have changed
        since. Otherwise they are moved to the path `aside`, for the caller to delete.

        A crash leaves complete logs: uncompressed, compressed or both. If both exist, call this method with
        `fresh=None` to remove the uncompressed files.
        """
        directory = self._directory / run_id
        plain = directory / attempt_id
        self._files.close_below(plain)
        try:
            if file_stamps(plain) != seen:
                return False
            if fresh is not None:
                fresh.rename(run_index.compacted_path(directory, attempt_id))
                sync_directory(directory)
            plain.rename(aside)
        except FileNotFoundError:  # the run was removed
            return False
        except OSError as error:  # not fatal here: if the disk has failed, the next write finds out
            raise PistageError(Code.STORAGE, f"cannot compact attempt {attempt_id}: {error.strerror}") from None
        return True

    def archive(self, run_id: str, attempt_id: str, stub: bytes) -> bool:
        """Replace an attempt's compressed log file with `stub`, a small file that points to its copy in the archive.

        Returns False if the log file has since been decompressed or removed. A crash may leave both files, in which
        case readers use the log file.
        """
        directory = self._directory / run_id
        if exists(directory / attempt_id) or not exists(run_index.compacted_path(directory, attempt_id)):
            return False
        try:
            put_stub(directory, attempt_id, stub)
        except OSError as error:
            raise PistageError(
                Code.STORAGE, f"cannot replace attempt {attempt_id} with a stub: {error.strerror}"
            ) from None
        return True

    # --- files --------------------------------------------------------------------------------------------------

    @contextmanager
    def _transaction(self) -> Iterator[dict[str, OpenRun]]:
        """Make the writes of a `with` block durable together. On an OSError or PistageError, discard them.

        The block must add each run that it writes to, by id, to the dict that this yields.
        """
        changed_runs: dict[str, OpenRun] = {}
        try:
            self._refuse_unless_space()
            yield changed_runs
            self._make_durable(changed_runs.values())
        except OSError as error:
            for run_id in changed_runs:  # reopening the run truncates data that is not in its index
                self.close_run(run_id)
            raise _full_or_fatal(error) from None
        except PistageError:
            for run_id in changed_runs:
                self.close_run(run_id)
            raise

    def _refuse_deposed(self, term: int) -> None:
        if term < self.term:
            raise _deposed(self.term)

    def _refuse_unless_space(self) -> None:
        disk = os.statvfs(self._directory)
        if disk.f_bavail * disk.f_frsize < self._bounds.free_bytes_min:
            raise _disk_full()

    def _make_durable(self, runs: Iterable[OpenRun]) -> None:
        """Sync the runs' new log data, and only then write and sync the index records that refer to it."""
        written = [run for run in runs if run.unwritten]
        paths = set()
        for run in written:
            keys = {record.key for record in run.unwritten if record.kept}
            for key in keys:
                paths.add(stream_path(run.directory, key))
        # Skip files that are not open: they were synced when they were closed, or their attempt has only a stub.
        self._sync(self._files.descriptors_of(paths))
        for run in written:
            _write_all(run.index_fd, memoryview(b"".join(run_index.pack(record) for record in run.unwritten)))
        self._sync([run.index_fd for run in written])
        for run in written:
            run.unwritten.clear()
            if run.new_blocks:  # summaries of the index records
                with (run.directory / "blocks").open("ab") as file:
                    file.write(run.take_new_blocks())

    def _sync(self, fds: Sequence[int]) -> None:
        """Flush files to disk in parallel, so that the file system can commit them in one journal write."""
        if len(fds) == 1:
            platforms.sync_data(fds[0])
            return
        syncs = [self._syncers.submit(platforms.sync_data, fd) for fd in fds]
        wait(syncs)  # wait for all, because the files are closed after an error
        for sync in syncs:
            sync.result()

    def _open(self, run_id: str) -> OpenRun:
        """Return a run's state. If it is not in memory, load it from the index, or create the run's directory."""
        if run_id in self._runs:
            self._runs.move_to_end(run_id)
            return self._runs[run_id]
        while len(self._runs) >= _RUNS_OPEN:
            self.close_run(next(iter(self._runs)))
        directory = self._directory / run_id
        if not exists(directory):
            directory.mkdir()
            sync_directory(self._directory)
        try:
            run = recover_run(directory)
        except OSError as error:
            raise _full_or_fatal(error) from None
        run.index_fd = os.open(directory / "index", os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        self._runs[run_id] = run
        return run

    def close_run(self, run_id: str) -> None:
        """Close the files of a run. Its index is read again when the run is next opened."""
        run = self._runs.pop(run_id, None)
        if run is not None:
            os.close(run.index_fd)
        self._files.close_below(self._directory / run_id)

    def has_open(self, run_id: str) -> bool:
        """Return whether the log writer has files open for a run, or has the run's state in memory.

        `close_run` releases both.
        """
        return run_id in self._runs or bool(self._files and self._files.paths_below(self._directory / run_id))

    def close(self) -> None:
        """Close every file."""
        for run_id in list(self._runs):
            self.close_run(run_id)
        self._syncers.shutdown()


def _refuse_unless_continuing(run: OpenRun, records: Sequence[FrameRecord]) -> None:
    """Raise PistageError unless each record is well-formed, continues its stream, and does not lower the term."""
    streams: dict[StreamKey, Stream] = {}  # copies, so that `run` does not change
    term = run.term
    for record in records:
        if record.key not in streams:
            streams[record.key] = replace(run.stream(record.key))
        stream = streams[record.key]
        is_valid = record.is_sound and record.term >= term and (record.is_barrier or stream.is_followed_by(record))
        if not is_valid:
            raise PistageError(Code.INVALID, f"run {run.directory.name}: a record does not follow the one before it")
        stream.add(record)
        term = record.term


def _write_all(fd: int, data: memoryview) -> None:
    while data:
        data = data[os.write(fd, data) :]


def _full_or_fatal(error: OSError) -> Exception:
    return _disk_full() if error.errno in {errno.ENOSPC, errno.EDQUOT} else error


def _disk_full() -> FullDiskError:
    return FullDiskError(
        Code.STORAGE, "the master's disk is full", hint="free some space on it; the step waits until then"
    )


def _deposed(term: int) -> PistageError:
    hint = "the step waits, and continues with the new leader"
    return PistageError(Code.CONFLICT, f"another master is the leader, in term {term}", hint=hint)
