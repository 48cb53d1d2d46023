"""A container registry client that fetches the configurations, digests and layer lists of images."""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import aiohttp
from yarl import URL

from pistage import __version__
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import (
    ImageConfiguration,
    ImageContents,
    ImageManifest,
    ImagePlatform,
    RegistryError,
    digest_of,
    read_configuration,
    read_contents,
    resolve_manifest,
)
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.kept_connections import LIFETIME_S, KeptConnections
from pistage.agent.runtimes.common.registry.logins import mask_password
from pistage.agent.runtimes.common.registry.references import ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.repository import ImageRepository, TagCheckMemory, with_retries
from pistage.background import run_in_thread
from pistage.client.aio import through_proxy
from pistage.config.addresses import is_loopback
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.plans.registries import DOCKER_HUB
from pistage.core.values.text import truncate_end
from pistage.files import tls_trusting
from pistage.value import Mutable, field

_HEADER_BYTES_MAX: Final = 65_536  # a signed URL in a redirect can exceed the default of 8 KiB
_REQUESTS_AT_ONCE: Final = 100  # further requests wait for a connection, within their timeout
_TRANSFER_IDLE_S: Final = 15.0  # short, because a transfer on a connection that was dropped waits for its timeout
_CACHED_MAX: Final = 256  # cache size; the oldest entry is evicted first
#: Cache lifetimes for tags, digests and failures. They are finite because a tag may move and credentials may be
#: revoked. A failure is cached only briefly, so that callers that waited for the same request share it.
_TAG_CACHED_S = 30.0
_DIGEST_CACHED_S = 600.0
_FAILURE_CACHED_S = 0.5


class RegistryClient:
    """The agent's client for container registries. Call `close` when done.

    `mirrors` maps a registry's host name to a replacement URL, which also receives that registry's credentials. Other
    registries are contacted over HTTPS, or plain HTTP on loopback. `timeout_s` limits the total time for one image.
    Each HTTP request may take a quarter of `timeout_s`. Downloads are cached in `files`, if given.
    """

    def __init__(
        self, mirrors: Mapping[str, str] | None = None, *, timeout_s: float = 120.0, files: ImageFiles | None = None
    ) -> None:
        self._mirrors = mirrors or {}
        self._timeout_s = timeout_s
        self._files = files
        #: Further mirrors, which are used only without credentials, because they may lack private images.
        self.public_mirrors: Mapping[str, str] = {}
        self._session: aiohttp.ClientSession | None = None
        self._tls: ssl.SSLContext | None = None
        # A tag check (`fetch_digest`) asks whether a tag has moved. These checks reuse anonymous tokens, and have their
        # own HTTP sessions, whose connections may stay idle for `LIFETIME_S` instead of `_TRANSFER_IDLE_S`.
        check_connections = KeptConnections(partial(self._open_session, LIFETIME_S))
        self._checks = TagCheckMemory(check_connections)
        # The cache of `configuration`, by image, platform and a hash of the credentials.
        self._known: dict[tuple[ImageReference, ImagePlatform, bytes], _Known] = {}

    async def close(self) -> None:
        """Close the connections."""
        await self._checks.connections.close()
        self._tls = None
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def configuration(
        self, image: str, platform: ImagePlatform, auth: RegistryAuth | None = None
    ) -> ImageConfiguration:
        """Fetch an image's configuration, such as the entrypoint and user, from the registry.

        Raises ExecutionError `pull` on failure. Results are cached separately for each set of credentials. `platform`
        selects the variant of a multi-platform image. A single-platform image is accepted for any `platform`, since the
        machine may emulate the image's CPU architecture.
        """
        reference = parse_reference(image)
        known = self._cache_entry(reference, platform, auth)
        async with known.lock:
            if time.monotonic() >= known.until_s:
                known.outcome = await self._find(reference, platform, auth)
                known.until_s = time.monotonic() + _cache_lifetime_s(reference, known.outcome)
        if isinstance(known.outcome, str):  # an error message
            raise ExecutionError(
                FailureClass.PULL, f"image {image} could not be read from its registry: {known.outcome}"
            )
        return known.outcome

    async def contents(
        self, reference: ImageReference, platform: ImagePlatform, auth: RegistryAuth | None
    ) -> tuple[ImageContents, ImageRepository]:
        """Return an image's layers and configuration, and the repository that serves the layers.

        The result is not cached. Raises RegistryError on failure.
        """

        async def fetch(repository: ImageRepository) -> tuple[ImageContents, ImageRepository]:
            digest, manifest, configuration = await _fetch_documents(repository, reference, platform)
            layers = manifest.layers or ()
            blobs = [(one.digest, one.size or await repository.fetch_size(one.digest)) for one in layers]
            return read_contents(configuration, digest, blobs), repository

        return await self._with_retries(reference, auth, fetch)

    async def fetch_digest(
        self, reference: ImageReference, auth: RegistryAuth | None, known: str, on_moved: Callable[[], None]
    ) -> str:
        """Ask the registry for the current digest of an image. The answer is never cached.

        Raises RegistryError on failure. `known` is the digest from an earlier lookup. If that digest is still current,
        a HEAD request is enough. The callback `on_moved` is called as soon as the registry reports a different digest.
        """
        return await self.repository(reference, auth).fetch_digest(reference.digest or reference.tag, known, on_moved)

    def repository(self, reference: ImageReference, auth: RegistryAuth | None) -> ImageRepository:
        """Return a client for the repository of an image."""
        has_credentials = auth is not None and bool(auth.username)
        mirrors = self._mirrors if has_credentials else {**self.public_mirrors, **self._mirrors}
        base = registry_url(reference.registry, mirrors)
        return ImageRepository(self._client(), base, reference.repository, auth, self._files, memory=self._checks)

    def destination(self, reference: ImageReference, auth: RegistryAuth | None) -> ImageRepository:
        """Return the repository in the registry itself, such as for a push."""
        base = self.own_url_of(reference.registry)
        return ImageRepository(self._client(), base, reference.repository, auth, memory=self._checks)

    def own_url_of(self, registry: str) -> URL:
        """Return the base URL of `registry` itself, not of a mirror.

        An entry of `mirrors` still applies if it keeps the host. For example, an entry that maps `registry.lan` to
        `http://registry.lan` only selects plain HTTP.
        """
        own = {host: url for host, url in self._mirrors.items() if URL(url).raw_authority == host}
        return registry_url(registry, own)

    async def load_certificates(self) -> None:
        """Load the trusted certificates in a thread. Otherwise, the first request blocks the event loop for that."""
        if self._tls is None:
            self._tls = await run_in_thread(tls_trusting, "")

    def _cache_entry(self, reference: ImageReference, platform: ImagePlatform, auth: RegistryAuth | None) -> _Known:
        """Return the cache's entry for a lookup. A missing entry is added, already expired."""
        credentials = None if auth is None else (auth.username, auth.password)
        credentials_hash = hashlib.sha256(repr(credentials).encode()).digest()
        known = self._known.setdefault((reference, platform, credentials_hash), _Known())
        if len(self._known) > _CACHED_MAX:
            oldest_key = next(iter(self._known))
            del self._known[oldest_key]
        return known

    async def _find(
        self, reference: ImageReference, platform: ImagePlatform, auth: RegistryAuth | None
    ) -> ImageConfiguration | str:
        """Fetch and return an image's configuration from the registry.

        If the request fails, return the error message as a string instead of raising. The registry password is masked
        in that message.
        """

        async def fetch(repository: ImageRepository) -> ImageConfiguration:
            digest, _, configuration = await _fetch_documents(repository, reference, platform)
            return read_configuration(configuration, digest)

        try:
            return await self._with_retries(reference, auth, fetch)
        except RegistryError as error:
            return truncate_end(mask_password(str(error), auth), 600)

    async def _with_retries[T](
        self, reference: ImageReference, auth: RegistryAuth | None, fetch: Callable[[ImageRepository], Awaitable[T]]
    ) -> T:
        repository = self.repository(reference, auth)
        try:
            async with asyncio.timeout(self._timeout_s):
                return await with_retries(lambda: fetch(repository))
        except TimeoutError:
            raise RegistryError(f"{reference.registry} did not answer in time") from None

    def _client(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = self._open_session(_TRANSFER_IDLE_S)
        return self._session

    def _open_session(self, idle_s: float) -> aiohttp.ClientSession:
        if self._tls is None:
            self._tls = tls_trusting("")
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._tls, limit=_REQUESTS_AT_ONCE, keepalive_timeout=idle_s),
            timeout=aiohttp.ClientTimeout(total=self._timeout_s / 4),
            headers={"Accept-Encoding": "identity", "User-Agent": f"pistage/{__version__}"},
            auto_decompress=False,
            max_field_size=_HEADER_BYTES_MAX,
            max_line_size=_HEADER_BYTES_MAX,
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=[through_proxy],
        )


def registry_url(registry: str, mirrors: Mapping[str, str]) -> URL:
    """Return the base URL for requests to a container registry.

    If `mirrors` has a replacement URL for the registry, that URL is returned. Raises RegistryError if the host name is
    invalid.
    """
    if registry in mirrors:
        return URL(mirrors[registry])
    try:
        url = URL(f"https://{'registry-1.docker.io' if registry == DOCKER_HUB else registry}")
        return URL(f"http://{registry}") if is_loopback(url.host or "") else url
    except ValueError:
        raise RegistryError(f"{registry} is not a valid host name") from None


def _cache_lifetime_s(reference: ImageReference, outcome: ImageConfiguration | str) -> float:
    is_error_message = isinstance(outcome, str)
    if is_error_message:
        return _FAILURE_CACHED_S
    return _DIGEST_CACHED_S if reference.digest else _TAG_CACHED_S


async def _fetch_documents(
    repository: ImageRepository, reference: ImageReference, platform: ImagePlatform
) -> tuple[str, ImageManifest, bytes]:
    """Download an image's metadata from a registry, and return the digest, manifest and configuration.

    The digest is the one that `reference` resolves to. The manifest and the raw configuration are those of the variant
    for `platform`.
    """
    content = await repository.fetch_manifest(reference.digest or reference.tag)
    manifest = await resolve_manifest(content, platform, repository.fetch_manifest, repository.fetch_small_blob)
    configuration = await repository.fetch_small_blob(manifest.configuration().digest)
    return reference.digest or digest_of(content), manifest, configuration


class _Known(Mutable, kw_only=False):
    """A cached lookup. `outcome` is a configuration or an error message, valid until the monotonic time `until_s`."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    outcome: ImageConfiguration | str = ""
    until_s: float = float("-inf")
