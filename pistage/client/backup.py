"""Downloads the parts of a backup: the state snapshot, logs and artifact blocks.

Each download is repeated after a connection error. A snapshot can be large, so it also resumes where it was
interrupted, even in a later process: see `_Download`. `network.aside` runs blocking disk work for these coroutines.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from pistage.client.calls import API, Calls
from pistage.client.network import CONNECTION_ERRORS, BrokenError, Response
from pistage.client.transport import SILENCE_S, Request, RetryDeadline, Transport
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.platforms import IS_WINDOWS, O_NOFOLLOW, try_lock
from pistage.wire.block_compression import ACCEPTS_COMPRESSED, plain_block

#: A snapshot ends with the SHA-256 of all preceding bytes.
TRAILER_BYTES: Final = hashlib.sha256().digest_size
#: The header that identifies a resumable download of a snapshot across its requests.
TRANSFER: Final = "Pistage-Transfer"
_STATUS_COPYING = 202
_STATUS_NO_CONTENT = 204
_STATUS_PARTIAL = 206
_NEW_TRANSFER: Final = "new"  # the transfer id with which a download starts
#: The first version of the masters' Raft commands at which snapshots can be resumed. An older master sends nothing
#: until it has copied its whole state, so the client waits for up to `_SILENT_COPY_S`.
_RESUMABLE_SINCE: Final = 6
_SILENT_COPY_S: Final = 24 * 3600.0
#: A download that was interrupted longer ago than this starts over. Otherwise a new file could hold an old snapshot.
_RESUMABLE_S: Final = 300.0
#: Receives the current phase of a long operation, its finished amount, and its total (0 if that is unknown).
ProgressCallback = Callable[[str, int, int], None]


class BackupCalls:
    """The API requests for backup and restore, sent over the transport of an existing `client`."""

    def __init__(self, client: Calls) -> None:
        self._transport = client._transport

    async def save_output(self, run_id: str, path: Path) -> bool:
        """Save a run's log files to `path` as a tar archive. Return False if its logs have been deleted.

        Disk errors are raised as OSError.
        """
        request = Request(method="GET", path=f"{API}/cluster/backup/output/{run_id}", is_for_leader=True)

        async def save() -> bool:
            async with self._transport.open(request) as answer:
                with path.open("wb") as file:
                    async for piece in answer.pieces():
                        await self._transport.network.aside(file.write, piece)
                return answer.status != _STATUS_NO_CONTENT

        return await _with_retries(self._transport, save, "the backup")

    async def fetch_block(self, digest: bytes, *, as_stored: bool = False) -> bytes | None:
        """Download one block of artifact or cache data for a backup, identified by its SHA-256 `digest`.

        The data is verified against the digest. Return None if the cluster no longer has the block. With
        `as_stored`, the data is returned as the masters store it, which may be compressed.
        """
        parameters = {ACCEPTS_COMPRESSED: "1"} if as_stored else {}
        request = Request(method="GET", path=f"{API}/cluster/backup/blocks/{digest.hex()}", parameters=parameters)

        async def fetch() -> bytes | None:
            async with self._transport.open(request) as answer:
                data = await answer.read()
            if answer.status != _STATUS_NO_CONTENT and plain_block(digest, data) is None:
                raise BrokenError("a block arrived damaged")
            return data or None

        return await _with_retries(self._transport, fetch, "the backup")

    async def record_backup(self) -> None:
        """Report a completed backup to the masters. Older masters respond with PistageError `not_found`."""
        await self._transport.fetch_json(Request(method="POST", path=f"{API}/cluster/backup/complete", body=b""))

    async def confirm_restore(self, *, new_environments: bool = False) -> bool:
        """Confirm the cluster's state after it was restored from a backup or recovered.

        Return False if no restore or recovery is awaiting confirmation.
        """
        parameters = {"new_environments": "true"} if new_environments else {}
        request = Request(method="POST", path=f"{API}/cluster/confirm", parameters=parameters, body=b"")
        return bool((await self._transport.fetch_json(request))["is_new"])


def ignore_progress(phase: str, done: int, total: int) -> None:
    """Discard a progress report."""


def etag_of(part_hashes: Iterable[str]) -> str:
    """Return the ETag of a resumable snapshot, given the hexadecimal SHA-256 of each MiB."""
    digest = hashlib.sha256("".join(part_hashes).encode())
    return f'"{digest.hexdigest()}"'


async def save_snapshot(
    transport: Transport,
    request: Request,
    path: Path,
    progress: ProgressCallback = ignore_progress,
    *,
    command_version: int = _RESUMABLE_SINCE,
) -> int:
    """Download a snapshot of the cluster's state to the file `path`, and return the size in bytes.

    `request` is the API request for the snapshot. An existing file is replaced. Raise PistageError `storage` if the
    file cannot be written or the snapshot's checksum is wrong. Partial files remain only after a cancellation or kill.
    """
    silence_s = SILENCE_S if command_version >= _RESUMABLE_SINCE else _SILENT_COPY_S
    try:
        with closing(_Download(path)) as download:
            try:
                await transport.network.aside(download.resume, progress)
                await _with_retries(
                    transport,
                    lambda: download.fetch(transport, request, silence_s, progress),
                    "the snapshot",
                    lambda: download.work_done,
                )
                return await transport.network.aside(download.finish)
            except OSError, PistageError:
                download.discard()
                raise
    except OSError as error:
        raise PistageError(Code.STORAGE, f"cannot write {path}: {error.strerror}") from None


async def _with_retries[T](
    transport: Transport, fetch: Callable[[], Awaitable[T]], what: str, work_done: Callable[[], int] = lambda: 0
) -> T:
    """Call `fetch`, and repeat it after connection errors until the retry deadline has passed.

    The deadline starts at the first error, and restarts at a later one if `work_done()` has grown in between. `what`
    names the download in the error message.
    """
    deadline: RetryDeadline | None = None
    work_at_deadline_start = 0
    while True:
        try:
            return await fetch()
        except CONNECTION_ERRORS as error:
            if deadline is None or work_done() > work_at_deadline_start:
                deadline = transport.patience()
                work_at_deadline_start = work_done()
            if deadline.is_over():
                raise PistageError(
                    Code.UNAVAILABLE, f"{what} was interrupted: {str(error) or type(error).__name__}", hint="try again"
                ) from None
            await deadline.pause()


class _Download:
    """A download of a snapshot into a hidden file next to `path`. A second file has the headers that resume it.

    1. The first request has the transfer id "new". The master returns the real id.
    2. The master answers 202 while it copies its state.
    3. The master sends the copy with an ETag (see `etag_of`).
    4. `finish` verifies the file against the ETag, and appends the trailer: the SHA-256 that ends every snapshot.

    A legacy master ignores the transfer id, sends no ETag, and appends the trailer itself. `_etag` then stays empty.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial = path.with_name(f".{path.name}.part")
        self._saved = path.with_name(f".{path.name}.transfer")  # holds the transfer id and the ETag
        self._file = open(self._partial, "a+b", opener=_open_private)  # noqa: SIM115 - closed by `close`
        fd = self._file.fileno()
        try:
            # Another download may have renamed or removed the file between the open and the lock.
            is_own = try_lock(fd) and os.path.samestat(os.fstat(fd), self._partial.stat())
        except FileNotFoundError:
            is_own = False
        if not is_own:
            self._file.close()
            raise PistageError(Code.CONFLICT, f"another snapshot is being written to {path}")
        self._transfer = _NEW_TRANSFER
        self._etag = ""
        self._hashes = _SnapshotHashes()
        self.work_done = 0  # bytes that the master has copied, plus bytes received; it never decreases

    def resume(self, progress: ProgressCallback) -> None:
        """Continue a recent download, if there is one."""
        with suppress(FileNotFoundError, ValueError):
            age_s = time.time() - max(self._partial.stat().st_mtime, self._saved.stat().st_mtime)
            if age_s < _RESUMABLE_S:
                self._transfer, self._etag = self._saved.read_text().split(" ")
        if not self._etag:
            self._file.truncate(0)
        total = self._file.seek(0, os.SEEK_END)
        self._file.seek(0)
        while piece := self._file.read(limits.MIB):
            self._hashes.update(piece)
            progress("reading the interrupted download", self._hashes.size, total)

    async def fetch(self, transport: Transport, request: Request, silence_s: float, progress: ProgressCallback) -> None:
        """Wait until the master has a snapshot, and download the rest of it."""
        progress("waiting for the master's snapshot", 0, 0)
        while True:
            headers = {TRANSFER: self._transfer}
            if self._etag:
                headers |= {"Range": f"bytes={self._hashes.size}-", "If-Range": self._etag}
            async with transport.open(replace(request, headers=headers), silence_s=silence_s) as answer:
                await transport.network.aside(self._record_headers, answer)
                if answer.status == _STATUS_COPYING:
                    pending = json.loads(await answer.read())
                    self.work_done = max(self.work_done, pending["done_bytes"])
                    progress("the master is copying its state", pending["done_bytes"], pending["total_bytes"])
                    continue
                await self._receive_body(transport, answer, progress)
                return

    def finish(self) -> int:
        """Verify the file, move it into place and return its size. Raise PistageError `storage` if it is damaged."""
        size = self._hashes.size
        if self._etag:
            is_intact = self._hashes.etag() == self._etag
            size += self._file.write(self._hashes.trailer())
        else:
            is_intact = self._hashes.ends_with_trailer()
        if not is_intact:
            raise PistageError(Code.STORAGE, "the snapshot arrived damaged: its checksum is wrong", hint="try again")
        self._saved.unlink(missing_ok=True)
        self._file.flush()
        os.fsync(self._file.fileno())
        self._close_on_windows()
        self._partial.replace(self._path)
        return size

    def discard(self) -> None:
        self._saved.unlink(missing_ok=True)
        self._close_on_windows()
        self._partial.unlink(missing_ok=True)

    def close(self) -> None:
        self._file.close()

    async def _receive_body(self, transport: Transport, answer: Response, progress: ProgressCallback) -> None:
        total = self._hashes.size + int(answer.header("Content-Length", "0"))
        async for piece in answer.pieces():
            await transport.network.aside(self._take, piece)
            # The master's copy counts as `total` bytes of work, and the download adds to that.
            self.work_done = max(self.work_done, total + self._hashes.size)
            progress("downloading the state", self._hashes.size, total)

    def _close_on_windows(self) -> None:
        """Windows neither renames nor deletes an open file. Elsewhere, the file stays open to keep its lock."""
        if IS_WINDOWS:
            with suppress(OSError):  # `finish` has already flushed it
                self._file.close()

    def _record_headers(self, answer: Response) -> None:
        """Record a response's headers, and empty the file unless the response continues it."""
        self._transfer = answer.header(TRANSFER, _NEW_TRANSFER)
        if answer.status != _STATUS_PARTIAL:
            self._file.truncate(0)
            self._hashes = _SnapshotHashes()
            is_legacy_master = not answer.header(TRANSFER)
            # A proxy that compresses the response marks the ETag as weak, with the prefix "W/".
            self._etag = "" if is_legacy_master else answer.header("ETag").removeprefix("W/")
        with open(self._saved, "w", opener=_open_private) as saved:
            saved.write(f"{self._transfer} {self._etag}")

    def _take(self, piece: bytes) -> None:
        self._file.write(piece)
        self._hashes.update(piece)


class _SnapshotHashes:
    """Hashes a snapshot while it arrives, for both ways of verifying it: the ETag, and a legacy master's trailer."""

    def __init__(self) -> None:
        self.size = 0
        self._tail = b""  # the last `TRAILER_BYTES` bytes
        self._before_tail = hashlib.sha256()
        self._current_mib = hashlib.sha256()
        self._complete_mibs: list[str] = []

    def update(self, piece: bytes) -> None:
        self._tail += piece
        self._before_tail.update(self._tail[:-TRAILER_BYTES])
        self._tail = self._tail[-TRAILER_BYTES:]
        while piece:
            left_in_mib = limits.MIB - self.size % limits.MIB
            head = piece[:left_in_mib]
            self._current_mib.update(head)
            self.size += len(head)
            piece = piece[len(head) :]
            if not self.size % limits.MIB:
                self._complete_mibs.append(self._current_mib.hexdigest())
                self._current_mib = hashlib.sha256()

    def etag(self) -> str:
        hashes = list(self._complete_mibs)
        if self.size % limits.MIB:
            hashes.append(self._current_mib.hexdigest())
        return etag_of(hashes)

    def ends_with_trailer(self) -> bool:
        """Return whether the last bytes are the SHA-256 of all bytes before them."""
        return self._before_tail.digest() == self._tail

    def trailer(self) -> bytes:
        """Return the SHA-256 of all bytes."""
        digest = self._before_tail.copy()
        digest.update(self._tail)
        return digest.digest()


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags | O_NOFOLLOW, 0o600)
