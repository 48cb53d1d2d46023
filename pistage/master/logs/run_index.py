"""The index of a run's logs: one fixed-size record per log frame, in order of arrival.

Replicas of an index are compared the way Raft compares logs (§5.3). If two records have the same number and term, they
are equal, and so are all records before them, because only one master appends in a term.

The log data of an attempt is stored in one of three forms:

1. Plain: one file for each stream, which can be appended to.
2. Compacted (also "sealed"): one compressed file for all streams. "Unsealing" expands it into plain files again.
3. Archived: only a "stub" is left, a small file that points to the compacted file in the archive.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from io import FileIO
from pathlib import Path
from typing import Final

from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs.compacted_file import UNSEALING, CompactedFile, OpenFiles
from pistage.platforms import read_at
from pistage.value import Frozen
from pistage.wire import GapReason

# attempt, step, stream, kind, lines, length, offset, place, at, term. Record N starts at byte 64 * N.
_RECORD = struct.Struct("<16sHBBIQQQQQ")
RECORD_BYTES: Final = _RECORD.size
_TERM = struct.Struct("<Q")
_TERM_AT = RECORD_BYTES - _TERM.size
_RECORDS_AT_ONCE = 4096

StreamKey = tuple[str, str, int]  # attempt, step, stream (1 stdout, 2 stderr)


class RecordKind(IntEnum):
    """The type of a log index record: stored output, a marker for the start of a Raft term (barrier), or a marker for
    missing output (gap).
    """

    OUTPUT = 1
    BARRIER = 2  # the first record of a leader's term, without data; see `barrier`
    GAP_LIMIT = 3  # missing log data; see `GapReason` for the causes
    GAP_ENGINE = 4
    GAP_LOST = 5


_GAPS: Final = {
    RecordKind.GAP_LIMIT: GapReason.LIMIT,
    RecordKind.GAP_ENGINE: GapReason.ENGINE,
    RecordKind.GAP_LOST: GapReason.LOST,
}
_KIND_OF_GAP: Final = {reason: kind for kind, reason in _GAPS.items()}


class FrameRecord(Frozen, kw_only=False):
    """One record of a run's log index.

    It describes a chunk of output: `length` bytes that a step printed to stdout or stderr.

    `offset` is the chunk's position in everything printed to that stream, and `place` is its position in the stream's
    file. The two differ after a gap, which is a record whose `length` bytes are not stored.

    `lines` is the number of newlines in the chunk, `at` is the time in milliseconds UTC, and `term` is the Raft term of
    the leader that accepted the chunk.
    """

    attempt_id: str
    step: str
    stream: int
    length: int
    offset: int
    at: int
    term: int = 0
    lines: int = 0
    place: int = 0
    kind: RecordKind = RecordKind.OUTPUT

    @property
    def key(self) -> StreamKey:
        return (self.attempt_id, self.step, self.stream)

    @property
    def is_barrier(self) -> bool:
        """Return whether this record marks the start of a leader's term. Such a record belongs to no stream."""
        return self.kind is RecordKind.BARRIER

    @property
    def gap(self) -> GapReason | None:
        """Return why the record's bytes are missing, or None if it is not a gap."""
        return _GAPS.get(self.kind)

    @property
    def makes_room(self) -> bool:
        """Return whether this record marks output that was omitted because the log reached a size limit.

        Only the middle of the log stream is omitted, which "makes room" for its end: the last bytes that the step
        prints are still stored after this record.
        """
        return self.kind is RecordKind.GAP_LIMIT and self.length > 0

    @property
    def kept(self) -> int:
        """Return how many bytes of log data are stored for this index record.

        It is 0 for records that only mark missing output or the start of a Raft term.
        """
        return self.length if self.kind is RecordKind.OUTPUT else 0

    @property
    def is_sound(self) -> bool:
        """Return whether this log index record is well-formed.

        It may not be after a power loss, which can leave zeros in the index file.
        """
        if not ids.is_id(self.attempt_id) or self.lines > self.kept:
            return False
        if self.is_barrier:
            return self.length == 0
        return self.stream in {1, 2} and self.step != "0"  # only a barrier has the step "0"


def barrier(run_id: str, term: int) -> FrameRecord:
    """Return the log index record that marks the start of a new leader's Raft term (a barrier record).

    The leader appends this record first to each run that has logs from earlier terms. By Raft §5.4.2, records from
    earlier terms are safe only once a record of the leader's own term follows them. Without the barrier, a shorter
    replica with a later term could replace acknowledged logs.
    """
    return FrameRecord(
        attempt_id=run_id, step="0", stream=0, length=0, offset=0, at=0, term=term, kind=RecordKind.BARRIER
    )


def kind_of(reason: GapReason) -> RecordKind:
    """Return the type of log index record that marks output as missing for this reason."""
    return _KIND_OF_GAP[reason]


def pack(record: FrameRecord) -> bytes:
    """Encode a record as the fixed-size bytes that are stored in a run's log index file."""
    return _RECORD.pack(
        _bytes_of(record.attempt_id),
        int(record.step),
        record.stream,
        record.kind,
        record.lines,
        record.length,
        record.offset,
        record.place,
        record.at,
        record.term,
    )


def unpack(raw: bytes) -> list[FrameRecord]:
    """Decode all complete records in `raw`. Invalid bytes are decoded too, so callers must check `is_sound`."""
    return list(unpacked(raw))


def unpacked(raw: bytes) -> Iterator[FrameRecord]:
    """Decode the log index records in `raw` lazily, one at a time. As with `unpack`, they are not validated."""
    whole = len(raw) - len(raw) % RECORD_BYTES
    for attempt, step, stream, kind, lines, length, offset, place, at, term in _RECORD.iter_unpack(raw[:whole]):
        yield FrameRecord(_id_of(attempt), str(step), stream, length, offset, at, term, lines, place, _kind(kind))


@lru_cache(maxsize=1024)
def _bytes_of(attempt_id: str) -> bytes:
    return ids.to_bytes(attempt_id)


@lru_cache(maxsize=1024)
def _id_of(raw: bytes) -> str:
    return ids.from_bytes(raw) if any(raw) else ""


_KINDS: Final = {int(kind): kind for kind in RecordKind}


def _kind(number: int) -> RecordKind:
    # Decoding must not fail, so an unknown kind becomes a barrier. `is_sound` rejects a barrier whose length is not 0.
    return _KINDS.get(number, RecordKind.BARRIER)


def read_raw(index: Path, start: int, count: int) -> bytes:
    """Return up to `count` encoded records, starting at record `start`, or b"" if there are none."""
    try:
        with index.open("rb", buffering=0) as file:
            left = os.fstat(file.fileno()).st_size - start * RECORD_BYTES
            return read_at(file.fileno(), max(0, min(count * RECORD_BYTES, left)), start * RECORD_BYTES)
    except FileNotFoundError:
        return b""


def read_records(index: Path, start: int, count: int) -> list[FrameRecord]:
    """Return up to `count` decoded records, starting at record `start`."""
    return unpack(read_raw(index, start, count))


def all_records(index: Path) -> Iterator[FrameRecord]:
    """Yield every record of an index, in order."""
    start = 0
    while records := read_records(index, start, _RECORDS_AT_ONCE):  # a week of logs has millions of records
        yield from records
        start += len(records)


def extent(index: Path) -> tuple[int, int]:
    """Return the number of records in a run's log index, and the Raft term of the last one.

    The records are not validated.
    """
    try:
        count = index.stat().st_size // RECORD_BYTES
    except FileNotFoundError:
        return 0, 0
    last = read_raw(index, count - 1, 1) if count else b""
    return count, term_of(last) if last else 0


def term_of(raw: bytes, number: int = 0) -> int:
    """Return the Raft term of one log index record.

    `raw` holds encoded records, and `number` is the record's position among them.
    """
    term: int = _TERM.unpack_from(raw, number * RECORD_BYTES + _TERM_AT)[0]
    return term


def first_of_term(index: Path, number: int) -> int:
    """Return the number of the first log index record that has the same Raft term as record `number`.

    If two masters disagree on a record, they may disagree on every record of its term, so comparison has to restart
    there.
    """
    term = term_of(read_raw(index, number, 1))
    while number > 0:
        start = max(0, number - _RECORDS_AT_ONCE)
        raw = read_raw(index, start, number - start)
        for one in reversed(range(number - start)):
            if term_of(raw, one) != term:
                return start + one + 1
        number = start
    return 0


def is_preceded_by(index: Path, number: int, expected: bytes) -> bool:
    """Check that two masters' log indexes agree just before record `number`.

    Returns whether the local record `number - 1` equals `expected`, the other master's copy. This is always true if
    `number` is 0.
    """
    return number == 0 or read_raw(index, number - 1, 1) == expected


def equal_count(ours: bytes, theirs: bytes) -> int:
    """Return the length, in records, of the common prefix of two encoded log indexes."""
    if theirs.startswith(ours):
        return len(ours) // RECORD_BYTES
    starts = range(0, len(ours), RECORD_BYTES)
    return next(n for n, at in enumerate(starts) if ours[at : at + RECORD_BYTES] != theirs[at : at + RECORD_BYTES])


def split(raw: bytes, number: int) -> tuple[bytes, bytes]:
    """Split encoded records into the first `number` records and the rest."""
    return raw[: number * RECORD_BYTES], raw[number * RECORD_BYTES :]


def stream_path(directory: Path, key: StreamKey) -> Path:
    """Return the path of a stream's plain file, which is used until the attempt's logs are compacted."""
    attempt_id, step, stream = key
    return directory / attempt_id / f"{step}.{stream}"


def compacted_path(directory: Path, attempt_id: str) -> Path:
    """Return the path of the compacted file that holds all log streams of an attempt."""
    return directory / f"{attempt_id}.sealed"


_sealed_files: Final = OpenFiles()


def stub_path(directory: Path, attempt_id: str) -> Path:
    """Return the path of the small file that points to an attempt's logs in the archive, and replaces the local
    copy.
    """
    return directory / f"{attempt_id}.stub"


def is_compacted(directory: Path, attempt_id: str) -> bool:
    """Return whether the attempt's logs are compacted, either locally or in the archive."""
    return exists(compacted_path(directory, attempt_id)) or exists(stub_path(directory, attempt_id))


def open_compacted(directory: Path, attempt_id: str) -> CompactedFile | None:
    """Open an attempt's compressed log file, or else the pointer to its copy in the archive.

    Returns None if neither exists. Raises PistageError `storage` if the file is damaged.
    """
    return _sealed_files.at(compacted_path(directory, attempt_id)) or _sealed_files.at(stub_path(directory, attempt_id))


def close_compacted(directory: Path) -> None:
    """Close the compressed log files under `directory` that are cached as open.

    A file that is being read is closed when its last reader is done.
    """
    _sealed_files.forget(directory)


def read_bytes(directory: Path, key: StreamKey, place: int, length: int) -> bytes:
    """Read up to `length` bytes of a log stream, such as a step's stdout, starting at offset `place` in its stored
    data.

    Raises PistageError `storage` if the attempt's compressed log file is damaged.
    """
    _, step, stream = key
    match _find(directory, key):
        case None:
            return b""
        case CompactedFile() as sealed:
            return sealed.read(step, stream, place, length)
        case file:
            with file:
                return read_at(file.fileno(), length, place)


def stored_length(directory: Path, key: StreamKey) -> int:
    """Return how many bytes of a log stream, such as a step's stdout, are stored.

    Raises PistageError `storage` if the attempt's compressed log file is damaged.
    """
    _, step, stream = key
    match _find(directory, key):
        case None:
            return 0
        case CompactedFile() as sealed:
            return sealed.length(step, stream)
        case file:
            with file:
                return os.fstat(file.fileno()).st_size


def _find(directory: Path, key: StreamKey) -> FileIO | CompactedFile | None:
    """Open the file that holds a log stream: its own uncompressed file if that exists, otherwise the attempt's
    compressed log file.

    Return None if neither exists.
    """
    attempt_id, _, _ = key

    def look() -> FileIO | CompactedFile | None:
        try:
            return stream_path(directory, key).open("rb", buffering=0)
        except FileNotFoundError:
            return open_compacted(directory, attempt_id)

    if (found := look()) is not None:
        return found
    # Between the two checks in `look`, the compacted file may have been expanded into plain files. Look again under
    # the lock that keeps an expansion from deleting the compacted file.
    with UNSEALING:
        return look()


def spans(records: list[FrameRecord]) -> Iterator[tuple[StreamKey, int, int]]:
    """Merge contiguous records into (stream, file offset, length) spans, so that each needs only one read or write."""
    key: StreamKey | None = None
    place = length = 0
    for record in records:
        if not record.kept:
            continue
        if record.key == key and record.place == place + length:
            length += record.kept
            continue
        if key is not None:
            yield key, place, length
        key = record.key
        place = record.place
        length = record.kept
    if key is not None:
        yield key, place, length


Stubs = tuple[tuple[str, bytes], ...]  # (attempt id, content of its pointer to the archive) pairs


def read_batch(directory: Path, start: int, end: int, bytes_max: int) -> tuple[bytes, bytes, bytes, Stubs]:
    """Read a batch of a run's logs to send to another master, covering index records `start` to `end - 1`.

    Returns the record before `start`, the encoded records, their log data, and archive pointers. An attempt whose logs
    exist only in the archive is sent as such a pointer instead of its data.

    Data and pointers total at most `bytes_max` bytes, but at least one record is included. Raises PistageError
    `storage` if the log files are shorter than the index states.
    """
    index = directory / "index"
    before = read_raw(index, start - 1, 1) if start else b""
    raw = read_raw(index, start, min(end - start, max(1, bytes_max // RECORD_BYTES), _RECORDS_AT_ONCE))
    taken, stubs = _records_that_fit(directory, raw, bytes_max)
    local = [record for record in taken if record.attempt_id not in stubs]
    data = b"".join(read_bytes(directory, key, place, length) for key, place, length in spans(local))
    if len(data) != sum(record.kept for record in local):
        raise PistageError(Code.STORAGE, f"run {directory.name}: its log files are shorter than its index states")
    return before, raw[: len(taken) * RECORD_BYTES], data, tuple(stubs.items())


def _records_that_fit(directory: Path, raw: bytes, bytes_max: int) -> tuple[list[FrameRecord], dict[str, bytes]]:
    """Take records from the start of `raw` while their data fits into `bytes_max`, but take at least one.

    Return the records, and the archive pointer ("stub") of each archived attempt among them, by attempt id. For an
    archived attempt, the size of its stub counts once, instead of the size of its data.
    """
    taken: list[FrameRecord] = []
    stubs: dict[str, bytes] = {}
    checked: set[str] = set()  # the attempts for which a stub has been looked for
    size = 0
    for record in unpacked(raw):
        attempt_id = record.attempt_id
        new_stub = b""
        if record.kept and attempt_id not in checked:
            checked.add(attempt_id)
            new_stub = _read_stub(directory, attempt_id)
        if new_stub:
            size += len(new_stub)
        elif attempt_id not in stubs:
            size += record.kept
        if taken and size > bytes_max:
            break
        taken.append(record)
        if new_stub:
            stubs[attempt_id] = new_stub
    return taken, stubs


def _read_stub(directory: Path, attempt_id: str) -> bytes:
    """Return the content of the file that points to an attempt's logs in the archive.

    Return b"" if the logs themselves are on this master, or there is no such file.
    """
    if exists(directory / attempt_id) or exists(compacted_path(directory, attempt_id)):
        return b""
    try:
        return stub_path(directory, attempt_id).read_bytes()
    except FileNotFoundError:
        return b""
