"""Answers the pushes of one private engine.

A private engine is a container engine that serves a single attempt. It sends its pushes to the gateway, an HTTP server
in the agent that acts as a registry. A tunnel connects the gateway to ports on the engine's loopback.

The agent receives what a `build` step pushes, and uploads it with its own registry client once the build has ended. Any
other push that arrives is redirected to its registry, where the engine uses its own network and login.

The engine has its own loopback, so only the agent can reach a registry such as `localhost:5000` on the agent's machine.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import unquote

from aiohttp import web

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, refused
from pistage.agent.runtimes.common.registry.documents import ImageLayer, RegistryError, digest_of
from pistage.agent.runtimes.common.registry.logins import mask_password
from pistage.agent.runtimes.common.registry.references import DIGEST, ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.repository import ImageRepository
from pistage.agent.runtimes.gateway.build_registry import copy_body
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.plan import FailureClass
from pistage.value import replace
from pistage.wire import Assign

#: The engine sends pushes to this path, followed by the registry.
PUSH_PATH: Final = "/push"
#: The groups are the repository, then a manifest's tag or digest, then a blob's digest. An upload has only the first.
_ROUTE: Final = re.compile(rf"/v2/(.+)/(?:manifests/([^/]+)|blobs/({DIGEST})|blobs/uploads/)")
_JOURNAL_PREFIX: Final = "push:"
_ANSWER_S: Final = 10.0


def loopback_port(registry: str) -> int:
    """Return the port of a registry on loopback, or 0 for any other registry."""
    found = re.fullmatch(r"(?:127\.0\.0\.1|localhost):([0-9]{1,5})", registry)
    return int(found[1]) if found and int(found[1]) < 2**16 else 0


class RegistryPushes:
    """The pushes of one attempt. `is_nested` returns whether a registry runs inside the attempt."""

    def __init__(
        self, store: GatewayStore, assign: Assign, notebook: AttemptNotes, is_nested: Callable[[str], Awaitable[bool]]
    ) -> None:
        self._registries = store.registries
        self.blobs = store.files.scope(f"push {assign.attempt_id}")
        self._is_trusted = assign.is_trusted
        self._received = _ReceivedImages(notebook)
        self._is_nested = is_nested
        # The images that running builds will send to the gateway, each with the agent's client for its repository. The
        # client is None if the agent cannot reach the registry. The gateway then redirects the push.
        self._expected: dict[ImageReference, ImageRepository | None] = {}
        self._last_redirected_registry = ""
        self._unreachable: dict[str, RegistryError] = {}  # by registry
        #: Why the agent could not push to a registry, for each push that it has left to the engine for that reason.
        self.failures: dict[ImageReference, RegistryError] = {}

    @property
    def registries(self) -> set[str]:
        """Return the registries whose pushes the engine must send to the gateway."""
        return {one.registry for one in self._expected}

    async def expect(self, options: BuildOptions, direct: Container[str] = ()) -> None:
        """Prepare to receive the images that a build will push. Raises ExecutionError on failure.

        The agent does not expect an image, and leaves its push to the engine, in three cases:

        - The registry runs inside the attempt.
        - The registry is one of the insecure ones in `direct`, and is not on the agent's loopback.
        - The run is untrusted, and so must stay within its containers' network rules.
        """
        for reference in map(parse_reference, options.pushed_names):
            registry = reference.registry
            if await self._is_nested(registry):
                continue
            is_on_loopback = loopback_port(registry) != 0
            if registry in direct and not is_on_loopback:
                continue
            if self._is_trusted:
                repository = self._registries.destination(reference, options.logins.get(registry))
                is_reachable = is_on_loopback or await self._is_reachable(registry, repository)
                self._expected[reference] = repository if is_reachable else None
            elif is_on_loopback:
                raise refused(f"an untrusted run cannot use the registry {registry} on the agent's loopback")

    def forget(self, options: BuildOptions) -> None:
        """Stop receiving the images of a build that has ended."""
        for name in options.pushed_names:
            self._expected.pop(parse_reference(name), None)

    async def substitute(self, options: BuildOptions, documents: Mapping[str, bytes]) -> bool:
        """Make `upload` push another image with the same layers under a build's tags.

        This lets an unchanged image keep the digest of an earlier build.

        `documents` are the other image's index, manifests and configurations, by digest. The first is the top-level
        document, to which the tags will point. Return False, and change nothing, if the gateway has not received one of
        the tags because the engine pushed that tag directly.
        """
        images = [parse_reference(tag) for tag in options.tags]
        if not all(map(self._received.digest_of, images)):
            return False
        digests = [await self.blobs.put(content) for content in documents.values()]
        for image in images:
            self._received.put(image, digests[0])
        return True

    async def upload(self, name: str, options: BuildOptions) -> None:
        """Push the image that was received as `name`, if any. Raises ExecutionError on failure."""
        reference = parse_reference(name)
        if digest := self._received.digest_of(reference):
            auth = options.logins.get(reference.registry)
            try:
                await self._registries.destination(reference, auth).push(self.blobs, digest, [reference.tag])
            except (RegistryError, OSError) as error:
                # An error has a `status` if the registry has answered. A rejection is an ordinary failure of the task.
                # All other errors get the class `pull`, which also stands for registry trouble during a push.
                is_rejected = isinstance(error, RegistryError) and error.status and not error.is_outage
                reason = f"image {name} could not be pushed: {mask_password(str(error), auth)}"
                raise ExecutionError(FailureClass.FAILURE if is_rejected else FailureClass.PULL, reason) from None
            self._received.remove(reference)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            response = await self._answer(request)
        except (ExecutionError, RegistryError, OSError) as error:
            problem = {"code": "UNKNOWN", "message": f"the agent could not receive the image: {error}"}
            response = web.json_response({"errors": [problem]}, status=400)
        await request.release()  # the engine would take an early response for a broken connection
        response.force_close()  # an idle connection would occupy the tunnel
        return response

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        """Answer one request of a push, or redirect it if no running build expects its repository."""
        if request.method == "GET":  # BuildKit's cache import tries the push host too, and moves on after a 404
            return web.Response(status=404)
        registry, path = self._registry_and_path_of(request)
        route = _ROUTE.fullmatch(path)
        if route is None:  # "unknown" is a placeholder that makes the reference valid
            return self._redirect(_untagged(f"{registry}/unknown"), path, request.rel_url.raw_query_string)
        name, manifest, blob = route.groups("")
        target = _PushTarget(_untagged(f"{registry}/{name}"), manifest, blob)
        client = self._expected_repository(target.repository)
        if client is None:
            return self._redirect(target.image, path, request.rel_url.raw_query_string)
        if request.method == "POST":  # starts an upload
            return web.Response(status=202, headers={"Location": request.path})
        if request.method == "PUT":
            return await self._receive(request, target)
        # HEAD asks whether the registry has a blob already.
        exists = target.blob != "" and await _has_blob(client, target.blob)
        return web.Response(status=200 if exists else 404)

    async def _receive(self, request: web.BaseRequest, target: _PushTarget) -> web.Response:
        """Store the blob or the manifest in the body of a request."""
        image = target.image
        if target.is_tag and image not in self._expected:
            raise RegistryError(f"a `build` step is pushing to {target.repository}: push {image} after that step")
        digest = await self.blobs.store(partial(copy_body, request))
        if image in self._expected:  # the tag's manifest has arrived, so `upload` has an image to push
            self._received.put(image, digest)
        return web.Response(status=201, headers={"Docker-Content-Digest": digest})

    def _registry_and_path_of(self, request: web.BaseRequest) -> tuple[str, str]:
        """Return the registry that a request is meant for, and the request's path in that registry."""
        found = re.fullmatch(rf"{PUSH_PATH}/([^/]+)(/.*)", request.rel_url.raw_path)
        if found:  # `/push/REGISTRY/v2/...`
            return unquote(found[1]), found[2]
        # After a redirect, the registry may give the engine a relative upload URL. The engine sends that path to the
        # gateway, without the prefix `/push/REGISTRY`.
        return self._last_redirected_registry, request.rel_url.raw_path

    def _expected_repository(self, untagged: ImageReference) -> ImageRepository | None:
        """Return the client for a repository that a running build pushes to, or None if the engine must push there."""
        for reference, repository in self._expected.items():
            if replace(reference, tag="") == untagged:
                return repository
        return None

    def _redirect(self, reference: ImageReference, path: str, query: str) -> web.Response:
        """Send the engine to the registry itself."""
        if self._received.digest_of(reference):  # a failed build has left an image under this tag
            self._received.remove(reference)
        if error := self._unreachable.get(reference.registry):
            self.failures[replace(reference, tag="")] = error
        origin = self._registries.destination(reference, None).origin.rstrip("/")
        self._last_redirected_registry = reference.registry
        # Drop `ns=REGISTRY`. The engine has added it only because it takes the gateway for a mirror.
        query = "&".join(one for one in query.split("&") if not one.startswith("ns="))
        location = f"{origin}{path}?{query}" if query else f"{origin}{path}"
        return web.Response(status=307, headers={"Location": location})

    async def _is_reachable(self, registry: str, repository: ImageRepository) -> bool:
        """Return whether a registry answers the agent. The engine may be in another network."""
        self._unreachable.pop(registry, None)
        try:
            async with asyncio.timeout(_ANSWER_S):
                await repository.fetch_size(digest_of(b""))  # an arbitrary blob: any HTTP status counts as an answer
        except TimeoutError:  # any `pause_s`, the delay before a retry, marks the error as a temporary outage
            self._unreachable[registry] = RegistryError(f"{registry} did not answer in time", pause_s=0)
        except RegistryError as error:
            if not error.status:
                self._unreachable[registry] = error
        return registry not in self._unreachable


class _PushTarget(NamedTuple):
    """What a request of a push refers to."""

    repository: ImageReference  # without a tag, such as `ghcr.io/acme/app`
    manifest: str = ""  # a tag or a digest, if the request is for a manifest
    blob: str = ""  # a digest, if the request is for a blob

    @property
    def image(self) -> ImageReference:
        """Return the repository with the manifest as its tag, such as `ghcr.io/acme/app:1.0`."""
        return replace(self.repository, tag=self.manifest)

    @property
    def is_tag(self) -> bool:
        return self.manifest != "" and ":" not in self.manifest  # a digest contains a colon


class _ReceivedImages:
    """The images that await their upload. They are recorded in the attempt's journal, to survive a restart."""

    def __init__(self, notes: AttemptNotes) -> None:
        self._notes = notes

    def digest_of(self, image: ImageReference) -> str | None:
        """Return the digest to upload under an image's tag. It is empty or None if there is nothing to upload."""
        digest: str | None = self._notes.read(_key_of(image))
        return digest

    def put(self, image: ImageReference, digest: str) -> None:
        self._notes.write(_key_of(image), digest)

    def remove(self, image: ImageReference) -> None:
        self._notes.write(_key_of(image), "")


async def _has_blob(repository: ImageRepository, digest: str) -> bool:
    """Return whether the registry confirms in time that it has a blob."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_ANSWER_S):
            return await repository.offers(ImageLayer(digest=digest, size=0, diff_id=""))
    return False


def _untagged(name: str) -> ImageReference:
    return replace(parse_reference(name), tag="")


def _key_of(reference: ImageReference) -> str:
    return _JOURNAL_PREFIX + digest_of(str(reference).encode())  # a name may contain a secret
