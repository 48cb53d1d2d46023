"""Downloads the parts of a backup: the state snapshot, logs and artifact blocks. A broken transfer starts over."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from pistage.client.calls import API, Calls
from pistage.client.network import CONNECTION_ERRORS, BrokenError
from pistage.client.transport import Request, Transport
from pistage.errors import Code, PistageError

#: A snapshot ends with the SHA-256 of all preceding bytes.
TRAILER_BYTES: Final = hashlib.sha256().digest_size
_NOTHING: Final = 204
T = TypeVar("T")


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
                return answer.status != _NOTHING

        return await _unbroken(self._transport, save, "the backup")

    async def fetch_block(self, digest: bytes) -> bytes | None:
        """Download one block of artifact or cache data for a backup, identified by its SHA-256 `digest`.

        The data is verified against the digest. Return None if the cluster no longer has the block.
        """
        request = Request(method="GET", path=f"{API}/cluster/backup/blocks/{digest.hex()}")

        async def fetch() -> bytes | None:
            async with self._transport.open(request) as answer:
                data = await answer.read()
            if answer.status != _NOTHING and hashlib.sha256(data).digest() != digest:
                raise BrokenError("a block arrived damaged")
            return data or None

        return await _unbroken(self._transport, fetch, "the backup")

    async def record_backup(self) -> None:
        """Report a completed backup to the masters. Older masters respond with PistageError `not_found`."""
        await self._transport.fetch_json(Request(method="POST", path=f"{API}/cluster/backup/complete", body=b""))

    async def confirm_restore(self, *, new_environments: bool = False) -> bool:
        """Confirm the cluster's state after it was restored from a backup or recovered.

        Return False if no restore or recovery is awaiting confirmation.
        """
        given = {"new_environments": "true"} if new_environments else {}
        request = Request(method="POST", path=f"{API}/cluster/confirm", parameters=given, body=b"")
        return bool((await self._transport.fetch_json(request))["is_new"])


async def save_snapshot(transport: Transport, request: Request, path: Path) -> int:
    """Download a snapshot of the cluster's state to the file `path`, and return the size in bytes.

    `request` is the API request for the snapshot. An existing file is replaced. Raise PistageError `storage` if the
    file cannot be written or the snapshot's checksum is wrong.
    """
    return await _unbroken(transport, lambda: _save_once(transport, request, path), "the snapshot")


async def _unbroken(transport: Transport, fetch: Callable[[], Awaitable[T]], what: str) -> T:
    patience = transport.patience()
    while True:
        try:
            return await fetch()
        except CONNECTION_ERRORS as error:  # start over, because the next response may have other content
            if patience.is_over():
                raise PistageError(
                    Code.UNAVAILABLE, f"{what} was interrupted: {error or type(error).__name__}", hint="try again"
                ) from None
            await patience.pause()


async def _save_once(transport: Transport, request: Request, path: Path) -> int:
    async with transport.open(request) as answer:
        fresh = path.with_name(f".{path.name}.{os.getpid()}.part")
        try:
            file = _File(fresh)
            try:
                async for piece in answer.pieces():
                    await transport.network.aside(file.take, piece)
                await transport.network.aside(file.finish)
            finally:
                file.close()
            fresh.replace(path)
        except OSError as error:
            if isinstance(error, CONNECTION_ERRORS):
                raise
            raise PistageError(Code.STORAGE, f"cannot write {path}: {error.strerror}") from None
        finally:
            fresh.unlink(missing_ok=True)
    return file.size


class _File:
    """Writes a snapshot of the cluster's state to a file as it is downloaded, and verifies its checksum.

    The checksum forms the last bytes of the snapshot and must not be hashed itself. Hashing therefore lags a few bytes
    behind the download.
    """

    def __init__(self, path: Path) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        self._file: BinaryIO = os.fdopen(fd, "wb")
        self._digest = hashlib.sha256()
        self._tail = b""
        self.size = 0

    def take(self, piece: bytes) -> None:
        """Write the next downloaded bytes to the snapshot file, and update the running hash."""
        self._file.write(piece)
        self.size += len(piece)
        self._tail += piece
        self._digest.update(self._tail[:-TRAILER_BYTES])
        self._tail = self._tail[-TRAILER_BYTES:]

    def finish(self) -> None:
        """Verify the checksum and sync the file to disk. Raise PistageError `storage` if the checksum is wrong."""
        if self._digest.digest() != self._tail:
            raise PistageError(Code.STORAGE, "the snapshot arrived damaged: its checksum is wrong", hint="try again")
        self._file.flush()
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()
