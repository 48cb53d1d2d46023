"""Fetches the parts of a backup: a snapshot of the state, output and blocks, each complete or not at all."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from pistage.client.calls import API, Calls
from pistage.client.network import BROKEN, BrokenError
from pistage.client.transport import Request, Transport
from pistage.errors import Code, PistageError

#: A snapshot ends with the SHA-256 of everything before it.
TRAILER_BYTES: Final = hashlib.sha256().digest_size
_NOTHING: Final = 204
T = TypeVar("T")


class BackupCalls:
    """Requests of backups and restores, sent as those of `client` are."""

    def __init__(self, client: Calls) -> None:
        self._transport = client._transport

    async def save_output(self, run_id: str, path: Path) -> bool:
        """Save the files with the output of a run as a tar archive; False if that was dropped. OSError of the disk."""
        request = Request(method="GET", path=f"{API}/cluster/backup/output/{run_id}", is_for_leader=True)

        async def save() -> bool:
            async with self._transport.open(request) as answer:
                with path.open("wb") as file:
                    async for piece in answer.pieces():
                        await self._transport.network.aside(file.write, piece)
                return answer.status != _NOTHING

        return await _unbroken(self._transport, save, "the backup")

    async def fetch_block(self, digest: bytes) -> bytes | None:
        """Fetch a block of stored files; None if it is lost."""
        request = Request(method="GET", path=f"{API}/cluster/backup/blocks/{digest.hex()}")

        async def fetch() -> bytes | None:
            async with self._transport.open(request) as answer:
                data = await answer.read()
            if answer.status != _NOTHING and hashlib.sha256(data).digest() != digest:
                raise BrokenError("a block arrived damaged")
            return data or None

        return await _unbroken(self._transport, fetch, "the backup")

    async def record_backup(self) -> None:
        """Tell the masters that a complete backup has ended. PistageError `not_found` from older masters."""
        await self._transport.fetch_json(Request(method="POST", path=f"{API}/cluster/backup/complete", body=b""))

    async def confirm_restore(self, *, new_environments: bool = False) -> bool:
        """Confirm a restore or a recovery; False if there is none to confirm."""
        given = {"new_environments": "true"} if new_environments else {}
        request = Request(method="POST", path=f"{API}/cluster/confirm", parameters=given, body=b"")
        return bool((await self._transport.fetch_json(request))["is_new"])


async def save_snapshot(transport: Transport, request: Request, path: Path) -> int:
    """Save the snapshot that `request` returns as `path`, replacing it; returns its size.

    PistageError `storage` if the disk refuses it or it arrives damaged.
    """
    return await _unbroken(transport, lambda: _save_once(transport, request, path), "the snapshot")


async def _unbroken(transport: Transport, fetch: Callable[[], Awaitable[T]], what: str) -> T:
    patience = transport.patience()
    while True:
        try:
            return await fetch()
        except BROKEN as error:  # broken off: the next response may be another one, so begin anew
            if patience.is_over():
                raise PistageError(
                    Code.UNAVAILABLE, f"{what} broke off: {error or type(error).__name__}", hint="try again"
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
            if isinstance(error, BROKEN):
                raise
            raise PistageError(Code.STORAGE, f"cannot write {path}: {error.strerror}") from None
        finally:
            fresh.unlink(missing_ok=True)
    return file.size


class _File:
    """The file while it arrives. Its last bytes are held back, because they may be the checksum."""

    def __init__(self, path: Path) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        self._file: BinaryIO = os.fdopen(fd, "wb")
        self._digest = hashlib.sha256()
        self._tail = b""
        self.size = 0

    def take(self, piece: bytes) -> None:
        """Append received bytes."""
        self._file.write(piece)
        self.size += len(piece)
        self._tail += piece
        self._digest.update(self._tail[:-TRAILER_BYTES])
        self._tail = self._tail[-TRAILER_BYTES:]

    def finish(self) -> None:
        """Verify the checksum and flush the file; PistageError `storage` if it is damaged."""
        if self._digest.digest() != self._tail:
            raise PistageError(Code.STORAGE, "the snapshot arrived damaged: its checksum is wrong", hint="try again")
        self._file.flush()
        os.fsync(self._file.fileno())

    def close(self) -> None:
        """Close the file."""
        self._file.close()
