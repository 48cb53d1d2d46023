"""A read-only registry mirror that answers the pulls of one private engine from the agent.

A private engine is a Docker engine that runs for one attempt. The mirror is part of the agent's "image gateway".

An image from a registry is served unchanged, through the agent's cache and with its stored logins. An image that exists
only on the agent, or whose registry is unavailable, comes from the runtime's store. After a 404, the engine asks the
registry itself.

The "runtime" is what runs the agent's containers, such as the machine's Docker. Its copy of an image is called the "own
copy", and is "exported" to be served. A "pin" is an immutable reference to an image: `name@digest`, or a bare image id
if no registry is known to have the image.

A request for a tag is answered with the registry's manifest or with the own copy, as `_manifest_of_tag` decides.

Images that pipelines have built are in no registry. They are named `BUILT_REPOSITORY`, their names include their owner
and digest, and only attempts with the same `Assign.image_owner` get them.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final

from aiohttp import web

from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin
from pistage.agent.runtimes.common.registry.documents import (
    ImageLayer,
    ImageManifest,
    RegistryError,
    digest_of,
    read_document,
)
from pistage.agent.runtimes.common.registry.image_files import ScopedBlobs, SendBlob, WriteChunk
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.common.registry.references import ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.repository import ImageRepository
from pistage.agent.runtimes.common.registry.tags import ResolvedTag, TagResolver
from pistage.agent.runtimes.gateway.store import INDEX_TYPE, MANIFEST_TYPE, GatewayStore
from pistage.agent.runtimes.gateway.upstream import (
    ANSWER_S,
    REFUSALS,
    UpstreamClients,
    familiar_name,
    repository_of,
    timeout_error,
)
from pistage.core.plans.builds import BUILT_REPOSITORY, built_digest, built_owner
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import DOCKER_HUB, digest_in, with_digest
from pistage.core.runtimes import PullPolicy
from pistage.validation import Model
from pistage.value import field, replace
from pistage.wire import Assign

log = logging.getLogger(__name__)

_ROUTE: Final = re.compile(r"/v2/(.+)/(manifests|blobs|referrers)/([^/]+)")  # repository, kind, and tag or digest
_FAILURES: Final = (ExecutionError, RegistryError, OSError)
_FAILURES_MAX: Final = 256  # further ones are not recorded
_SIZES_MAX: Final = 4096  # remembered sizes of blobs; a forgotten one costs a request


class RegistryMirror:
    """Handles the requests of one attempt's engine.

    A `TagResolver` turns a tag into a pin according to the pull policy. For that, it calls `find_local` and `look_up`
    of an `ImageSource`. This class implements that interface for its own resolver.

    `is_nested` returns whether a registry runs inside the attempt. `remark` receives warnings for the user.
    """

    # `ImageSource` requires these two attributes.
    is_remote = False  # images are stored on this machine
    untraced: Container[str] = ()  # the names that are pinned by image id; `find_local` returns only digests

    def __init__(
        self,
        store: GatewayStore,
        assign: Assign,
        fetch_login: FetchLogin,
        is_nested: Callable[[str], Awaitable[bool]],
        remark: Callable[[str], None],
    ) -> None:
        self._store = store
        self._is_nested = is_nested
        self._warn = remark
        self._logins = AttemptLogins(assign, fetch_login)
        self._owner = assign.image_owner
        self._checks_tags = assign.task.checks_tags
        # There are two tag resolvers. `_own.tags` is the runtime's, for its own copies of images. `_tags` is the
        # mirror's, and asks the registry through `find_local` and `look_up` below.
        self._own = store.own
        self.policy = store.own.tags.default
        self._tags = TagResolver(self)
        self._tags.background = store.own.tags.background  # the task group in which slow lookups continue
        self._upstream = UpstreamClients(store, self._logins, lambda: self.policy)
        self._sizes: dict[ImageReference, int] = {}  # of the blobs in the manifests that were served
        #: Why registries did not provide what the engine asked for.
        self.failures: dict[ImageReference, RegistryError] = {}

    def use_logins(self, logins: Mapping[str, RegistryAuth]) -> None:
        """Set the logins of the running builds, by registry. They apply if a registry refuses the stored login."""
        if logins != self._upstream.build_logins:
            self._upstream.use_build_logins(logins)
            self._sizes.clear()  # the next blob request then asks for a size, which finds the login that works

    def final_failures(self) -> dict[ImageReference, RegistryError]:
        """Return `failures` without the repositories that the engine has reached itself.

        If the mirror has failed to serve a tag, and the engine then asks for a digest in the same repository, the
        engine must have looked up the tag at the registry itself.
        """
        by_tag = {repository_of(one) for one in self.failures if one.tag}
        by_digest = {repository_of(one) for one in self.failures if not one.tag}
        reached = by_tag & by_digest
        return {one: error for one, error in self.failures.items() if repository_of(one) not in reached}

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        route = _ROUTE.fullmatch(request.path)
        response = web.StreamResponse()
        response.force_close()  # an idle connection would occupy the tunnel
        try:
            if route is None or request.method not in {"GET", "HEAD"}:
                raise RegistryError("the mirror is read-only")
            repository, kind, wanted = route.groups()
            registry = request.query.get("ns", DOCKER_HUB)  # the registry that the engine wants to pull from
            separator = "@" if ":" in wanted else ":"  # only a digest contains a colon
            name = f"{registry}/{repository}{separator}{wanted}"
            if kind == "referrers":  # Docker 29 looks for signatures; after a 404, it would ask the registry itself
                index = {"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": []}
                return web.json_response(index, content_type=INDEX_TYPE, headers={"Connection": "close"})
            reference = parse_reference(name)
            with self._recording_failure(reference):
                async with asyncio.timeout(self._store.settings.pull_timeout):
                    if kind == "manifests":
                        send = await self._answer_manifest(reference, response)
                    else:
                        send = await self._answer_blob(reference, request, response)
                    await response.prepare(request)
                    if request.method == "GET":
                        await send(partial(_write, response))
        except (*_FAILURES, _ClientGoneError) as error:
            log.debug("request=%r was not answered by the image gateway: %s", request.path_qs[:300], type(error))
            if not response.prepared:
                return web.Response(status=404, headers={"Connection": "close"})
            if request.transport is not None:
                request.transport.abort()
        return response

    @contextmanager
    def _recording_failure(self, reference: ImageReference) -> Iterator[None]:
        """Record in `failures` how a request ends."""
        self.failures.pop(reference, None)
        try:
            yield
        except (RegistryError, ExecutionError) as raised:
            # With `pull: always`, for example, an ExecutionError wraps the registry's error.
            error = raised if isinstance(raised, RegistryError) else raised.__context__
            if isinstance(error, RegistryError) and len(self.failures) < _FAILURES_MAX:
                reason = self._upstream.mask_passwords(str(error))
                self.failures[reference] = RegistryError(reason, pause_s=error.pause_s, status=error.status)
            raise

    async def _answer_blob(
        self, reference: ImageReference, request: web.BaseRequest, response: web.StreamResponse
    ) -> SendBlob:
        """Set the response's headers for a blob, and return the function that sends its body."""
        local = self._local_blobs(reference)
        local_size = local.size_of(reference.digest)
        if local_size is not None:
            response.content_length = local_size
            return partial(local.copy, reference.digest)
        size = None
        if reference.digest:
            size = self._sizes.get(reference)
            if not size:  # an engine that has the manifest from an earlier attempt asks only for its layers
                size = await self._upstream.request(reference, ImageRepository.fetch_size, reference.digest)
        if not size:
            raise RegistryError("its size is unknown")
        repository = await self._upstream.client_for(reference, reference.digest)
        response.content_length = size
        layer = ImageLayer(digest=reference.digest, size=size, diff_id="")
        if request.method == "GET":
            # Download the blob and verify its digest before passing any of it on. Otherwise a registry could redirect
            # to a server that only the agent can reach, and the engine would get that server's response.
            await self._download(reference, repository, layer, partial(_send_headers, request, response))
        return partial(repository.send, layer)

    async def _download(
        self,
        reference: ImageReference,
        repository: ImageRepository,
        layer: ImageLayer,
        send_headers: Callable[[], Awaitable[None]],
    ) -> None:
        """Download a blob into the cache, unless it is there.

        The headers are sent once the registry delivers. Until then, a 404 can still send the engine to the registry.
        """

        async def note_chunk(_: bytes) -> None:
            deadline.reschedule(None)  # the timeout below applies only to the first chunk
            await send_headers()

        lock = self._store.lock_of(str(reference))
        if lock.locked():  # the other download may take longer than the engine waits for headers
            await send_headers()
        async with lock:
            if repository.has_cached(layer.digest):
                return
            try:
                async with asyncio.timeout(ANSWER_S) as deadline:
                    await repository.send(layer, note_chunk)
            except TimeoutError:
                raise timeout_error(reference) from None

    def _note_sizes(self, reference: ImageReference, manifest: ImageManifest) -> None:
        """Remember the sizes of a manifest's blobs, which the engine requests next."""
        if len(self._sizes) > _SIZES_MAX:
            self._sizes.clear()
        for blob in filter(None, (manifest.config, *(manifest.layers or ()))):
            self._sizes[replace(reference, tag="", digest=blob.digest)] = blob.size

    async def _answer_manifest(self, reference: ImageReference, response: web.StreamResponse) -> SendBlob:
        """Set the response's headers for a manifest, and return the function that sends its body."""
        name = familiar_name(reference)
        local = self._local_blobs(reference)
        if await self._is_nested(reference.registry):
            raise RegistryError("the name refers to a registry of the attempt")
        if built_owner(name) not in {None, self._owner}:
            raise RegistryError("it was built for another owner")
        digest = reference.digest or built_digest(name)
        if digest and local.size_of(digest) is not None:
            content = await local.read(digest)
        elif reference.digest:
            content = await self._fetch_manifest(reference, reference.digest)
        else:
            manifest_of_tag = await self._manifest_of_tag(reference)
            if manifest_of_tag is None:
                return await self._answer_with_export(name, local, response)
            content = manifest_of_tag
        manifest = read_document(ImageManifest, "its manifest", content)
        if manifest.manifests is None and manifest.config is None:
            raise RegistryError("it is not a manifest")
        self._note_sizes(reference, manifest)
        declared = read_document(_Typed, "its manifest", content).media_type
        response.content_type = declared or (MANIFEST_TYPE if manifest.manifests is None else INDEX_TYPE)
        response.content_length = len(content)
        response.headers["Docker-Content-Digest"] = reference.digest or digest_of(content)
        return lambda write: write(content)

    async def _answer_with_export(self, name: str, blobs: ScopedBlobs, response: web.StreamResponse) -> SendBlob:
        """Answer a request for a manifest with the runtime's own copy of the image."""
        image_id = await self._own.find_exportable(name)
        if not image_id:
            raise RegistryError("the agent does not have it")
        # An export may take longer than the engine waits for headers, so they go first and lack the digest. The
        # engine then reads the body to compute it.
        response.content_type = INDEX_TYPE
        return partial(self._send_export, name, image_id, blobs)

    async def _send_export(self, name: str, image_id: str, blobs: ScopedBlobs, write: WriteChunk) -> None:
        try:
            index = await self._store.export(name, image_id, blobs)
            await blobs.put(index)
        except _FAILURES as error:
            self._warn(f"the agent's image {name} could not be copied to the private engine: {error}")
            raise
        await write(index)

    async def _manifest_of_tag(self, reference: ImageReference) -> bytes | None:
        """Return the manifest that a tag has under the pull policy, or None if the own copy must be served instead."""
        name = familiar_name(reference)
        find_auth = partial(self._logins.login_for, name, auth=None)  # only the login that the masters store

        async def resolve(tags: TagResolver) -> ResolvedTag:
            # An image without a known version is not looked up. Its pin is "", and its manifest is fetched by tag.
            found = await tags.resolve(name, self.policy, find_auth, looks_up_missing=False)
            if found.problem and self._checks_tags:
                # The engine cannot wait long for an answer. After an error, it asks the registry itself.
                return ResolvedTag(pin=await tags.check(name, find_auth))
            return found

        own_pin = await self._own.tags.source.find_local(name)  # "" if there is no own copy
        if own_pin and not digest_in(own_pin):  # it is only an image id, but a lookup may still find a digest
            own_pin = (await resolve(self._own.tags)).pin
            if not digest_in(own_pin):  # no registry is known to have the own copy
                return None

        found = await resolve(self._tags)
        is_own_copy_usable = bool(own_pin) and found.pin == own_pin and bool(await self._own.find_exportable(name))
        if not is_own_copy_usable:
            self._warn_if_outdated(name, found.problem)
            return await self._fetch_pinned_manifest(reference, found.pin)
        if found.problem:
            # The lookup has failed. The runtime may have another route to the registry, so warn only if that fails too.
            retried = await resolve(self._own.tags)
            self._warn_if_outdated(name, retried.problem)
            return None
        return await self._manifest_instead_of_own_copy(reference, found.pin)

    async def _manifest_instead_of_own_copy(self, reference: ImageReference, pin: str) -> bytes | None:
        """Return the manifest of a tag that resolves to the own copy, or None if the policy favors that copy."""
        if self.policy is PullPolicy.NEVER:
            return None
        if self.policy is PullPolicy.ALWAYS:
            return await self._fetch_pinned_manifest(reference, pin)
        # Podman may know a multi-platform image only by the digest of one platform. A manifest for a single platform
        # may therefore be only a part of what the tag stands for.
        needs_index = self.policy is PullPolicy.MISSING
        try:
            return await self._fetch_pinned_manifest(reference, pin, needs_index=needs_index)
        except _FAILURES:
            return None

    def _warn_if_outdated(self, name: str, lookup_problem: str) -> None:
        if lookup_problem:
            self._warn(f"image {name} may be outdated: the task uses the local copy, because {lookup_problem}")

    async def _fetch_pinned_manifest(
        self, reference: ImageReference, pin: str, *, needs_index: bool = False
    ) -> bytes | None:
        """Fetch the manifest of a resolved tag, and remember it as served.

        With `needs_index`, return None instead if the manifest is for a single platform.
        """
        content = await self._fetch_manifest(reference, digest_in(pin) or reference.tag)
        is_single_platform = read_document(ImageManifest, "its manifest", content).manifests is None
        if needs_index and is_single_platform:
            return None
        self._store.digests.put(familiar_name(reference), digest_of(content))
        return content

    async def find_local(self, name: str) -> str:
        """Return `name@digest` for the runtime's copy, or else for the manifest that was last served, or else ""."""
        own = await self._own.tags.source.find_local(name)
        last_served_digest = self._store.digests.get(name)
        if digest_in(own):
            return own
        return with_digest(name, last_served_digest) if last_served_digest else ""

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Look up a tag. Return "" if the registry refuses, because the engine may have a login that works."""
        reference = parse_reference(name)
        known = self._store.digests.get(name) or digest_in(local)
        try:
            repository = await self._upstream.client_for(reference, reference.tag)
            return with_digest(name, await repository.fetch_digest(reference.tag, known, on_answer))
        except RegistryError as error:
            if error.status not in REFUSALS:
                raise
            return ""

    async def _fetch_manifest(self, reference: ImageReference, tag_or_digest: str) -> bytes:
        return await self._upstream.request(reference, ImageRepository.fetch_manifest, tag_or_digest)

    def _local_blobs(self, reference: ImageReference) -> ScopedBlobs:
        files = self._store.files
        name = repository_of(reference)
        return files.built_by(self._owner) if name == BUILT_REPOSITORY else files.scope(name)


async def _write(response: web.StreamResponse, chunk: bytes) -> None:
    try:
        await response.write(chunk)
    except OSError:
        raise _ClientGoneError from None


async def _send_headers(request: web.BaseRequest, response: web.StreamResponse) -> None:
    try:
        await response.prepare(request)
    except OSError:
        raise _ClientGoneError from None


class _ClientGoneError(Exception):
    """The engine has closed the connection.

    This is not an OSError, because the registry client would take that for its own failure and resume the download.
    """


class _Typed(Model):
    media_type: str = field(default="", name="mediaType")
