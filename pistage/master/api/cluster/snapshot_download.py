"""The API route that downloads a snapshot of the state, either in one request or as a resumable transfer."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.cluster import PendingSnapshot
from pistage.background import run_in_thread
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

_TRANSFER: Final = re.compile(r"(\d{1,19})-[0-9a-z]{26}")  # the Raft log index that the snapshot must cover, and an id
_RANGE: Final = re.compile(r"bytes=(\d{1,19})-")
# These clients list the logs and artifacts to back up from the snapshot's tables, and would omit compacted runs.
_UNAWARE_OF_COMPACTION: Final = ("pistage/0.3.", "pistage/0.4.")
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
        index, is_resumable = self.replica.applied_index, TRANSFER in request.headers
        if known := _TRANSFER.fullmatch(request.headers.get(TRANSFER, "")):
            transfer, index, wait_s = known[0], min(index, int(known[1])), _POLL_S
        else:
            self.refuse_unless_space()
            transfer, wait_s = f"{index}-{wire.new_id()}", 0.0
        is_finished = not is_resumable
        try:
            path = self.replica.reader.path
            copy = await self.snapshots.prepare(path, index, transfer, wait_s=wait_s if is_resumable else None)
            if isinstance(copy, SnapshotProgress):
                pending = PendingSnapshot(done_bytes=copy.done_bytes, total_bytes=copy.total_bytes)
                return http.answer(pending, status=202, headers={TRANSFER: transfer})
            if request.method == "GET":  # audit before the first byte, because a partial download also exposes data
                await self.audit.write_or_keep(entry_of(request, BACKUP_ACTION))
            response = None
            if request.headers.get("User-Agent", "").startswith(_UNAWARE_OF_COMPACTION):
                response = await self._send_expanded(request, copy, self.snapshots.private_path(transfer))
            if response is None:
                response = await self._send(request, copy, transfer if is_resumable else None)
            is_finished = True
            return response
        finally:
            if is_finished:
                self.snapshots.release(transfer)

    async def _send_expanded(self, request: web.Request, copy: Manifest, path: Path) -> web.StreamResponse | None:
        """Send a snapshot with its runs uncompacted. Return None if it has no compacted runs."""
        try:
            if not await run_in_thread(self.snapshots.expand, copy.index, path):
                return None
            response, digest = web.StreamResponse(headers=freshness(self.masters)), hashlib.sha256()
            response.content_type = "application/octet-stream"
            response.content_length = (await run_in_thread(path.stat)).st_size + TRAILER_BYTES
            with path.open("rb") as file:
                await http.begin(request, response)
                while part := await run_in_thread(file.read, PART_BYTES):
                    digest.update(part)
                    await response.write(part)
            await response.write_eof(digest.digest())
            return response
        finally:
            await run_in_thread(path.unlink, True)

    async def _send(self, request: web.Request, copy: Manifest, transfer: str | None) -> web.StreamResponse:
        response, start = web.StreamResponse(headers=freshness(self.masters)), 0
        if transfer is not None:
            response.headers.update({TRANSFER: transfer, "ETag": etag_of(copy.sha256)})
            asked = _RANGE.fullmatch(request.headers.get("Range", ""))
            if asked and request.headers.get("If-Range") == response.headers["ETag"] and int(asked[1]) < copy.size:
                start = int(asked[1])
                response.set_status(206)
                response.headers["Content-Range"] = f"bytes {start}-{copy.size - 1}/{copy.size}"
        response.content_type = "application/octet-stream"
        response.content_length = copy.size - start + (TRAILER_BYTES if transfer is None else 0)
        await http.begin(request, response)
        digest = hashlib.sha256()

        def read(number: int) -> bytes:
            part = self.snapshots.part(copy.index, number)
            if transfer is None:
                digest.update(part)
            return part[max(0, start - number * PART_BYTES) :]

        try:
            for number in range(start // PART_BYTES, len(copy.sha256)):
                await response.write(await run_in_thread(read, number))
        except PistageError as error:  # the copy expired while the client stalled
            request.protocol.force_close()
            raise ConnectionError(str(error)) from None
        await response.write_eof(digest.digest() if transfer is None else b"")
        return response
