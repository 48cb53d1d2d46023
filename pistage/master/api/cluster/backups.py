"""API routes for backup and restore."""

from __future__ import annotations

import re
from contextlib import closing
from typing import Final

from aiohttp import web

from pistage.api_types.cluster import ConfirmedRestore, UnconfirmedRestore
from pistage.background import run_in_thread
from pistage.core import ids
from pistage.core.commands import ConfirmRestore, RecordBackup, versions
from pistage.core.machine.cluster.restores import RestoreMark
from pistage.errors import Code, PistageError
from pistage.master.agents.cleanup import Cleanup
from pistage.master.api.cluster.snapshot_download import OLDER_BACKUP_CLIENTS
from pistage.master.api.declaration import BYTES, TAR, By, Route, summary
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.logs.archiver import Archiver
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.retention import OutputRetention
from pistage.master.logs.run_archive import pack_run
from pistage.master.logs.store import OutputStore
from pistage.master.state.queries import log_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable
from pistage.wire.block_compression import ACCEPTS_COMPRESSED
from pistage.wire.codecs import Codec
from pistage.wire.restores import RESTORE_PATH

_CONFIRM: Final = "/api/v1/cluster/confirm"
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")


class BackupHandlers(Mutable, kw_only=False):
    """The routes that download logs and file blocks for a backup, record its completion, and confirm a restore."""

    replica: Replica
    retention: OutputRetention
    cleanup: Cleanup
    archiver: Archiver
    output_store: OutputStore
    replication: OutputReplication
    files: FileStorage

    @Route(
        "GET",
        "/api/v1/cluster/backup/output/{id}",
        Permission.OPERATOR,
        By.LEADER,
        ignored="min_index",
        answers={200: TAR, 204: None},
    )
    @summary("Download a run's log files as a tar archive, for a backup. 204 if the logs were deleted.")
    async def output(self, request: web.Request) -> web.StreamResponse:
        run_id = request.match_info["id"]
        if not ids.is_id(run_id):
            raise PistageError(Code.USAGE, f"expected a full run id, got {run_id[:50]!r}")
        await self.replica.read_barrier()
        async with self.replica.reader.single() as snapshot:
            if await log_queries.output_dropped(snapshot, [run_id]):
                return web.Response(status=204)
        record_count = await self.replication.readable(run_id)  # leaves out what a change of leader could still discard
        response = web.StreamResponse(headers={"Content-Type": "application/x-tar"})
        await http.begin(request, response)
        # Older clients may be unable to read zstd, so they get zlib. Other clients get the logs as they are stored.
        is_older_client = request.headers.get("User-Agent", "").startswith(OLDER_BACKUP_CLIENTS)
        codec = Codec.ZLIB if is_older_client else None
        with closing(pack_run(self.output_store.directory / run_id, record_count, codec)) as pieces:
            try:
                while (piece := await run_in_thread(next, pieces, None)) is not None:
                    await response.write(piece)
            except PistageError as error:  # a partial archive must not appear complete
                request.protocol.force_close()
                raise ConnectionError(str(error)) from None
        await response.write_eof()
        return response

    @Route(
        "GET",
        "/api/v1/cluster/backup/blocks/{digest}",
        Permission.OPERATOR,
        By.THIS_MASTER,
        query=ACCEPTS_COMPRESSED,
        ignored="stale min_index",
        answers={200: BYTES, 204: None},
    )
    @summary("""Download a block of stored files by its SHA-256, for a backup. 204 if it is lost.
    With ?compressed=1, it is sent as it is stored: plain, or compressed with zstd.""")
    async def block(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["digest"]
        blocks = self.files.blocks
        if not _DIGEST.fullmatch(name):
            raise PistageError(Code.USAGE, "a block is named by its SHA-256: 64 hexadecimal digits in lower case")
        try:
            async with blocks.slots:
                data = await blocks.get(bytes.fromhex(name), as_stored=http.is_set(request, ACCEPTS_COMPRESSED))
                return web.Response(body=data, content_type="application/octet-stream")
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                raise
        return web.Response(status=204)

    @Route("POST", "/api/v1/cluster/backup/complete", Permission.OPERATOR, By.LEADER, answers={204: None})
    @summary("Record that a complete backup has just ended, for the metrics. Ignored until all masters are upgraded.")
    async def complete(self, request: web.Request) -> web.Response:
        if self.replica.command_version >= versions.METRICS_SINCE:
            await self.replica.propose(RecordBackup())
        return web.Response(status=204)

    @Route("GET", RESTORE_PATH, Permission.AGENT, By.READ)
    @summary("Report an unconfirmed restore to an agent, so that it keeps the volumes of unknown runs. 204 if none.")
    async def restore(self, request: web.Request) -> web.Response:
        mark = await unconfirmed_restore(self.replica.reader)
        return web.Response(status=204) if mark is None else http.answer(restore_view(mark))

    @Route("POST", _CONFIRM, Permission.OPERATOR, By.LEADER, query="new_environments", answers={200: ConfirmedRestore})
    @summary("""Confirm a restore or a recovery, which resumes the deletion of expired and unknown data.
    With ?new_environments=true, the first deployment to a new environment no longer needs an admin.""")
    async def confirm(self, request: web.Request) -> web.Response:
        was_unconfirmed = await unconfirmed_restore(self.replica.reader) is not None
        knows_environments = http.is_set(request, "new_environments")
        if knows_environments or was_unconfirmed:
            await self.replica.propose(ConfirmRestore(knows_environments=knows_environments))
            self.retention.wake()
            self.cleanup.wake()
            self.archiver.wake()
        return http.answer(ConfirmedRestore(is_new=was_unconfirmed))


def restore_view(mark: RestoreMark) -> UnconfirmedRestore:
    """Describe for the API a restore from backup that has not been confirmed yet: when it happened, how old the
    restored state is, and whether it is a test restore.
    """
    return {"at": rfc3339(mark.at), "state_at": rfc3339(mark.state_at), "is_trial": mark.is_trial}
