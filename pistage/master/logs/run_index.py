"""Reads the index of a run's output: one record of fixed size for each frame, in the order of arrival.

Copies of an index on several masters are compared as Raft compares logs (§5.3): if two records have the same number
and term, they are equal, and so is everything before them, because only one master appends in a term.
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
from pistage.master.logs.compacted_file import UNSEALING, OpenFiles, SealedFile
from pistage.value import Frozen
from pistage.wire import GapReason

# attempt, step, stream, kind, lines, length, offset, place, at, term: record N begins at byte 64 * N.
_RECORD = struct.Struct("<16sHBBIQQQQQ")
RECORD_BYTES: Final = _RECORD.size
_TERM = struct.Struct("<Q")
_TERM_AT = RECORD_BYTES - _TERM.size
_RECORDS_AT_ONCE = 4096

StreamKey = tuple[str, str, int]  # attempt, step, stream (1 stdout, 2 stderr)


class RecordKind(IntEnum):
    """What a record stands for."""

    OUTPUT = 1
    BARRIER = 2  # no output: the first record of a leader's term, see `barrier`
    GAP_LIMIT = 3  # missing output; GapReason gives the reasons
    GAP_ENGINE = 4
    GAP_LOST = 5


_GAPS: Final = {
    RecordKind.GAP_LIMIT: GapReason.LIMIT,
    RecordKind.GAP_ENGINE: GapReason.ENGINE,
    RecordKind.GAP_LOST: GapReason.LOST,
}
_KIND_OF_GAP: Final = {reason: kind for kind, reason in _GAPS.items()}


class FrameRecord(Frozen, kw_only=False):
    """The index entry of a frame: `length` bytes of a stream, printed from byte `offset` on.

    They are stored from byte `place` of the stream's file on. The two differ behind a gap, a record whose `length`
    bytes are not stored. `lines` is the number of newlines in the frame, `at` the time in milliseconds UTC, `term`
    the term of the leader that accepted the frame.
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
        """Whether this is the first record of a leader's term, which belongs to no stream."""
        return self.kind is RecordKind.BARRIER

    @property
    def gap(self) -> GapReason | None:
        """Why the bytes are missing; None for output."""
        return _GAPS.get(self.kind)

    @property
    def makes_room(self) -> bool:
        """Whether this is a gap made by a limit, behind which a tail of the stream is still kept."""
        return self.kind is RecordKind.GAP_LIMIT and self.length > 0

    @property
    def kept(self) -> int:
        """How many bytes are stored."""
        return self.length if self.kind is RecordKind.OUTPUT else 0

    @property
    def is_sound(self) -> bool:
        """Whether this is a valid record. Power loss can leave zeros in the index, which name no file."""
        if not ids.is_id(self.attempt_id) or self.lines > self.kept:
            return False
        return not self.length if self.is_barrier else self.stream in {1, 2} and self.step != "0"


def barrier(run_id: str, term: int) -> FrameRecord:
    """The record that a leader appends first in a run that has output of earlier terms.

    §5.4.2: records of earlier terms are safe only below one of the leader's own term. Without it, a shorter copy with
    a later term could replace output that has been acknowledged.
    """
    return FrameRecord(run_id, "0", 0, 0, 0, 0, term, kind=RecordKind.BARRIER)


def kind_of(reason: GapReason) -> RecordKind:
    """The kind of the record of a gap."""
    return _KIND_OF_GAP[reason]


def pack(record: FrameRecord) -> bytes:
    """Encode a record for the index."""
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
    """Decode all complete records in `raw`. Check `is_sound`: bytes that are no record are decoded, too."""
    return list(unpacked(raw))


def unpacked(raw: bytes) -> Iterator[FrameRecord]:
    """Like `unpack`, one record at a time."""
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
    return _KINDS.get(number, RecordKind.BARRIER)  # an unknown kind has a length, and a barrier with one is not sound


def read_raw(index: Path, start: int, count: int) -> bytes:
    """Up to `count` records from number `start` on, not decoded; b"" if there are none."""
    try:
        with index.open("rb", buffering=0) as file:
            left = os.fstat(file.fileno()).st_size - start * RECORD_BYTES
            return os.pread(file.fileno(), max(0, min(count * RECORD_BYTES, left)), start * RECORD_BYTES)
    except FileNotFoundError:
        return b""


def read_records(index: Path, start: int, count: int) -> list[FrameRecord]:
    """Up to `count` records from number `start` on; none at the end."""
    return unpack(read_raw(index, start, count))


def all_records(index: Path) -> Iterator[FrameRecord]:
    """Every record, in order."""
    start = 0
    while records := read_records(index, start, _RECORDS_AT_ONCE):  # a week of output has millions
        yield from records
        start += len(records)


def extent(index: Path) -> tuple[int, int]:
    """How many records there are, and the term of the last. Neither is checked."""
    try:
        count = index.stat().st_size // RECORD_BYTES
    except FileNotFoundError:
        return 0, 0
    last = read_raw(index, count - 1, 1) if count else b""
    return count, term_of(last) if last else 0


def term_of(raw: bytes, number: int = 0) -> int:
    """The term of the record at position `number` in `raw`."""
    term: int = _TERM.unpack_from(raw, number * RECORD_BYTES + _TERM_AT)[0]
    return term


def first_of_term(index: Path, number: int) -> int:
    """The first record of the term that record `number` has: if that record differs, all of its term may."""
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
    """Whether the record before `number` equals `expected`; always true at the beginning."""
    return number == 0 or read_raw(index, number - 1, 1) == expected


def equal_count(ours: bytes, theirs: bytes) -> int:
    """How many records are equal before the first that differs."""
    if theirs.startswith(ours):
        return len(ours) // RECORD_BYTES
    starts = range(0, len(ours), RECORD_BYTES)
    return next(n for n, at in enumerate(starts) if ours[at : at + RECORD_BYTES] != theirs[at : at + RECORD_BYTES])


def split(raw: bytes, number: int) -> tuple[bytes, bytes]:
    """Split encoded records behind the first `number`."""
    return raw[: number * RECORD_BYTES], raw[number * RECORD_BYTES :]


def stream_path(directory: Path, key: StreamKey) -> Path:
    """Where a stream of the run in `directory` is stored until its attempt is sealed."""
    attempt_id, step, stream = key
    return directory / attempt_id / f"{step}.{stream}"


def sealed_path(directory: Path, attempt_id: str) -> Path:
    """Where all streams of an attempt are stored once it is sealed."""
    return directory / f"{attempt_id}.sealed"


_sealed_files: Final = OpenFiles()


def stub_path(directory: Path, attempt_id: str) -> Path:
    """Where the stub stands that replaces a sealed file once only the archive has it."""
    return directory / f"{attempt_id}.stub"


def is_sealed(directory: Path, attempt_id: str) -> bool:
    """Whether the output of the attempt is sealed, here or in the archive."""
    return sealed_path(directory, attempt_id).exists() or stub_path(directory, attempt_id).exists()


def sealed_file(directory: Path, attempt_id: str) -> SealedFile | None:
    """The sealed file of an attempt, or its stub; None if there is neither. PistageError `storage` for damage."""
    return _sealed_files.at(sealed_path(directory, attempt_id)) or _sealed_files.at(stub_path(directory, attempt_id))


def close_sealed(directory: Path) -> None:
    """Close the open sealed files below `directory`, each once nobody reads it any more."""
    _sealed_files.forget(directory)


def read_bytes(directory: Path, key: StreamKey, place: int, length: int) -> bytes:
    """Read `length` bytes of a stream from the stored byte `place` on, or fewer at its end.

    PistageError `storage` if the sealed file is damaged.
    """
    _, step, stream = key
    match _find(directory, key):
        case None:
            return b""
        case SealedFile() as sealed:
            return sealed.read(step, stream, place, length)
        case file:
            with file:
                return os.pread(file.fileno(), length, place)


def stored_length(directory: Path, key: StreamKey) -> int:
    """How many bytes of a stream are stored. PistageError `storage` if the sealed file is damaged."""
    _, step, stream = key
    match _find(directory, key):
        case None:
            return 0
        case SealedFile() as sealed:
            return sealed.length(step, stream)
        case file:
            with file:
                return os.fstat(file.fileno()).st_size


def _find(directory: Path, key: StreamKey) -> FileIO | SealedFile | None:
    """The open file of a stream, or the sealed file that has it."""

    def look() -> FileIO | SealedFile | None:
        try:
            return stream_path(directory, key).open("rb", buffering=0)
        except FileNotFoundError:
            return sealed_file(directory, key[0])

    if (found := look()) is not None:
        return found
    with UNSEALING:  # it may have been unsealed between the two tries
        return look()


def spans(records: list[FrameRecord]) -> Iterator[tuple[StreamKey, int, int]]:
    """Merge records that continue each other into (stream, place, length), to read or write each with one call."""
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
        key, place, length = record.key, record.place, record.kept
    if key is not None:
        yield key, place, length


Stubs = tuple[tuple[str, bytes], ...]


def read_batch(directory: Path, start: int, end: int, bytes_max: int) -> tuple[bytes, bytes, bytes, Stubs]:
    """Read the record before `start`, the records `start` to `end - 1`, and their output.

    At most `bytes_max` bytes, but at least one record. Attempts that only the archive has are represented by their
    stubs, whose size counts as well. PistageError `storage` if the files hold less than the index says.
    """
    index = directory / "index"
    before = read_raw(index, start - 1, 1) if start else b""
    raw = read_raw(index, start, min(end - start, max(1, bytes_max // RECORD_BYTES), _RECORDS_AT_ONCE))
    stubs: dict[str, bytes] = {}
    taken: list[FrameRecord] = []
    size = 0
    for record in unpacked(raw):
        stub = stubs.get(record.attempt_id)
        if record.kept and stub is None:
            stub = _read_stub(directory, record.attempt_id)
            size += len(stub)
        size += record.kept if not stub else 0
        if taken and size > bytes_max:
            break
        if stub is not None:
            stubs[record.attempt_id] = stub
        taken.append(record)
    here = [record for record in taken if not stubs.get(record.attempt_id)]
    data = b"".join(read_bytes(directory, key, place, length) for key, place, length in spans(here))
    if len(data) != sum(record.kept for record in here):
        raise PistageError(Code.STORAGE, f"run {directory.name}: its files hold less output than its index says")
    archived = tuple((attempt_id, stub) for attempt_id, stub in stubs.items() if stub)
    return before, raw[: len(taken) * RECORD_BYTES], data, archived


def _read_stub(directory: Path, attempt_id: str) -> bytes:
    """The stub of an attempt that only the archive has; b"" if its output is here."""
    if (directory / attempt_id).exists() or sealed_path(directory, attempt_id).exists():
        return b""
    try:
        return stub_path(directory, attempt_id).read_bytes()
    except FileNotFoundError:
        return b""
