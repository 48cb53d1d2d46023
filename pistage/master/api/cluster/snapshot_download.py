"""The API route that downloads a snapshot of the state, which can take minutes to prepare.

There are three kinds of download:

- A resumable download polls until the snapshot is ready, and can continue after a disconnect. Its first request has the
  header `Pistage-Transfer: new`, and later requests repeat the transfer id from the response.
- A plain download is one request, which waits until the snapshot is ready.
- Clients older than 0.5.0 give up on a silent connection, so their plain download gets keepalive bytes while it waits.

Every download has a transfer id, under which it keeps the snapshot from being deleted until it releases it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.cluster import PendingSnapshot
from pistage.background import run_in_thread, running
from pistage.client.backup import TRAILER_BYTES, TRANSFER, etag_of
from pistage.errors import PistageError
from pistage.master.api.declaration import BYTES, By, Route, summary
from pistage.master.api.masters import Masters
from pistage.master.api.read_consistency import freshness
from pistage.master.audit.descriptions import BACKUP_ACTION
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.audit.requests import entry_of
from pistage.master.consensus.replica import Replica
from pistage.master.state.snapshots import PART_BYTES, Manifest, SnapshotProgress, Snapshots
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable

log = logging.getLogger(__name__)

#: The user agents of clients whose backups omit the logs and artifacts of compacted runs. These clients can also read
#: zstd only if an optional dependency is installed.
OLDER_BACKUP_CLIENTS: Final = ("pistage/0.3.", "pistage/0.4.")
# These clients cannot poll for a snapshot, and give up after 45 seconds of silence.
_IMPATIENT_CLIENTS: Final = ("pistage/0.1.", "pistage/0.2.", *OLDER_BACKUP_CLIENTS)
# Every snapshot starts with these bytes: https://www.sqlite.org/fileformat2.html#the_database_header
_SQLITE_HEADER: Final = b"SQLite format 3\0\x10\0\1\1\0\x40\x20\x20"
_KEEPALIVE_S = 28.0
# A transfer id: the Raft log index that the snapshot must cover, a dash, and a random id.
_TRANSFER_ID: Final = re.compile(r"(\d{1,19})-[0-9a-z]{26}")
_RANGE: Final = re.compile(r"bytes=(\d{1,19})-")
_POLL_S = 1.0


class SnapshotHandlers(Mutable, kw_only=False):
    """The route that downloads the state."""

    replica: Replica
    masters: Masters
    snapshots: Snapshots
    audit: AuditRecorder
    refuse_unless_space: Callable[[], None]

    @Route(
        "GET",
        "/api/v1/cluster/snapshot",
        Permission.OPERATOR,
        By.READ,
        answers={200: BYTES, 202: PendingSnapshot, 206: BYTES},
    )
    @summary("""Download a consistent copy of the state as a backup: a SQLite file, followed by its SHA-256 (32 bytes).
    With the header `Pistage-Transfer: new`, the download is resumable: send the response's `Pistage-Transfer` in later
    requests. The status is 202 until the copy is ready. `Range` and `If-Range` then apply, and instead of a trailing
    SHA-256, the `ETag` is the SHA-256 of the hexadecimal SHA-256 of each MiB.""")
    async def snapshot(self, request: web.Request) -> web.StreamResponse:
        index = self.replica.applied_index
        if TRANSFER in request.headers:
            return await self._resumable_download(request, index)
        transfer = self._new_transfer(index)
        try:
            if request.headers.get("User-Agent", "").startswith(_IMPATIENT_CLIENTS):
                return await self._send_with_keepalive(request, index, transfer)
            manifest = await self._wait_for_snapshot(index, transfer)
            await self._audit(request)
            return await self._send(request, manifest, resumable_as=None)
        finally:
            self.snapshots.release(transfer)

    async def _resumable_download(self, request: web.Request, applied_index: int) -> web.StreamResponse:
        """Answer one request of a resumable download. The snapshot is released only once its last byte is sent."""
        if transfer_match := _TRANSFER_ID.fullmatch(request.headers[TRANSFER]):
            transfer = transfer_match.group()
            index = min(applied_index, int(transfer_match[1]))  # the client's index may be ahead of this master
            wait_s = _POLL_S
        else:  # the first request, which is answered at once
            transfer = self._new_transfer(applied_index)
            index = applied_index
            wait_s = 0.0
        snapshot = await self.snapshots.prepare(self.replica.reader.path, index, transfer, wait_s=wait_s)
        if isinstance(snapshot, SnapshotProgress):
            pending = PendingSnapshot(done_bytes=snapshot.done_bytes, total_bytes=snapshot.total_bytes)
            return http.answer(pending, status=202, headers={TRANSFER: transfer})
        await self._audit(request)
        response = await self._send(request, snapshot, resumable_as=transfer)
        self.snapshots.release(transfer)
        return response

    def _new_transfer(self, index: int) -> str:
        """Return the transfer id for a new download, if the disk has space for a snapshot."""
        self.refuse_unless_space()
        return f"{index}-{wire.new_id()}"

    async def _wait_for_snapshot(self, index: int, transfer: str) -> Manifest:
        manifest = await self.snapshots.prepare(self.replica.reader.path, index, transfer)
        assert isinstance(manifest, Manifest), "the wait has no limit"
        return manifest

    async def _send(self, request: web.Request, manifest: Manifest, *, resumable_as: str | None) -> web.StreamResponse:
        """Stream a snapshot. Without the transfer id `resumable_as`, the file is followed by its SHA-256."""
        response = web.StreamResponse(headers=freshness(self.masters))
        has_trailer = resumable_as is None
        start = 0
        if resumable_as is not None:
            response.headers.update({TRANSFER: resumable_as, "ETag": etag_of(manifest.sha256)})
            start = _apply_range(request, response, manifest.size)
        response.content_type = "application/octet-stream"
        response.content_length = manifest.size - start + (TRAILER_BYTES if has_trailer else 0)
        await http.begin(request, response)
        digest = hashlib.sha256()

        def read(number: int) -> bytes:
            part = self.snapshots.part(manifest.index, number)
            if has_trailer:
                digest.update(part)
            skipped = max(0, start - number * PART_BYTES)  # a resumed download may start inside its first part
            return part[skipped:]

        part_count = len(manifest.sha256)  # the manifest has one digest per part
        try:
            for number in range(start // PART_BYTES, part_count):
                await response.write(await run_in_thread(read, number))
        except PistageError as error:  # the copy expired while the client stalled
            request.protocol.force_close()
            raise ConnectionError(str(error)) from None
        await response.write_eof(digest.digest() if has_trailer else b"")
        return response

    async def _audit(self, request: web.Request) -> None:
        """Record the download in the audit log. Call this before sending, as a partial download also exposes data."""
        if request.method == "GET":
            await self.audit.write_or_keep(entry_of(request, BACKUP_ACTION))

    async def _send_with_keepalive(self, request: web.Request, index: int, transfer: str) -> web.StreamResponse:
        """Send a snapshot to a client older than 0.5.0, which gives up if the connection stays silent.

        Every snapshot starts with `_SQLITE_HEADER`. While the snapshot is being prepared, one of these bytes is sent
        every `_KEEPALIVE_S` seconds. The rest of the file follows once it is ready.
        """
        response = web.StreamResponse(headers={**freshness(self.masters), "X-Accel-Buffering": "no"})
        header_bytes_sent = 0
        response.content_type = "application/octet-stream"

        async def keep_alive() -> None:
            nonlocal header_bytes_sent
            for byte in _SQLITE_HEADER:
                await asyncio.sleep(_KEEPALIVE_S)
                await http.begin(request, response)
                header_bytes_sent += 1
                await response.write(bytes([byte]))

        try:
            async with running(keep_alive()):
                path = await self._prepare_for_older_client(request, index, transfer)
                await self._audit(request)
            await http.begin(request, response)
            with path.open("rb") as file:
                already_sent = file.read(header_bytes_sent)
                digest = hashlib.sha256(already_sent)
                while part := await run_in_thread(file.read, PART_BYTES):
                    digest.update(part)
                    await response.write(part)
            await response.write_eof(digest.digest())
        except PistageError as error:
            if not response.prepared:
                raise
            log.warning("the download of a snapshot was aborted: %s", error)
            request.protocol.force_close()
            raise ConnectionError from None
        finally:
            private_copy = self.snapshots.private_path(transfer)
            await run_in_thread(lambda: private_copy.unlink(missing_ok=True))
        return response

    async def _prepare_for_older_client(self, request: web.Request, index: int, transfer: str) -> Path:
        """Return the path of a snapshot in which the client finds all logs and artifacts.

        `OLDER_BACKUP_CLIENTS` overlook the logs and artifacts of compacted runs, so they get a private copy in which
        these runs are expanded.
        """
        manifest = await self._wait_for_snapshot(index, transfer)
        path = self.snapshots.path_of(manifest.index)
        expanded = self.snapshots.private_path(transfer)
        if request.headers["User-Agent"].startswith(OLDER_BACKUP_CLIENTS):
            with closing(self.snapshots.expand_in_batches(manifest.index, expanded)) as batches:
                # Each `next` expands one batch of runs and returns its size, or the default 0 at the end. Without any
                # batch, no copy is made and `path` stays as it is.
                while await run_in_thread(next, batches, 0):
                    path = expanded
        return path


def _apply_range(request: web.Request, response: web.StreamResponse, size: int) -> int:
    """Return the offset of the first byte to send, and mark `response` as partial if the request's `Range` applies.

    The range applies if `If-Range` equals the response's `ETag`, and the range starts inside the file.
    """
    range_match = _RANGE.fullmatch(request.headers.get("Range", ""))
    if range_match is None or request.headers.get("If-Range") != response.headers["ETag"]:
        return 0
    start = int(range_match[1])
    if start >= size:
        return 0
    response.set_status(206)
    response.headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
    return start
