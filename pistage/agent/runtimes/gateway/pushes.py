"""Answers the pushes of one private engine.

The agent receives what a `build` step pushes, and uploads it with its own registry client once the build has ended. Any
other push that arrives is redirected to its registry, where the engine uses its own network and login.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Final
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
_RECEIVED: Final = "push:"  # journal key prefix; the value is the digest that awaits upload under a tag, or ""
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
        self._notes = notebook
        self._is_nested = is_nested
        self._expected: dict[ImageReference, ImageRepository | None] = {}  # None if the engine must push it
        self._redirected = ""  # the registry of the last redirect
        self._unreachable: dict[str, RegistryError] = {}  # by registry
        #: Why the agent could not push to a registry, for each push that it has left to the engine for that reason.
        self.failures: dict[ImageReference, RegistryError] = {}

    @property
    def registries(self) -> set[str]:
        """Return the registries whose pushes the engine must send to the gateway."""
        return {one.registry for one in self._expected}

    async def expect(self, options: BuildOptions, direct: Container[str] = ()) -> None:
        """Receive the images of a build, except those for `direct` registries. Raises ExecutionError on failure."""
        for reference in map(parse_reference, options.pushed_names):
            registry = reference.registry
            if await self._is_nested(registry):
                continue
            if registry in direct and not loopback_port(registry):
                continue
            if self._is_trusted:  # other runs stay within the network rules of their containers
                repository = self._registries.destination(reference, options.logins.get(registry))
                is_reachable = loopback_port(registry) or await self._is_reachable(registry, repository)
                self._expected[reference] = repository if is_reachable else None
            elif loopback_port(registry):
                raise refused(f"an untrusted run cannot use the registry {registry} on the agent's loopback")

    def forget(self, options: BuildOptions) -> None:
        """Stop receiving the images of a build that has ended."""
        for name in options.pushed_names:
            self._expected.pop(parse_reference(name), None)

    async def substitute(self, options: BuildOptions, documents: Mapping[str, bytes]) -> bool:
        """Make `upload` push another image with the same layers under a build's tags.

        `documents` are that image's documents by digest, starting with the image's own. Return False, and change
        nothing, if the gateway has not received one of the tags because the engine pushed it directly.
        """
        keys = [_key_of(parse_reference(tag)) for tag in options.tags]
        if not all(map(self._notes.read, keys)):
            return False
        digests = [await self.blobs.put(content) for content in documents.values()]
        for key in keys:
            self._notes.write(key, digests[0])
        return True

    async def upload(self, name: str, options: BuildOptions) -> None:
        """Push the image that was received as `name`, if any. Raises ExecutionError on failure."""
        reference = parse_reference(name)
        if digest := self._notes.read(_key_of(reference)):
            auth = options.logins.get(reference.registry)
            try:
                await self._registries.destination(reference, auth).push(self.blobs, digest, [reference.tag])
            except (RegistryError, OSError) as error:
                is_rejected = isinstance(error, RegistryError) and error.status and not error.is_outage
                reason = f"image {name} could not be pushed: {mask_password(str(error), auth)}"
                raise ExecutionError(FailureClass.FAILURE if is_rejected else FailureClass.PULL, reason) from None
            self._notes.write(_key_of(reference), "")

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
        """Answer one request of a push, or redirect it if no running build expects its repository.

        HEAD asks whether the registry has a blob already, POST starts an upload, and PUT sends a blob or a manifest.
        """
        if request.method == "GET":  # BuildKit's cache import tries this host too, and then the mirror
            return web.Response(status=404)
        found = re.fullmatch(rf"{PUSH_PATH}/([^/]+)(/.*)", request.rel_url.raw_path)
        if found:  # `/push/REGISTRY/v2/...`
            registry, path = unquote(found[1]), found[2]
        else:  # after a redirect, the engine resolves the registry's relative upload URL against the gateway
            registry, path = self._redirected, request.rel_url.raw_path
        route = _ROUTE.fullmatch(path)
        name, manifest, blob = route.groups("") if route else ("unknown", "", "")
        place = replace(parse_reference(f"{registry}/{name}"), tag="")
        tagged = replace(place, tag=manifest)
        repository = next((one for at, one in self._expected.items() if replace(at, tag="") == place), None)
        if route is None or repository is None:
            return self._redirect(tagged, path, request.rel_url.raw_query_string)
        if request.method == "POST":
            return web.Response(status=202, headers={"Location": request.path})
        if request.method != "PUT":
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_S):
                    if blob and await repository.offers(ImageLayer(digest=blob, size=0, diff_id="")):
                        return web.Response()
            return web.Response(status=404)
        is_tag = manifest != "" and ":" not in manifest  # a digest contains a colon
        if is_tag and tagged not in self._expected:
            raise RegistryError(f"a `build` step is pushing to {place}: push {tagged} after that step")
        digest = await self.blobs.store(partial(copy_body, request))
        if tagged in self._expected:
            self._notes.write(_key_of(tagged), digest)
        return web.Response(status=201, headers={"Docker-Content-Digest": digest})

    def _redirect(self, reference: ImageReference, path: str, query: str) -> web.Response:
        if self._notes.read(_key_of(reference)):  # left by a failed build
            self._notes.write(_key_of(reference), "")
        if error := self._unreachable.get(reference.registry):
            self.failures[replace(reference, tag="")] = error
        origin = self._registries.destination(reference, None).origin.rstrip("/")
        self._redirected = reference.registry
        # The engine adds `ns=REGISTRY` only for a mirror.
        query = "&".join(one for one in query.split("&") if not one.startswith("ns="))
        location = f"{origin}{path}?{query}" if query else f"{origin}{path}"
        return web.Response(status=307, headers={"Location": location})

    async def _is_reachable(self, registry: str, repository: ImageRepository) -> bool:
        """Return whether a registry answers the agent. The engine may be in another network."""
        self._unreachable.pop(registry, None)
        try:
            async with asyncio.timeout(_ANSWER_S):
                await repository.fetch_size(digest_of(b""))  # any HTTP status counts as an answer
        except TimeoutError:
            self._unreachable[registry] = RegistryError(f"{registry} did not answer in time", pause_s=0)
        except RegistryError as error:
            if not error.status:
                self._unreachable[registry] = error
        return registry not in self._unreachable


def _key_of(reference: ImageReference) -> str:
    return _RECEIVED + digest_of(str(reference).encode())  # a name may contain a secret
