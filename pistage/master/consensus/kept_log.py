"""Keeps trimmed Raft log entries on disk for masters that are fetching a snapshot.

The receiver applies these entries to its download before it installs it. However long the transfer takes, the installed
state is therefore recent enough for the log in memory. The files are temporary, like the snapshot itself.

`live` is the Raft log in memory, which starts after the index `live.base.index`. Each file holds one batch of older
entries, and is named after the index that precedes them: the file `100` starts with entry 101.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import zlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pistage import raft
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.state import snapshots
from pistage.master.state.directories import disk_full
from pistage.raft.log import Log
from pistage.wire.peers import pack_peer_message, unpack_peer_message

log = logging.getLogger(__name__)

_BATCH_BYTES = limits.MIB
_BATCH_ENTRIES = 2_000


class KeptLog:
    """The entries between a snapshot and the start of the Raft log. Use it on the event loop, and `close` it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._thread = ThreadPoolExecutor(1, "kept-log")  # performs writes, reads and deletions in order
        self._starts: list[int] = []  # for each file, the index before its first entry
        self._size_bytes = 0
        self.receivers: set[str] = set()  # entries are kept while this is not empty

    def oldest_index(self, live: Log) -> int:
        """Return the lowest index of a snapshot that can still be brought up to date."""
        return self._starts[0] if self._starts else live.base.index

    def keep(self, live: Log, through: int, *, bytes_max: int) -> None:
        """If there are receivers, save the entries up to `through`, which are about to be trimmed from `live`.

        If the entries saved so far exceed `bytes_max`, they are deleted first, because a new snapshot is cheaper.
        """
        after = live.base.index
        if self._size_bytes > bytes_max:
            self.clear()
        while self.receivers and after < through:
            entries = _batch(live, after, through)
            self._starts.append(after)
            self._size_bytes += sum(len(entry.payload) for entry in entries)
            writing = asyncio.wrap_future(self._thread.submit(self._write, after, entries))
            writing.add_done_callback(self._clear_if_failed)
            after = entries[-1].index

    async def load(self, live: Log, after: int, applied: Callable[[], int]) -> list[raft.Entry]:
        """Return a batch of the entries after the index `after`, up to the index that `applied` returns.

        Raise PistageError `not_found` if they have been deleted.
        """
        entries: list[raft.Entry] = []
        # The receiver stops asking for entries when it gets a small batch (see `is_last_batch`). So keep adding entries
        # until the batch is no longer small, or until no applied entries are left.
        while after < applied() and is_last_batch(entries):
            if after >= live.base.index:
                entries += _batch(live, after, applied())
            else:
                entries += await self._load_file(after)
            after = entries[-1].index
        return entries

    async def _load_file(self, after: int) -> list[raft.Entry]:
        """Return the entries after the index `after`, from the file that holds the first of them."""
        file_number = bisect_right(self._starts, after) - 1  # the last file that starts at or before `after`
        if file_number >= 0:
            path = self._path(self._starts[file_number])
            try:
                entries = await asyncio.wrap_future(self._thread.submit(_read, path))
                return [entry for entry in entries if entry.index > after]
            except (OSError, zlib.error) as error:
                self._give_up(error)
        raise PistageError(Code.NOT_FOUND, f"the entries after index {after} are gone", hint="fetch a newer snapshot")

    def clear(self) -> None:
        """Delete the saved entries."""
        if self._starts:
            self._starts = []
            self._size_bytes = 0
            self._thread.submit(shutil.rmtree, self._directory, ignore_errors=True)

    def close(self) -> None:
        """Delete the saved entries, and wait for that."""
        self.receivers.clear()
        self.clear()
        self._thread.shutdown()

    def _write(self, after: int, entries: Sequence[raft.Entry]) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(self._directory).free < snapshots.RESERVE_BYTES:
            raise disk_full()
        self._path(after).write_bytes(zlib.compress(pack_entries(entries), 1))  # zlib also adds a checksum

    def _clear_if_failed(self, writing: asyncio.Future[None]) -> None:
        error = writing.exception()
        if error is not None:
            self._give_up(error)

    def _give_up(self, error: BaseException) -> None:
        log.warning("the Raft log cannot be kept for a master that is catching up: %s", error)
        self.clear()

    def _path(self, after: int) -> Path:
        return self._directory / str(after)


def is_last_batch(entries: Sequence[raft.Entry]) -> bool:
    """Return whether a batch is small: under a quarter of the limits, both in entries and in bytes.

    `KeptLog.load` returns a small batch only if it has no more applied entries, so such a batch is the last one.
    """
    return len(entries) < _BATCH_ENTRIES // 4 and sum(len(entry.payload) for entry in entries) < _BATCH_BYTES // 4


def pack_entries(entries: Sequence[raft.Entry]) -> bytes:
    """Encode entries in the format in which the leader replicates them.

    The `Append` message only serves as a container, so its other fields have placeholder values.
    """
    after, term = (entries[0].index - 1, entries[-1].term) if entries else (0, 0)
    return pack_peer_message(
        raft.Append(src="", dst="", term=term, prev_index=after, prev_term=0, entries=tuple(entries), commit=0)
    )


def unpack_entries(raw: bytes) -> tuple[raft.Entry, ...]:
    """Decode the result of `pack_entries`. Raise PistageError if it is invalid."""
    message = unpack_peer_message(raw)
    if not isinstance(message, raft.Append):
        raise PistageError(Code.INVALID, f"expected Raft log entries, got {type(message).__name__}")
    return message.entries


def _batch(live: Log, after: int, through: int) -> tuple[raft.Entry, ...]:
    return live.entries(after + 1, min(through, after + _BATCH_ENTRIES), _BATCH_BYTES)


def _read(path: Path) -> tuple[raft.Entry, ...]:
    return unpack_entries(zlib.decompress(path.read_bytes()))
