"""A journal segment: an append-only file of records, whose concurrent flushes share one fsync.

A record consists of its length, its CRC-32 and a msgpack payload. A torn record left by a crash is truncated when the
file is opened. Appended records survive a process crash, and flushed records survive a power failure.
"""

from __future__ import annotations

import asyncio
import os
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from pistage import platforms
from pistage.agent.directory import fsync_directory
from pistage.file_status import exists
from pistage.wire import pack_value, unpack_value

_HEADER = struct.Struct(">II")  # the length and the CRC-32 of a record's payload
_CLOSED = -1  # the file descriptor of a segment that has been closed


class Segment:
    """One open, append-only file of the agent's write-ahead log.

    `records` contains the records that the file had when it was opened.
    """

    def __init__(self, file: Path) -> None:
        self.file = file
        self.size = 0
        self.records: list[Any] = []
        #: Whether the file's name is safely on disk. For a new file, that takes an fsync of its directory.
        self._is_entry_durable = exists(file)
        self._is_durable = self._is_entry_durable  # whether at least part of the file is durable
        self._descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        for end_offset, record in _records(file.read_bytes()):
            self.size = end_offset
            self.records.append(record)
        os.ftruncate(self._descriptor, self.size)
        # These two counters only grow, even when `clear` empties the file.
        self._appended = 0  # how many bytes have been appended since the file was opened
        self._flushed = 0  # how many of those bytes are durable
        self._flushing: asyncio.Future[None] | None = None  # the fsync in progress
        self._failure: OSError | None = None

    @property
    def failure(self) -> OSError | None:
        """Return the I/O error that made this write-ahead log file unusable, or None.

        After a failed fsync the file's state is unknown, so no more records can be appended.
        """
        return self._failure

    @property
    def is_worthless(self) -> bool:
        """Return whether this write-ahead log file has failed and can be deleted without losing data.

        That is the case if an I/O error occurred before any record in the file was safely on disk.
        """
        return self._failure is not None and not self._is_durable and self._flushing is None

    def append(self, record: list[Any]) -> None:
        """Append a record. On OSError, for example if the disk is full, nothing has been appended."""
        if self._failure is not None:
            raise self._failure
        if self._descriptor == _CLOSED:
            return  # the agent is stopping
        packed = pack_value(record)
        framed = _HEADER.pack(len(packed), zlib.crc32(packed)) + packed
        written = 0
        try:
            while written < len(framed):
                written += os.write(self._descriptor, framed[written:])
        except OSError:
            self._truncate_partial_record()
            raise
        self.size += written
        self._appended += written

    def _truncate_partial_record(self) -> None:
        """Truncate a partially written record, which would make all later records unreadable."""
        try:
            os.ftruncate(self._descriptor, self.size)
        except OSError as error:
            self._failure = error

    async def flush(self) -> None:
        """Wait until all appended records are durable. Callers that arrive meanwhile share the next fsync.

        Raises OSError if the disk has failed, in this and every later call.
        """
        wanted = self._appended
        while self._flushed < wanted:
            if self._failure is not None:
                raise self._failure
            if self._descriptor == _CLOSED:
                return
            if self._flushing is None:
                directory = None if self._is_entry_durable else self.file.parent
                self._flushing = asyncio.get_running_loop().run_in_executor(None, _flush, self._descriptor, directory)
                self._flushing.add_done_callback(partial(self._on_flushed, self._appended))
            # There is no timeout. Cancelling one caller does not cancel the flush that others are waiting for.
            await asyncio.wait([self._flushing])

    def _on_flushed(self, covered: int, done: asyncio.Future[None]) -> None:
        """Record the result of an fsync. `covered` is the value that `_appended` had when the fsync started."""
        self._flushing = None
        if done.cancelled():
            return
        error = done.exception()
        if isinstance(error, OSError):
            self._failure = error
        else:
            self._flushed = max(self._flushed, covered)
            self._is_entry_durable = self._is_durable = True

    def rename(self, file: Path) -> None:
        """Rename this write-ahead log file to `file`. This is only allowed before the file is first flushed to disk."""
        self.file.rename(file)
        self.file = file

    def clear(self) -> None:
        """Remove all records from this write-ahead log file by truncating it to zero length."""
        os.ftruncate(self._descriptor, 0)
        self.size = 0

    def supersede(self) -> None:
        """Delete this write-ahead log file, and treat its records as flushed.

        Call this once all records that are still needed are safely on disk in a newer file.
        """
        self._flushed = self._appended
        self.discard()

    def discard(self) -> None:
        """Close and delete this write-ahead log file.

        An fsync in progress still completes, and reports its result to those who wait for it.
        """
        self.close()
        with suppress(OSError):  # a leftover file is harmless: it is replayed before its successor
            self.file.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, after any flush in progress has completed."""
        descriptor, self._descriptor = self._descriptor, _CLOSED
        if descriptor == _CLOSED:
            return
        if self._flushing is None:
            _close(descriptor)
        else:
            self._flushing.add_done_callback(lambda _: _close(descriptor))


def _flush(descriptor: int, directory: Path | None) -> None:
    """Fsync a file and, if given, its parent `directory`."""
    platforms.sync_data(descriptor)
    if directory is not None:
        fsync_directory(directory)


def _close(descriptor: int) -> None:
    with suppress(OSError):  # safe to ignore: a caller that needed durability has seen any write error in its flush
        os.close(descriptor)


def _records(raw: bytes) -> Iterator[tuple[int, Any]]:
    """Parse the bytes of a write-ahead log file, and yield (end offset, record) for each record.

    Stop at the first incomplete or corrupt one.
    """
    position = 0
    while position + _HEADER.size <= len(raw):
        length, checksum = _HEADER.unpack_from(raw, position)
        packed = raw[position + _HEADER.size : position + _HEADER.size + length]
        if len(packed) != length or zlib.crc32(packed) != checksum:
            return
        position += _HEADER.size + length
        yield position, unpack_value(packed)
