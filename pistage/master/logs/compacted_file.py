"""The file format of compacted logs ("sealed" in identifiers).

A compacted file holds all logs of a finished attempt, compressed in blocks. It is written once and allows random
access:

    magic | blocks, stream after stream | directory | checksum and length of the directory, magic

The directory is the file's table of contents. It lists each stream with its length and SHA-256, and each block of a
stream with its offset, codec and checksum. Every byte of the file is thus covered by a checksum, and a read touches
only the blocks that it needs.

When a file is moved to the archive, a stub replaces it. The stub has the file's location instead of the blocks:

    magic | lengths of two names, archive URL, object name, directory | checksum and length of these, magic
"""

from __future__ import annotations

import hashlib
import os
import shutil
import struct
import threading
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from pistage import platforms
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs.archive import archive_at
from pistage.master.state.directories import sync_directory
from pistage.value import Frozen
from pistage.wire.codecs import Codec, compress, decompress

# Reading a line costs one block, or half a millisecond. Doubling the block size would save only 2 % of the space.
BLOCK_BYTES: Final = 256 * limits.KIB
_MAGIC = b"sealed1\n"
_STUB_MAGIC = b"stub..1\n"
_NAMES = struct.Struct("<HH")  # in a stub: the lengths of the archive URL and of the object name
_STREAM = struct.Struct("<HBxIQ32s")  # step, stream, number of blocks, length, SHA-256; followed by the blocks
_BLOCK = struct.Struct("<QIIB")  # offset in the file, stored length, CRC32, codec
_TAIL = struct.Struct("<IQ8s")  # CRC32 and length of the directory, magic
_DIRECTORY_BYTES_MAX = 64 * limits.MIB  # enough for a stream of a terabyte, or for every step that a plan can have
_SYNC_BYTES = 8 * limits.MIB  # sync in increments, so that other log writes do not wait long for the disk
_CACHED_BLOCKS = 64  # 16 MiB, shared by all files
_OPEN_FILES = 64
#: A reader looks for the plain files first, and then for the compacted file. If the file is expanded in between, the
#: reader misses both. It then looks again with this lock, which `expand_compacted` needs to delete the compacted file.
UNSEALING: Final = threading.Lock()

StepStream = tuple[str, int]  # a step's id and a stream (1 stdout, 2 stderr); called `part` in identifiers


class StreamFile(Frozen, kw_only=False):
    """A log stream to compact: the first `length` bytes of the plain file at `path`."""

    step: str
    stream: int
    path: Path
    length: int

    @property
    def part(self) -> StepStream:
        return (self.step, self.stream)


class CompactedStream(Frozen, kw_only=False):
    """The length in bytes and the hex SHA-256 of a stream in a compacted file."""

    length: int
    sha256: str


class _StreamEntry(Frozen, kw_only=False):
    length: int
    sha256: bytes
    blocks: bytes  # block entries, as encoded in the directory


class _ArchiveLocation(NamedTuple):
    url: str  # of the archive
    name: str  # of the object in it


def write(
    path: Path, sources: Sequence[StreamFile], *, codec: Codec, between: Callable[[], None] = lambda: None
) -> dict[StepStream, CompactedStream]:
    """Write a compacted file at `path` and sync it. The caller must move it into place and sync the directory.

    `between` is called after each block. It may raise to abort the work, in which case the incomplete file is removed.
    Raises PistageError `storage` if a plain file is shorter than expected.
    """
    try:
        with _private_file(path) as file:
            writer = _Writer(file.fileno())
            streams = [(source.part, writer.write_stream(source, codec, between)) for source in sources]
            writer.write_directory(streams)
            platforms.sync_file(file.fileno())
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    return {part: CompactedStream(stream.length, stream.sha256.hex()) for part, stream in streams}


def _private_file(path: Path) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o640), "wb")


class _Writer:
    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._at = 0  # bytes written so far
        self._synced = 0  # how many of them are synced
        self._write(_MAGIC)

    def _write(self, data: bytes | memoryview) -> None:
        view = memoryview(data)
        self._at += len(view)
        while view:
            view = view[os.write(self._fd, view) :]
        if self._at - self._synced >= _SYNC_BYTES:
            platforms.sync_data(self._fd)
            self._synced = self._at

    def write_stream(self, source: StreamFile, codec: Codec, between: Callable[[], None]) -> _StreamEntry:
        digest = hashlib.sha256()
        blocks = bytearray()
        with source.path.open("rb", buffering=0) as file:
            for at in range(0, source.length, BLOCK_BYTES):
                block_length = min(BLOCK_BYTES, source.length - at)
                data = os.pread(file.fileno(), block_length, at)
                if len(data) < block_length:
                    raise PistageError(
                        Code.STORAGE, f"{source.path} holds {at + len(data):,} bytes of {source.length:,}"
                    )
                digest.update(data)
                used_codec, packed = _compress(codec, data)
                blocks += _BLOCK.pack(self._at, len(packed), zlib.crc32(packed), used_codec)
                self._write(packed)
                between()
        return _StreamEntry(source.length, digest.digest(), bytes(blocks))

    def write_directory(self, streams: Sequence[tuple[StepStream, _StreamEntry]]) -> None:
        self._write(_pack_directory(streams))


def _pack_directory(streams: Sequence[tuple[StepStream, _StreamEntry]]) -> bytes:
    """Encode everything that follows the blocks: the directory, its checksum and length, and the magic."""
    directory = b"".join(
        _STREAM.pack(int(step), stream, len(entry.blocks) // _BLOCK.size, entry.length, entry.sha256) + entry.blocks
        for (step, stream), entry in streams
    )
    return directory + _TAIL.pack(zlib.crc32(directory), len(directory), _MAGIC)


def _compress(codec: Codec, data: bytes) -> tuple[Codec, bytes]:
    packed = compress(codec, data)
    # Verify the compressed data immediately, because the plain files are deleted afterwards.
    if len(packed) >= len(data) or decompress(codec, packed, len(data)) != data:
        return Codec.RAW, data
    return codec, packed


class CompactedFile:
    """Reads the compacted file that holds all logs of a finished attempt.

    The local file may be only a stub that points to the archive, in which case the data is read from there. The reader
    is thread-safe, and closes the file when the last reference to the reader is dropped.
    """

    def __init__(self, path: Path, fd: int) -> None:
        """Take ownership of the file descriptor `fd`, and read the log file's table of contents.

        Do not call this directly; use `open`.
        """
        self.path = path
        self._fd = fd
        self._number = next(_numbers)  # identifies this reader's blocks in the shared block cache
        status = os.fstat(fd)
        self.identity = _identity(status)  # reveals whether the file at `path` has been replaced since
        self._archived, directory = _read_directory(path, fd, status.st_size)  # `_archived` is None unless it is a stub
        self._streams = _parse_directory(path, directory)

    @classmethod
    def open(cls, path: Path) -> CompactedFile:
        """Open an attempt's compressed log file and read its table of contents.

        Raises FileNotFoundError if it does not exist, or PistageError `storage` if it is damaged.
        """
        return cls(path, os.open(path, os.O_RDONLY | platforms.O_BINARY))

    def __del__(self) -> None:
        os.close(self._fd)

    def length(self, step: str, stream: int) -> int:
        """Return the uncompressed length of a stream, or 0 if the file does not contain it."""
        found = self._streams.get((step, stream))
        return found.length if found else 0

    @property
    def streams(self) -> Mapping[StepStream, CompactedStream]:
        """Return the length and digest of each stream in the file."""
        return {part: CompactedStream(stream.length, stream.sha256.hex()) for part, stream in self._streams.items()}

    def read(self, step: str, stream: int, offset: int, length: int) -> bytes:
        """Read up to `length` bytes of a stream, starting at `offset`.

        Returns b"" if the file does not contain the stream. Raises PistageError `storage` if the file is damaged.
        """
        part = (step, stream)
        found = self._streams.get(part)
        if found is None:
            return b""
        end = min(found.length, offset + length)
        pieces = []
        while offset < end:
            # The bytes from `start` to `stop` of the block `number` are needed.
            number, start = divmod(offset, BLOCK_BYTES)
            stop = min(BLOCK_BYTES, start + end - offset)
            # A block that is read completely is unlikely to be needed again soon, so it is not cached.
            if start == 0 and stop == BLOCK_BYTES:
                pieces.append(self._block(part, found, number))
            else:
                pieces.append(self._cached_block(part, found, number)[start:stop])
            offset += stop - start
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def blocks(self, step: str, stream: int) -> Iterator[bytes]:
        """Yield a stream block by block. Raises PistageError `storage` if the file is damaged."""
        if found := self._streams.get((step, stream)):
            for number in range(len(found.blocks) // _BLOCK.size):
                yield self._block((step, stream), found, number)

    def transcode(self, codec: Codec) -> Iterator[bytes]:
        """Yield the pieces of an equivalent file that uses `codec`. Raises PistageError `storage` on damage."""
        yield _MAGIC
        at = len(_MAGIC)
        streams = []
        for part, stream in self._streams.items():
            blocks = bytearray()
            for data in self.blocks(*part):
                packed = compress(codec, data)
                blocks += _BLOCK.pack(at, len(packed), zlib.crc32(packed), codec)
                at += len(packed)
                yield packed
            streams.append((part, _StreamEntry(stream.length, stream.sha256, bytes(blocks))))
        yield _pack_directory(streams)

    def _cached_block(self, part: StepStream, stream: _StreamEntry, number: int) -> bytes:
        key = (self._number, part, number)
        block = _block_cache.get(key)
        if block is None:
            block = self._block(part, stream, number)
            _block_cache.put(key, block)
        return block

    def _block(self, part: StepStream, stream: _StreamEntry, number: int) -> bytes:
        offset, length, check, codec = _BLOCK.unpack_from(stream.blocks, number * _BLOCK.size)
        expected = min(BLOCK_BYTES, stream.length - number * BLOCK_BYTES)
        try:
            packed = self._stored(offset, length)
        except OSError as error:
            raise self._damaged(part, number, error.strerror or str(error)) from None
        if zlib.crc32(packed) != check:
            raise self._damaged(part, number, "its checksum is wrong")
        try:
            data = decompress(codec, packed, expected)
        except PistageError as error:
            raise self._damaged(part, number, str(error)) from None
        if len(data) != expected:
            raise self._damaged(part, number, "it is too short")
        return data

    def _stored(self, offset: int, length: int) -> bytes:
        if self._archived is None:
            return platforms.read_at(self._fd, length, offset)
        url, name = self._archived
        return archive_at(url).read(name, offset, length)

    def _damaged(self, part: StepStream, number: int, why: str) -> PistageError:
        where = self.path if self._archived is None else "/".join(self._archived)
        step, stream = part
        return _damaged(where, f"step {step}, stream {stream}, block {number}: {why}")


class _BlockCache:
    """A thread-safe LRU cache of decompressed blocks for small reads, shared by all files."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # A key has the number of the reader, the step and stream, and the number of the block in that stream.
        self._blocks: OrderedDict[tuple[int, StepStream, int], bytes] = OrderedDict()

    def get(self, key: tuple[int, StepStream, int]) -> bytes | None:
        with self._lock:
            if key in self._blocks:
                self._blocks.move_to_end(key)
            return self._blocks.get(key)

    def put(self, key: tuple[int, StepStream, int], block: bytes) -> None:
        with self._lock:
            self._blocks[key] = block
            while len(self._blocks) > _CACHED_BLOCKS:
                self._blocks.popitem(last=False)


_numbers = count()
_block_cache = _BlockCache()


def _identity(status: os.stat_result) -> tuple[int, int, int, int]:
    return status.st_dev, status.st_ino, status.st_mtime_ns, status.st_size


def _read_directory(path: Path, fd: int, size: int) -> tuple[_ArchiveLocation | None, bytes]:
    """Read and verify a compacted log file's directory (its table of contents). Return `(location, directory)`.

    `location` is the archive URL and object name if the file is a stub for archived logs, otherwise None.
    """
    try:
        magic = platforms.read_at(fd, len(_MAGIC), 0)
        tail_at = size - _TAIL.size
        if tail_at < len(_MAGIC) or magic not in {_MAGIC, _STUB_MAGIC}:
            raise _damaged(path, "it lacks the header of a compacted log file")
        check, length, tail_magic = _TAIL.unpack(platforms.read_at(fd, _TAIL.size, tail_at))
        begin = tail_at - length
        if tail_magic != _MAGIC or begin < len(_MAGIC) or length > _DIRECTORY_BYTES_MAX:
            raise _damaged(path, "it lacks the trailer of a compacted log file")
        body = platforms.read_at(fd, length, begin)
    except OSError as error:
        raise _damaged(path, error.strerror or str(error)) from None
    if zlib.crc32(body) != check:
        raise _damaged(path, "the checksum of its directory is wrong")
    if magic == _MAGIC:
        return None, body
    return _parse_stub(path, body)


def _parse_stub(path: Path, body: bytes) -> tuple[_ArchiveLocation, bytes]:
    """Split the body of a stub into the location of the archived file, and that file's directory."""
    try:
        url_length, name_length = _NAMES.unpack_from(body)
        name_at = _NAMES.size + url_length
        directory_at = name_at + name_length
        url = body[_NAMES.size : name_at].decode()
        name = body[name_at:directory_at].decode()
        return _ArchiveLocation(url, name), body[directory_at:]
    except struct.error, ValueError:
        raise _damaged(path, "it does not name an object in an archive") from None


def _parse_directory(path: Path, directory: bytes) -> dict[StepStream, _StreamEntry]:
    """Parse the table of contents of a compressed log file.

    The file may come from another master, so this also checks that each stream lists the right number of compressed
    blocks for its length.
    """
    streams: dict[StepStream, _StreamEntry] = {}
    at = 0
    while len(directory) - at >= _STREAM.size:
        step, stream, block_count, length, sha256 = _STREAM.unpack_from(directory, at)
        at += _STREAM.size
        streams[str(step), stream] = _StreamEntry(length, sha256, directory[at : at + block_count * _BLOCK.size])
        at += block_count * _BLOCK.size
        expected_block_count = (length + BLOCK_BYTES - 1) // BLOCK_BYTES  # rounded up
        if block_count != expected_block_count:
            raise _damaged(path, "its directory is inconsistent")
    if at != len(directory):
        raise _damaged(path, "its directory is inconsistent")
    return streams


def _damaged(path: Path | str, what: str) -> PistageError:
    return PistageError(
        Code.STORAGE, f"{path} is damaged: {what}", hint="another master may have this log: query it with ?stale=1"
    )


def expand_compacted(path: Path, directory: Path) -> None:
    """Durably expand a compacted file into plain files in `directory`, and delete it.

    A crash leaves either the compacted file or the plain files complete. Raises PistageError `storage` if the file is
    damaged, or OSError if the disk is full; nothing has changed in that case.
    """
    fresh = directory.with_name(f"{directory.name}.unsealing")
    shutil.rmtree(fresh, ignore_errors=True)
    file = CompactedFile.open(path)
    try:
        fresh.mkdir()
        for (step, stream), sealed in file.streams.items():
            digest = hashlib.sha256()
            with _private_file(fresh / f"{step}.{stream}") as plain:
                for block in file.blocks(step, stream):
                    digest.update(block)
                    plain.write(block)
                plain.flush()
                platforms.sync_file(plain.fileno())
            if digest.hexdigest() != sealed.sha256:
                raise _damaged(path, f"step {step}, stream {stream}: its SHA-256 is wrong")
        sync_directory(fresh)
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    if exists(directory):  # plain files left by a crash during compaction; the compacted file is complete
        shutil.rmtree(directory)
    fresh.rename(directory)
    sync_directory(directory.parent)
    with UNSEALING:
        path.unlink()
    sync_directory(directory.parent)


def stub_of(url: str, name: str) -> tuple[bytes, Mapping[StepStream, CompactedStream]]:
    """Build the stub that can replace the local copy of the archived log file `name`.

    It includes the directory, which is read from the archive at `url`. Returns the stub's content, and the length and
    digest of each log stream.

    Raises PistageError `storage` if the archived file is missing or damaged, or `unavailable` if the archive does not
    respond.
    """
    directory = _fetch_directory(url, name)
    if directory is None:
        raise _damaged(Path(name), f"it is incomplete in the archive {url}")
    encoded_url = url.encode()
    encoded_name = name.encode()
    body = _NAMES.pack(len(encoded_url), len(encoded_name)) + encoded_url + encoded_name + directory
    streams = {
        part: CompactedStream(one.length, one.sha256.hex())
        for part, one in _parse_directory(Path(name), directory).items()
    }
    return _STUB_MAGIC + body + _TAIL.pack(zlib.crc32(body), len(body), _MAGIC), streams


def _fetch_directory(url: str, name: str) -> bytes | None:
    """Read the directory of an archived file. Return None if the file is missing or its end is damaged."""
    archive = archive_at(url)
    size = archive.size(name)
    if size is None or size < _TAIL.size:
        return None
    tail_at = size - _TAIL.size
    checksum, length, magic = _TAIL.unpack(archive.read(name, tail_at, _TAIL.size))
    if magic != _MAGIC:
        return None
    # A length that exceeds the file is damage. Nothing is read then, and the checksum rejects the empty result.
    directory = archive.read(name, tail_at - length, length) if length <= tail_at else b""
    return directory if zlib.crc32(directory) == checksum else None


class OpenFiles:
    """A thread-safe LRU cache of open compacted log files."""

    def __init__(self, files_max: int = _OPEN_FILES) -> None:
        self._files_max = files_max
        self._lock = threading.Lock()
        self._files: OrderedDict[Path, CompactedFile] = OrderedDict()

    def at(self, path: Path) -> CompactedFile | None:
        """Return the compacted file currently at `path`, or None. Raises PistageError `storage` if it is damaged."""
        try:
            with self._lock:
                file = self._files.get(path)
                if file is not None and file.identity == _identity(path.stat()):
                    self._files.move_to_end(path)
                    return file
            file = CompactedFile.open(path)
        except FileNotFoundError:
            self.forget(path)
            return None
        with self._lock:
            self._files[path] = file
            self._files.move_to_end(path)
            while len(self._files) > self._files_max:
                self._files.popitem(last=False)
        return file

    def forget(self, path: Path) -> None:
        """Evict the file at `path`, or all files under that directory. Each is closed once its last reader is done."""
        with self._lock:
            for one in [one for one in self._files if one == path or path in one.parents]:
                del self._files[one]
