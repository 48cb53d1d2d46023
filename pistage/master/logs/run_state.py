"""The log writer's in-memory state of a run, and its recovery from the files after a crash.

A run's index has one record for each chunk of output. These terms are used here:

- A "block" is the summary of `BLOCK_RECORDS` consecutive index records, stored in the run's file `blocks`.
- A "gap" is a record for output that was printed but is not stored.
- A "tail" is the last output of a stream that exceeded a size limit. It follows the gap that replaces the middle.
- A "barrier" is a record that marks the start of a leader's term. It belongs to no stream.
- A "sealed" or "compacted" file holds all logs of one attempt in compressed form.

A record's `offset` counts all bytes that its stream printed before it, and its `place` only the stored ones. After 100
stored bytes and a gap of 50, the next record has offset 150 and place 100. Likewise, `kept` is the stored part of
`length`. `makes_room` is true for a gap that a size limit caused, and `is_sound` for a well-formed record.
"""

from __future__ import annotations

import logging
import os
import shutil
import zlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import CompactedFile, expand_compacted
from pistage.master.logs.index_blocks import BLOCK_RECORDS, IndexBlock, each_checked
from pistage.master.logs.index_blocks import pack as pack_block
from pistage.master.logs.run_index import RECORD_BYTES, FrameRecord, RecordKind, StreamKey
from pistage.master.state.directories import sync_directory
from pistage.value import Mutable, field
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent

log = logging.getLogger(__name__)

_LONGER_THAN_ANY_STREAM: Final = 1 << 62


class Stream(Mutable, kw_only=False):
    """The current length of one log stream (stdout or stderr) of a step."""

    end: int = 0  # bytes printed so far, including gaps
    kept: int = 0  # bytes in the file
    tail: int | None = None  # bytes stored after the latest gap caused by a size limit; None without such a gap
    last_gap: tuple[RecordKind, int] | None = None  # kind and end offset of the latest gap

    @property
    def missing(self) -> int:
        """Return how many bytes were printed to this log stream but are not stored."""
        return self.end - self.kept

    def add(self, record: FrameRecord) -> None:
        """Update this log stream's end offset and stored byte count with its next index record."""
        self.end = record.offset + record.length
        self.kept += record.kept
        if record.gap is not None:
            self.last_gap = (record.kind, self.end)
            if record.makes_room:
                self.tail = 0
        elif self.tail is not None:
            self.tail += record.length

    def is_followed_by(self, record: FrameRecord) -> bool:
        """Return whether the data of a log index record starts exactly where this log stream currently ends."""
        return record.offset == self.end and record.place == self.kept


def without_repeat(frame: OutputFrame | OutputGap, stream: Stream, term: int) -> tuple[bytes, FrameRecord | None]:
    """Deduplicate an incoming log chunk, or a report of missing output, by removing the bytes that its stream has
    already received.

    Returns the new bytes and their log index record. The record is None if nothing is new.
    """
    known = stream.end - frame.offset  # how many bytes at the start of the frame were already received
    match frame:
        case OutputFrame():
            data = frame.data[known:] if known else frame.data
            kind = RecordKind.OUTPUT
            length = len(data)
            lines = data.count(b"\n")
            is_repeat = not data
        case OutputGap():
            data = b""
            lines = 0
            kind = run_index.kind_of(frame.reason)
            length = max(0, frame.length - known)
            # A gap of length 0 is still recorded, unless the stream is already past it or ends with such a gap.
            is_recorded = known > 0 or stream.last_gap == (kind, stream.end)
            is_repeat = length == 0 and is_recorded
    if is_repeat:
        return b"", None
    return data, FrameRecord(
        attempt_id=frame.attempt_id,
        step=frame.step,
        stream=frame.stream,
        length=length,
        offset=stream.end,
        at=frame.at,
        term=term,
        lines=lines,
        place=stream.kept,
        kind=kind,
    )


class OpenRun(Mutable, kw_only=False):
    """The log writer's in-memory state for one run: its open index file, and counts of the bytes and index records
    received.

    All counts include the records in `unwritten`, which are not on disk yet.
    """

    directory: Path
    index_fd: int = -1  # -1 until the index file is opened
    streams: dict[StreamKey, Stream] = field(default_factory=dict)
    steps: Counter[tuple[str, str]] = field(default_factory=Counter)  # stored bytes by attempt and step
    kept_bytes: int = 0
    gaps: int = 0
    tails: int = 0  # gaps that are followed by a stored tail
    count: int = 0  # number of records
    term: int = 0  # Raft term of the last record
    unwritten: list[FrameRecord] = field(default_factory=list)
    block: IndexBlock = field(default_factory=IndexBlock)  # summary of the records since the last full block
    new_blocks: list[IndexBlock] = field(default_factory=list)  # full summaries not yet written to their file
    blocks_crc: int = 0  # CRC32 of all records whose summaries are in the file

    @property
    def extent(self) -> Extent:
        """Return how long the run's log is, for comparison with other masters: its number of index records, and the
        Raft term of the last one.
        """
        return Extent(self.directory.name, self.count, self.term)

    @property
    def disk_bytes(self) -> int:
        """Return the disk space that the run's logs use, including their index.

        The index is significant: if output arrives one line at a time, the index is as large as the log data.
        """
        return self.kept_bytes + self.count * RECORD_BYTES

    def stream(self, key: StreamKey) -> Stream:
        """Return the current length of one of the run's log streams, such as a step's stdout, as a `Stream`.

        It is empty if no data has arrived.
        """
        return self.streams.get(key) or Stream()

    def add(self, record: FrameRecord) -> None:
        """Update the run's byte and record counts with one log index record. This does not write the record to disk."""
        if not record.is_barrier:
            if record.key not in self.streams:
                self.streams[record.key] = Stream()
            self.streams[record.key].add(record)
            self.steps[record.attempt_id, record.step] += record.kept
            self.kept_bytes += record.kept
            self.gaps += record.gap is not None
            self.tails += record.makes_room
        self.count += 1
        self.term = record.term
        self.block.add(record)
        if self.count % BLOCK_RECORDS == 0:
            self.new_blocks.append(self.block)
            self.block = IndexBlock()

    def add_block(self, block: IndexBlock, term: int) -> None:
        """Update the run's byte and record counts from the summary of a group of log index records, instead of reading
        each record.

        The group must not contain records of missing output, which can only be counted individually.
        """
        for key, amount in block.streams.items():
            stream = self.streams.setdefault(key, Stream())
            stream.end += amount.size
            stream.kept += amount.size
            if stream.tail is not None:
                stream.tail += amount.size
            attempt_id, step, _ = key
            self.steps[attempt_id, step] += amount.size
            self.kept_bytes += amount.size
        self.count += BLOCK_RECORDS
        self.term = term

    def take_new_blocks(self) -> bytes:
        """Return the log index summaries that have not been saved yet, encoded for writing to disk.

        Each summary describes one complete group of index records. Those records must already be in the index file. The
        returned summaries are removed from memory.
        """
        packed = b""
        saved_count = self.count // BLOCK_RECORDS - len(self.new_blocks)
        for number, block in enumerate(self.new_blocks, start=saved_count):
            raw = run_index.read_raw(self.directory / "index", number * BLOCK_RECORDS, BLOCK_RECORDS)
            self.blocks_crc = zlib.crc32(raw, self.blocks_crc)
            packed += pack_block(block, self.blocks_crc)
        self.new_blocks.clear()
        return packed

    def write(self, record: FrameRecord) -> None:
        """Update the counts with a record, and buffer it until it is written to the index."""
        self.unwritten.append(record)
        self.add(record)


def recover_run(directory: Path) -> OpenRun:
    """Load a run's log state from its index. Log data that a crash left without an index record is truncated."""
    index = directory / "index"
    run = OpenRun(directory)
    blocks = _load_index(run)
    if exists(index) and index.stat().st_size != run.count * RECORD_BYTES:
        os.truncate(index, run.count * RECORD_BYTES)
    for path in directory.glob("*.unsealing"):  # left by a crash; the compacted file is still intact
        shutil.rmtree(path)
    if not _unseal_beyond_index(run):
        return recover_run(directory)  # a file was moved aside, so its records must be truncated too
    _truncate_streams(run)
    _rewrite_blocks(directory / "blocks", b"".join(blocks))
    return run


def _load_index(run: OpenRun) -> list[bytes]:
    """Add the intact records of the index to `run`. Return the encoded summary of each complete group of records.

    For speed, a whole group of index records is loaded from its stored summary if the summary's checksum matches them.
    That loads a million records in 0.1 s instead of 5 s.
    """
    index = run.directory / "index"
    sizes = _StoredLengths(run.directory)
    blocks: list[bytes] = []
    stored_blocks = each_checked(run.directory / "blocks")
    while raw := run_index.read_raw(index, run.count, BLOCK_RECORDS):
        actual_crc = zlib.crc32(raw, run.blocks_crc)
        if stored := next(stored_blocks, None):
            block, stored_crc, packed = stored
            # The summary must match its records and have no gaps, and the files must hold all the data it describes.
            can_use_summary = stored_crc == actual_crc and not block.gaps and sizes.hold(run, block)
            if can_use_summary:
                last_term = run_index.term_of(raw, BLOCK_RECORDS - 1)
                run.add_block(block, last_term)
                run.blocks_crc = actual_crc
                blocks.append(packed)
                continue
        accepted_count = _add_records(run, run_index.unpack(raw), sizes)
        if accepted_count < BLOCK_RECORDS:  # the index ends here, or the next record is damaged
            break
        blocks.append(run.take_new_blocks())  # adding the group's last record has completed its summary
    return blocks


def _truncate_streams(run: OpenRun) -> None:
    """Cut each stream's file, `<attempt id>/<step>.<stream>`, to the length that the index describes."""
    for path in run.directory.glob("*/*"):
        step, _, stream = path.name.partition(".")
        if stream in {"1", "2"}:  # stdout and stderr; other files were not written by Pistage
            kept = run.stream((path.parent.name, step, int(stream))).kept
            if path.stat().st_size > kept:
                os.truncate(path, kept)


def _add_records(run: OpenRun, records: Sequence[FrameRecord], sizes: _StoredLengths) -> int:
    """Rebuild a run's in-memory log state from its index records, and return how many records were accepted.

    This stops at the first record that is damaged, or whose log data is missing on disk.
    """
    for number, record in enumerate(records):
        stream = run.stream(record.key)
        if not record.is_sound or not (record.is_barrier or stream.is_followed_by(record)):
            return number
        if record.kept and record.place + record.kept > sizes.of(record.key):
            return number  # happens only if the disk ignored fdatasync; retain the intact part
        run.add(record)
    return len(records)


class _StoredLengths:
    """A cache of the on-disk length of each log stream of a run."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._known: dict[StreamKey, int] = {}

    def of(self, key: StreamKey) -> int:
        if key not in self._known:
            self._known[key] = _stored_length(self._directory, key)
        return self._known[key]

    def hold(self, run: OpenRun, block: IndexBlock) -> bool:
        """Return whether the log files on disk contain all the data that a stored index summary describes.

        `block` is the summary of the next group of index records to be loaded into `run`.
        """
        parts = block.streams.items()
        return all(not part.size or run.stream(key).kept + part.size <= self.of(key) for key, part in parts)


def _stored_length(directory: Path, key: StreamKey) -> int:
    try:
        return run_index.stored_length(directory, key)
    except PistageError as damage:
        attempt_id, _, _ = key
        log.error("run=%s attempt=%s %s", directory.name, attempt_id, damage)
        # Assume that the stream is complete, as it was when it was compacted. Readers get an error for the damage.
        return _LONGER_THAN_ANY_STREAM


def _unseal_beyond_index(run: OpenRun) -> bool:
    """Decompress the log files that hold more data than the run's index describes, so that they can be truncated.

    A file that cannot be decompressed is moved aside. Returns False in that case, and True otherwise.
    """
    beyond = []
    for path in run.directory.glob("*.sealed"):
        attempt_id = path.stem
        try:
            sealed = run_index.open_compacted(run.directory, attempt_id)
        except PistageError:
            continue
        streams = sealed.streams if sealed else {}
        if any(one.length > run.stream((attempt_id, step, stream)).kept for (step, stream), one in streams.items()):
            beyond.append(attempt_id)
    return all(expand_for_writing(run.directory, attempt_id) for attempt_id in beyond)


def expand_for_writing(directory: Path, attempt_id: str) -> bool:
    """Decompress an attempt's log file so that more output can be appended, and return whether that succeeded.

    Decompression fails if the file is damaged. It also fails if the logs exist only in the archive, because the writer
    thread cannot wait for a download. After a failure, the local file is moved aside, the run's log is truncated before
    this attempt, and the leader sends the rest again.
    """
    path = run_index.compacted_path(directory, attempt_id)
    problem = ""
    try:
        if exists(path):
            expand_compacted(path, directory / attempt_id)
        else:
            path = run_index.stub_path(directory, attempt_id)
            if exists(path):
                problem = "it is in the archive"
    except PistageError as damage:
        problem = str(damage)
    if problem:
        log.error("run=%s attempt=%s logs moved aside, to be copied again: %s", directory.name, attempt_id, problem)
        path.rename(path.with_suffix(".aside"))
        sync_directory(directory)
    return not problem


def put_stub(directory: Path, attempt_id: str, stub: bytes) -> None:
    """Replace an attempt's local log files with `stub`, a small file that points to their copy in the archive.

    Raises PistageError `invalid` if `stub` is malformed.
    """
    fresh = directory / f"{attempt_id}.stub.new"
    with fresh.open("wb") as file:
        file.write(stub)
        file.flush()
        platforms.sync_file(file.fileno())
    try:
        CompactedFile.open(fresh)
    except PistageError as damage:
        fresh.unlink()
        raise PistageError(Code.INVALID, f"not a stub: {damage}") from None
    fresh.replace(run_index.stub_path(directory, attempt_id))
    sync_directory(directory)
    run_index.compacted_path(directory, attempt_id).unlink(missing_ok=True)
    shutil.rmtree(directory / attempt_id, ignore_errors=True)


FileStamps = dict[str, tuple[int, int, int]]


def file_stamps(directory: Path) -> FileStamps:
    """Return the inode, size and modification time of each file in a directory, to detect later changes."""
    try:
        with os.scandir(directory) as entries:
            return {entry.name: _stamp_of(entry.stat()) for entry in entries}
    except FileNotFoundError:
        return {}


def _stamp_of(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _rewrite_blocks(path: Path, expected: bytes) -> None:
    stored = path.read_bytes() if exists(path) else b""
    if stored != expected:
        fresh = path.with_name("blocks.new")
        fresh.write_bytes(expected)
        fresh.replace(path)
