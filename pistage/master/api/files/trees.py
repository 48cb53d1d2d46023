"""API routes with which editors upload a working tree for a remote run. None of them downloads a block."""

from __future__ import annotations

from aiohttp import web

from pistage.api_types.requests.trees import BlocksBody
from pistage.api_types.trees import MissingBlocks, UploadLimit
from pistage.core import limits
from pistage.master.api.declaration import BYTES, By, Route, summary
from pistage.master.api.files.blocks import block_in, digest_in
from pistage.master.api.handlers import ClientHandlers
from pistage.master.files.storage import FileStorage
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.wire.bundles import FileBlock


class TreeHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/trees."""

    files: FileStorage

    @Route("GET", "/api/v1/trees/limit", Permission.EDITOR, By.READ, answers={200: UploadLimit})
    @summary("Get the size that the working tree of a remote run may have. 507 if the master's disk is nearly full.")
    async def limit(self, request: web.Request) -> web.Response:
        limit = await self.files.trees.limit(self.callers.project_of(request))
        shown = UploadLimit(
            bytes_max=limit.bytes_max, files_max=limits.BUNDLE_FILES_MAX, reason=limit.reason, hint=limit.hint
        )
        return http.answer(shown)

    @Route(
        "POST",
        "/api/v1/trees/blocks/missing",
        Permission.EDITOR,
        By.THIS_MASTER,
        body=BlocksBody,
        answers={200: MissingBlocks},
        changes_nothing=True,
    )
    @summary("""List which {"blocks": [{"digest", "length"}]} of a working tree the caller must upload. A block that
    only others have uploaded is missing too.""")
    async def missing(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, BlocksBody, expected='{"blocks": [{"digest": string, "length": number}]}')
        blocks = [FileBlock(bytes.fromhex(one.digest), one.length) for one in sent.blocks]
        project = self.callers.project_of(request)
        missing = await self.files.trees.missing(project, self.callers.owner_of(request), blocks)
        return http.answer(MissingBlocks(missing=[block.name for block in missing]))

    @Route(
        "PUT",
        "/api/v1/trees/blocks/{digest}",
        Permission.EDITOR,
        By.THIS_MASTER,
        body=BYTES,
        answers={204: None},
        is_audited=False,
    )
    @summary("""Store a block of a working tree, plain or compressed with zstd. It is deleted after `upload_grace`
    unless a run refers to it.""")
    async def put(self, request: web.Request) -> web.Response:
        digest = digest_in(request)
        project = self.callers.project_of(request)
        async with self.files.trees.slots:
            data = await block_in(request, self.replica)
            await self.files.trees.put(project, self.callers.owner_of(request), digest, data)
        return web.Response(status=204)
