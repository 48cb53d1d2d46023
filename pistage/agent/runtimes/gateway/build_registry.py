"""The registry to which a private engine pushes built images and layer caches, and from which it pulls them.

A private engine is a Docker daemon that one attempt has for itself. The registry speaks a small part of the OCI
distribution API. Each path is `/v2/REPOSITORY/KIND/REFERENCE`, where KIND is `manifests` or `blobs`:

    GET or HEAD  /v2/layers/blobs/sha256:…                  download, or test for existence
    POST         /v2/layers/blobs/uploads/                  start an upload; returns the URL for the content
    PUT          /v2/layers/blobs/uploads/?digest=sha256:…  send the content
    PUT          /v2/image/manifests/TAG                    send a manifest, to its tag or digest
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from aiohttp import web

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import MANIFEST_TYPES, ImageManifest, RegistryError, read_document
from pistage.agent.runtimes.common.registry.image_files import ScopedBlobs, SendBlob, WriteChunk
from pistage.agent.runtimes.common.registry.references import DIGEST
from pistage.core.plans.builds import BUILT_REPOSITORY, built_digest

#: Captures the repository, the kind, and the reference: a digest, a tag, or `uploads/`.
_ROUTE: Final = re.compile(
    rf"/v2/(image|layers|library/{BUILT_REPOSITORY})/(manifests|blobs)/(uploads/|{DIGEST}|[0-9a-z]{{1,128}})"
)


class ServedBlobs(Protocol):
    """What the registry uses of `pistage.agent.files.image_blobs.ImageBlobs`.

    - `local` is the store on the agent's disk, which the attempts with the same image owner share.
    - `sizes` lists, by digest, the blobs that this attempt may read.
    - `has` also checks that such a blob still exists, on the agent's disk or on the masters.
    - `download` copies a blob from the masters into `local`, unless it is there already.
    - `receive` verifies and stores an upload, and returns its digest.
    """

    local: ScopedBlobs
    sizes: dict[str, int]

    async def receive(self, send: SendBlob, expected: str = "") -> str: ...
    async def has(self, digest: str) -> bool: ...
    async def download(self, digest: str) -> None: ...
    async def read(self, digest: str) -> bytes: ...


class BuildRegistry:
    """Serves the blobs of one attempt, with the part of the registry API that containerd's client uses.

    `open_image` makes the blobs of a built image readable, and returns False if it is not one that the masters store.
    """

    def __init__(self, blobs: ServedBlobs, open_image: Callable[[str], Awaitable[bool]]) -> None:
        self._blobs = blobs
        self._open_image = open_image
        #: The digest of each tag. A push can set only a tag that is already listed here. To allow the first push of a
        #: tag, list the tag with an empty digest.
        self.tags: dict[str, str] = {}
        #: The last error, keyed by the repository and by whether the request was an upload. The engine is not told
        #: the cause, so the code that started the build reads it here.
        self.errors: dict[tuple[str, bool], Exception] = {}

    async def handle(
        self, request: web.BaseRequest, mirror: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]] | None = None
    ) -> web.StreamResponse:
        """Answer a pull or a push. A request that the registry cannot answer gets the status 404.

        If the handler `mirror` is given, answer only requests for built images that the masters store, and pass all
        other requests on to `mirror`.
        """
        route = _ROUTE.fullmatch(request.path)
        repository, kind, reference = route.groups() if route else ("", "", "")
        response = web.StreamResponse(status=404)
        response.force_close()  # an idle connection would occupy the tunnel
        try:
            if mirror is None:
                await self._answer(request, response, kind, reference)
            elif digest := await self._stored_digest(repository, reference):
                await self._answer(request, response, kind, digest)
            else:
                return await mirror(request)
        except (ExecutionError, RegistryError, OSError) as error:
            is_upload = request.method == "PUT"
            if not isinstance(error, ConnectionError):
                self.errors[repository, is_upload] = error
            if response.prepared and request.transport is not None:
                request.transport.abort()  # the status 200 is already sent, so only this can signal the failure
        return response

    async def _answer(self, request: web.BaseRequest, response: web.StreamResponse, kind: str, reference: str) -> None:
        """Fill in `response`, or leave it at its status 404. `reference` is "" if the path is unknown."""
        if request.method in {"GET", "HEAD"}:
            digest = self.tags.get(reference, reference)
            await self._send(request, response, kind, digest)
        elif request.method == "POST" and reference == "uploads/":
            response.set_status(202)
            response.headers["Location"] = request.path
        elif request.method == "PUT" and reference:
            await self._receive(request, response, request.query.get("digest", reference))

    async def _stored_digest(self, repository: str, reference: str) -> str:
        """Return the digest for `reference` if it belongs to a stored built image, or else ""."""
        if repository != f"library/{BUILT_REPOSITORY}":
            return ""
        if reference in self._blobs.sizes:
            return reference
        name = f"{BUILT_REPOSITORY}:{reference}"
        return built_digest(name) if await self._open_image(name) else ""

    async def _send(self, request: web.BaseRequest, response: web.StreamResponse, kind: str, digest: str) -> None:
        """Send a manifest or blob. If there is none with this digest, leave `response` at its status 404."""
        if digest not in self._blobs.sizes:
            return
        if kind == "manifests":
            manifest = read_document(ImageManifest, "its manifest", await self._blobs.read(digest))
            index_type, image_type = MANIFEST_TYPES[:2]
            default_type = image_type if manifest.manifests is None else index_type
            response.content_type = manifest.media_type or default_type
        elif request.method == "HEAD" and not await self._blobs.has(digest):
            return
        response.set_status(200)
        response.content_length = self._blobs.sizes[digest]
        response.headers["Docker-Content-Digest"] = digest
        await response.prepare(request)  # a download may take longer than the engine waits for headers
        if request.method == "GET":
            await self._blobs.download(digest)
            await self._blobs.local.copy(digest, response.write)

    async def _receive(self, request: web.BaseRequest, response: web.StreamResponse, name: str) -> None:
        """Store an uploaded manifest or blob. `name` is either the digest that the upload must have, or a tag."""
        expected_digest = name if re.fullmatch(DIGEST, name) else ""
        digest = await self._blobs.receive(partial(copy_body, request), expected_digest)
        if name in self.tags:
            self.tags[name] = digest
        response.set_status(201)
        response.headers["Docker-Content-Digest"] = digest


async def copy_body(request: web.BaseRequest, write: WriteChunk) -> None:
    """Pass the body of a request to `write`, in chunks."""
    async for chunk in request.content.iter_any():
        await write(chunk)
