"""The state of a run's output that its writer holds in memory, and its recovery from the files after a crash."""

from __future__ import annotations

import logging
import os
import shutil
import zlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import SealedFile, unseal
from pistage.master.logs.index_blocks import BLOCK_RECORDS, IndexBlock, each_checked
from pistage.master.logs.index_blocks import pack as pack_block
from pistage.master.logs.run_index import RECORD_BYTES, FrameRecord, RecordKind, StreamKey
from pistage.master.state.directories import sync_directory
from pistage.value import Mutable, field
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent

log = logging.getLogger(__name__)


class Stream(Mutable, kw_only=False):
    """How long a stream of a step is."""

    end: int = 0  # bytes printed so far, those in gaps included
    kept: int = 0  # bytes in the file
    tail: int | None = None  # bytes kept behind the newest gap that a limit has made
    last_gap: tuple[RecordKind, int] | None = None  # kind and end of the newest gap

    @property
    def missing(self) -> int:
        """How many bytes are lost in gaps."""
        return self.end - self.kept

    def add(self, record: FrameRecord) -> None:
        """Advance by a record of this stream."""
        self.end = record.offset + record.length
        self.kept += record.kept
        if record.gap is not None:
            self.last_gap = (record.kind, self.end)
            if record.makes_room:
                self.tail = 0
        elif self.tail is not None:
            self.tail += record.length

    def is_followed_by(self, record: FrameRecord) -> bool:
        """Whether the record begins where the stream ends."""
        return record.offset == self.end and record.place == self.kept


def without_repeat(frame: OutputFrame | OutputGap, stream: Stream, term: int) -> tuple[bytes, FrameRecord | None]:
    """The bytes of a frame or gap that are new to the stream, and their record; None if there are none."""
    known = stream.end - frame.offset
    match frame:
        case OutputFrame():
            data = frame.data[known:] if known else frame.data
            kind, length, lines, is_repeat = RecordKind.OUTPUT, len(data), data.count(b"\n"), not data
        case OutputGap():
            data, lines = b"", 0
            kind, length = run_index.kind_of(frame.reason), max(0, frame.length - known)
            is_repeat = not length and (known > 0 or stream.last_gap == (kind, stream.end))
    if is_repeat:
        return b"", None
    return data, FrameRecord(
        frame.attempt_id, frame.step, frame.stream, length, stream.end, frame.at, term, lines, stream.kept, kind
    )


class OpenRun(Mutable, kw_only=False):
    """A run that is open for writing. All counts include the records in `unwritten`."""

    directory: Path
    index_fd: int = -1
    streams: dict[StreamKey, Stream] = field(default_factory=dict)
    steps: Counter[tuple[str, str]] = field(default_factory=Counter)  # attempt, step -> bytes kept
    kept_bytes: int = 0
    gaps: int = 0
    tails: int = 0  # gaps with a tail behind them
    count: int = 0  # records
    term: int = 0  # of the last record
    unwritten: list[FrameRecord] = field(default_factory=list)
    block: IndexBlock = field(default_factory=IndexBlock)  # of the records since the last full block
    new_blocks: list[IndexBlock] = field(default_factory=list)  # full, but not yet in their file
    blocks_crc: int = 0  # CRC32 of all records whose blocks are in the file

    @property
    def extent(self) -> Extent:
        """How much of the run there is, as masters report it to each other."""
        return Extent(self.directory.name, self.count, self.term)

    @property
    def disk_bytes(self) -> int:
        """Bytes on the disk. The index counts: for output that comes line by line it is as large as the output."""
        return self.kept_bytes + self.count * RECORD_BYTES

    def stream(self, key: StreamKey) -> Stream:
        """The state of that stream; of an empty one if nothing of it came yet."""
        return self.streams.get(key) or Stream()

    def add(self, record: FrameRecord) -> None:
        """Count a record that is in the index, or about to be written there."""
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
        """Count the records of a block at once; it must have no gaps, as those need to be counted one by one."""
        for key, amount in block.streams.items():
            stream = self.streams.setdefault(key, Stream())
            stream.end += amount.size
            stream.kept += amount.size
            if stream.tail is not None:
                stream.tail += amount.size
            self.steps[key[:2]] += amount.size
            self.kept_bytes += amount.size
        self.count += BLOCK_RECORDS
        self.term = term

    def take_new_blocks(self) -> bytes:
        """Encode the new blocks for their file. Their records must be in the index already."""
        packed, number = b"", self.count // BLOCK_RECORDS - len(self.new_blocks)
        for block in self.new_blocks:
            raw = run_index.read_raw(self.directory / "index", number * BLOCK_RECORDS, BLOCK_RECORDS)
            self.blocks_crc = zlib.crc32(raw, self.blocks_crc)
            packed += pack_block(block, self.blocks_crc)
            number += 1
        self.new_blocks.clear()
        return packed

    def write(self, record: FrameRecord) -> None:
        """Count a record, and keep it until it is written to the index."""
        self.unwritten.append(record)
        self.add(record)


def recover_run(directory: Path) -> OpenRun:
    """Open a run from its index, and cut its files to match: a crash leaves data that has no record.

    Where the check sum of a block matches its records, the sums in the block are used instead of the records: that
    reads a million records in a tenth of a second instead of five.
    """
    index = directory / "index"
    run = OpenRun(directory)
    sizes = _StoredLengths(directory)
    blocks: list[bytes] = []
    known = each_checked(directory / "blocks")
    while raw := run_index.read_raw(index, run.count, BLOCK_RECORDS):
        blocks_crc = zlib.crc32(raw, run.blocks_crc)
        block, crc, packed = next(known, (None, 0, b""))
        if block is not None and crc == blocks_crc and not block.gaps and sizes.hold(run, block):
            run.add_block(block, run_index.term_of(raw, BLOCK_RECORDS - 1))
            run.blocks_crc = blocks_crc
        elif _add_records(run, run_index.unpack(raw), sizes) < BLOCK_RECORDS:
            break
        else:
            packed = run.take_new_blocks()
        blocks.append(packed)
    if index.exists() and index.stat().st_size != run.count * RECORD_BYTES:
        os.truncate(index, run.count * RECORD_BYTES)
    for path in directory.glob("*.unsealing"):  # left by a crash; the sealed file is still whole
        shutil.rmtree(path)
    if not _unseal_beyond_index(run):
        return recover_run(directory)
    for path in directory.glob("*/*"):
        step, _, stream = path.name.partition(".")
        if stream in {"1", "2"}:  # anything else was not written by this program
            kept = run.stream((path.parent.name, step, int(stream))).kept
            if path.stat().st_size > kept:
                os.truncate(path, kept)
    _rewrite_blocks(directory / "blocks", b"".join(blocks))
    return run


def _add_records(run: OpenRun, records: Sequence[FrameRecord], sizes: _StoredLengths) -> int:
    """Count records up to the first that is damaged or whose bytes are missing; returns how many were counted."""
    for number, record in enumerate(records):
        stream = run.stream(record.key)
        if not record.is_sound or not (record.is_barrier or stream.is_followed_by(record)):
            return number
        if record.kept and record.place + record.kept > sizes.of(record.key):
            return number  # only a disk that lied about fdatasync gets here: keep what is intact
        run.add(record)
    return len(records)


class _StoredLengths:
    """How many bytes of each stream are on the disk."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._known: dict[StreamKey, int] = {}

    def of(self, key: StreamKey) -> int:
        if key not in self._known:
            self._known[key] = _stored_length(self._directory, key)
        return self._known[key]

    def hold(self, run: OpenRun, block: IndexBlock) -> bool:
        """Whether all the bytes that the block counts are there."""
        parts = block.streams.items()
        return all(not part.size or run.stream(key).kept + part.size <= self.of(key) for key, part in parts)


def _stored_length(directory: Path, key: StreamKey) -> int:
    try:
        return run_index.stored_length(directory, key)
    except PistageError as damage:
        log.error("run=%s attempt=%s %s", directory.name, key[0], damage)
        return 1 << 62  # it matched the index when it was sealed; readers get an error for what is damaged


def _unseal_beyond_index(run: OpenRun) -> bool:
    """Unseal attempts that hold more than the index says, so that they can be cut; False if one was set aside."""
    beyond = []
    for path in run.directory.glob("*.sealed"):
        try:
            sealed = run_index.sealed_file(run.directory, path.stem)
        except PistageError:
            continue
        streams = sealed.streams if sealed else {}
        if any(one.length > run.stream((path.stem, *part)).kept for part, one in streams.items()):
            beyond.append(path.stem)
    return all(unseal_for_writing(run.directory, attempt_id) for attempt_id in beyond)


def unseal_for_writing(directory: Path, attempt_id: str) -> bool:
    """Unseal the attempt if it is sealed, so that it can be written to; False if its output had to be set aside.

    That happens if the sealed file is damaged, or if only the archive has it, because the writing thread cannot wait
    for an archive. The run then ends before this attempt, and the leader sends the rest again.
    """
    path, what = run_index.sealed_path(directory, attempt_id), ""
    try:
        if path.exists():
            unseal(path, directory / attempt_id)
        elif (path := run_index.stub_path(directory, attempt_id)).exists():
            what = "it is in the archive"
    except PistageError as damage:
        what = str(damage)
    if what:
        log.error("run=%s attempt=%s output set aside, to be copied again: %s", directory.name, attempt_id, what)
        path.rename(path.with_suffix(".aside"))
        sync_directory(directory)
    return not what


def put_stub(directory: Path, attempt_id: str, stub: bytes) -> None:
    """Replace whatever is here of an attempt by its stub. PistageError `invalid` if `stub` is not a valid one."""
    fresh = directory / f"{attempt_id}.stub.new"
    with fresh.open("wb") as file:
        file.write(stub)
        file.flush()
        os.fsync(file.fileno())
    try:
        SealedFile.open(fresh)
    except PistageError as damage:
        fresh.unlink()
        raise PistageError(Code.INVALID, f"not a stub: {damage}") from None
    fresh.replace(run_index.stub_path(directory, attempt_id))
    sync_directory(directory)
    run_index.sealed_path(directory, attempt_id).unlink(missing_ok=True)
    shutil.rmtree(directory / attempt_id, ignore_errors=True)


FilesSeen = dict[str, tuple[int, int, int]]


def files_seen(directory: Path) -> FilesSeen:
    """Inode, size and time of each file in a directory: if they are equal later, no file has changed."""
    try:
        with os.scandir(directory) as entries:
            return {entry.name: _seen(entry.stat()) for entry in entries}
    except FileNotFoundError:
        return {}


def _seen(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _rewrite_blocks(path: Path, expected: bytes) -> None:
    if (path.read_bytes() if path.exists() else b"") != expected:
        fresh = path.with_name("blocks.new")
        fresh.write_bytes(expected)
        fresh.replace(path)
