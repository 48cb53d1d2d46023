"""Pulls from and pushes to one repository of a registry.

`ImageRepository` knows the registry's API: manifests, blobs, their digests and the cache. It sends every request
through an `_AuthenticatingClient`, which handles authentication, redirects and HTTP errors.

A request is first sent with the credentials at hand, if any. The registry may reject it with a challenge: a 401
response with a header such as `WWW-Authenticate: Bearer realm="https://auth.docker.io/token"`. The client then gets a
token from that address, or uses its login for a Basic challenge, and repeats the request.

A tag check is a HEAD request that asks which digest a tag has.

A RegistryError has a `pause_s` if the request may be retried after that delay. With None, it is not retried.
"""

from __future__ import annotations

import asyncio
import re
import time
import zlib
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from string import punctuation
from typing import Annotated, Final
from urllib.parse import quote

import aiohttp
from aiohttp.abc import AbstractStreamWriter
from msgspec import Meta
from yarl import URL

from pistage.agent.runtimes.common.registry.documents import (
    MANIFEST_TYPES,
    ImageLayer,
    ImageManifest,
    RegistryError,
    digest_of,
    read_document,
    verified,
)
from pistage.agent.runtimes.common.registry.image_files import ImageFiles, ScopedBlobs, SendBlob, WriteChunk
from pistage.agent.runtimes.common.registry.kept_connections import KeptConnections
from pistage.config.addresses import is_loopback
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.plans.plan import RegistryAuth
from pistage.core.values.text import truncate_end
from pistage.errors import PistageError
from pistage.validation import InvalidValueError, Model
from pistage.value import Frozen, replace

_TRIES: Final = 3
_NESTING_MAX: Final = 8  # levels of indexes in an image that is pushed
_ANSWER_BYTES_MAX: Final = 4 * limits.MIB  # the largest manifest that registries are expected to accept
_ACCEPT_MANIFESTS: Final = ", ".join(MANIFEST_TYPES)
_REDIRECTS_MAX: Final = 10
_CHALLENGES_MAX: Final = 4  # auth challenges per request, each from a different origin
_RESUMES_MAX: Final = 4  # consecutive resumes that receive no data
_SILENCE_MAX_S: Final = 60.0
_COMMIT_MAX_S: Final = 600.0  # a registry verifies and moves an uploaded layer before it answers
_PAUSE_S = 0.5
_PAUSE_MAX_S = 20.0
_ANONYMOUS_TOKEN_KEPT_S: Final = 280.0  # most registries issue tokens for five minutes
_CHALLENGE_KEPT_S: Final = 3_600.0
_NEVER_S: Final = float("-inf")  # the time of an event that has not happened yet
#: After these answers to HEAD, another method may still work, or explain the rejection.
_HEAD_REJECTED: Final = frozenset({400, 401, 403, 404, 405, 501})
#: Matches a parameter of a WWW-Authenticate challenge, or the scheme (which has no value) that starts one.
_CHALLENGE_PART: Final = re.compile(r'([^\s,="]+)(\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]*)))?')
_REPOSITORY_IN_PATH: Final = re.compile(r"/v2/(.+)/(?:manifests|blobs)/[^/]+")


class TagCheckMemory:
    """What tag checks reuse from earlier requests: connections, the way to authenticate, and anonymous tokens.

    A token that was issued for a login is never kept. It would stay valid after the login is revoked, or loses access
    to the repository.
    """

    def __init__(self, connections: KeptConnections) -> None:
        self.connections = connections
        #: How a request was last authorized, by `_AuthenticatingClient._access_key`. None replaces a forgotten entry.
        self.accesses = BoundedCache[_Access | None](limits.MIB)


class ImageRepository:
    """A client for one repository of the registry at `base`. Every failure raises RegistryError.

    The credentials are used only for challenges from that origin, and are also sent to the token service that such a
    challenge names. Any other origin, reached through a redirect, gets an anonymous token.

    Downloads are cached in `files`, if given. What was downloaded with credentials is reused only after the registry
    has accepted this client's credentials. Tag checks use and update `memory`, if given.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        base: URL,
        name: str,
        auth: RegistryAuth | None,
        files: ImageFiles | None = None,
        *,
        memory: TagCheckMemory | None = None,
    ) -> None:
        self._base = base
        self._memory = memory
        self._client = _AuthenticatingClient(session, base, name, auth, memory)
        visibility = "private" if self._client.has_login else "public"
        self._cache = files.scope(f"{base} {name} {visibility}") if files else None

    @property
    def origin(self) -> str:
        """Return the base URL of the registry."""
        return str(self._base)

    def has_cached(self, digest: str) -> bool:
        return self._cache is not None and bool(self._cache.size_of(digest))

    # --- pulling ---

    async def fetch_manifest(self, tag_or_digest: str) -> bytes:
        """Fetch a manifest or manifest list. If a digest is given, the content is verified against it."""
        return await self._fetch_document("manifests", tag_or_digest, _ACCEPT_MANIFESTS)

    async def fetch_digest(self, tag_or_digest: str, known: str, on_moved: Callable[[], None]) -> str:
        """Return the digest of the image manifest that a tag or digest currently refers to.

        `known` is the digest from an earlier lookup. If that digest is still current, only a HEAD request is needed,
        which does not count against rate limits. The callback `on_moved` is called as soon as the registry reports a
        different digest.
        """
        try:
            digest = await self.fetch_reported_digest(tag_or_digest)
            if digest:  # not every registry reports one
                if digest == known:
                    return known
                on_moved()
        except RegistryError as error:
            if error.status not in _HEAD_REJECTED:
                raise
        manifest = await self.fetch_manifest(tag_or_digest)
        read_document(ImageManifest, "its manifest", manifest)  # only checks that the response is a manifest
        return tag_or_digest if _is_digest(tag_or_digest) else digest_of(manifest)

    async def fetch_reported_digest(self, tag_or_digest: str) -> str:
        """Return the unverified digest that the registry reports for a HEAD request, or "" if it reports none."""
        path = f"manifests/{tag_or_digest}"
        if (memory := self._memory) is None:
            head = await self._client.fetch(path, _Request(method="HEAD", accepted=_ACCEPT_MANIFESTS))
        else:
            # Calls `_check_tag` with an open session, and again with a new one if that fails or is slow.
            head = await memory.connections.send(self.origin, partial(self._client.check_tag, path, memory))
        return head.headers.get("Docker-Content-Digest", "")

    async def fetch_small_blob(self, digest: str) -> bytes:
        """Fetch and verify a blob that is within the size limit for manifests."""
        return await self._fetch_document("blobs", digest, "*/*")

    async def _fetch_document(self, kind: str, name: str, accepted: str) -> bytes:
        """Fetch a small document, from the cache if possible. `kind` is "manifests" or "blobs"."""
        digest = name if _is_digest(name) else ""
        if self._cache is not None and digest and await self._cached_size(kind, digest):
            return await self._cache.read(digest)
        content = (await self._client.fetch(f"{kind}/{name}", _Request(accepted=accepted))).body
        if digest:
            verified(content, digest)
        if self._cache is not None:
            with suppress(OSError):  # a lookup must work on a full disk
                await self._cache.put(content, digest)
        return content

    async def _cached_size(self, kind: str, digest: str) -> int:
        """Return the size of a blob or manifest in the cache, or 0 if it is not cached.

        A client with a login must first prove it, so this may send a request. Raises RegistryError if it is refused.
        """
        if self._cache is None:
            return 0
        size = self._cache.size_of(digest)
        if not size:
            return 0
        if self._client.has_login and not self._client.has_succeeded:
            # The length is not needed. The request only proves that the registry accepts the credentials.
            await self._fetch_length(f"{kind}/{digest}")
        return size

    async def fetch_size(self, digest: str) -> int:
        """Fetch the size of a blob whose manifest omits it. Return 0 if the registry does not report it either."""
        return await self._cached_size("blobs", digest) or await self._fetch_length(f"blobs/{digest}")

    async def _fetch_length(self, path: str) -> int:
        """Return the length of a blob or manifest without downloading it, or 0 if the registry does not report it.

        Some registries refuse HEAD for blobs, or omit the length. The headers of a GET response then decide.
        """
        if (head := await self._head(path)) is not None and head.length:
            return head.length
        return (await self._client.fetch(path, _Request(accepted=f"{_ACCEPT_MANIFESTS}, */*", skips_body=True))).length

    async def offers(self, layer: ImageLayer) -> bool:
        """Return whether the registry allows this client's credentials to download `layer`.

        Only a HEAD request is sent.
        """
        try:
            await self._client.fetch(f"blobs/{layer.digest}", _Request(method="HEAD"))
        except RegistryError:
            return False
        return True

    async def send(self, layer: ImageLayer, write: WriteChunk) -> None:
        """Download an image layer, and pass its bytes to the callback `write` in chunks.

        Exactly `layer.size` bytes are delivered, and the download resumes after a broken connection. The layer's digest
        is not verified here, so `write` must check the digest.
        """

        async def download_and_cache(write_to_cache: WriteChunk) -> None:
            async def write_both(chunk: bytes) -> None:
                await write_to_cache(chunk)
                await write(chunk)

            await self._download(layer, write_both)

        if self._cache is None:
            await self._download(layer, write)
        elif await self._cached_size("blobs", layer.digest):
            await self._cache.send(layer, write)
        else:
            await self._cache.store(download_and_cache, layer.digest)

    async def _download(self, layer: ImageLayer, write: WriteChunk) -> None:
        download = _Download(layer, write)
        failures = 0
        while download.received < layer.size:
            before = download.received
            try:
                await self._client.fetch(f"blobs/{layer.digest}", _Request(download=download))
            except RegistryError as error:
                failures = 0 if download.received > before else failures + 1
                if error.pause_s is None or failures > _RESUMES_MAX:
                    raise
                await asyncio.sleep(error.pause_s * failures)  # no pause if this try received data

    # --- pushing ---

    async def push(self, source: ScopedBlobs | ImageRepository, digest: str, tags: Sequence[str] = ()) -> None:
        """Copy the image or index `digest` from `source` unchanged, and point `tags` at it.

        Only what the repository lacks is sent, so a push can be repeated even if tags are immutable. A tag moves only
        after all content has arrived. Temporary failures are retried. Errors of `source` are passed on.
        """
        self._client.is_pushing = True
        for name in tags or [digest]:
            await self._push_manifest(source, digest, name, depth=0)

    async def has_manifest(self, tag_or_digest: str, digest: str) -> bool:
        """Return whether the registry confirms that a name refers to the manifest `digest`."""
        head = await self._head(f"manifests/{tag_or_digest}")
        return head is not None and head.headers.get("Docker-Content-Digest") == digest

    async def _push_manifest(self, source: ScopedBlobs | ImageRepository, digest: str, name: str, depth: int) -> None:
        """Push everything that the manifest or index `digest` refers to, and then the document itself as `name`."""
        if depth > _NESTING_MAX:
            raise RegistryError(f"its indexes are nested more than {_NESTING_MAX} levels deep")
        read = source.read if isinstance(source, ScopedBlobs) else source.fetch_manifest
        content = await with_retries(partial(read, digest))
        manifest = read_document(ImageManifest, "its manifest", content)
        for entry in manifest.manifests or ():
            await self._push_manifest(source, entry.digest, entry.digest, depth + 1)
        for blob in filter(None, (manifest.config, *(manifest.layers or ()))):
            layer = ImageLayer(digest=blob.digest, size=blob.size, diff_id="")  # a copy needs only digest and size
            await with_retries(partial(self.push_blob, layer, partial(source.send, layer)))
        await with_retries(partial(self._put_manifest, name, digest, content, _media_type_of(manifest)))

    async def _put_manifest(self, name: str, digest: str, content: bytes, media_type: str) -> None:
        """Upload one manifest or index as `name`, unless the registry already has it under that name."""
        if await self.has_manifest(name, digest):
            return
        upload = _Upload(lambda write: write(content), len(content), media_type)
        answer = await self._client.fetch(f"manifests/{name}", _Request(method="PUT", upload=upload))
        if _confirms_upload(answer, digest):
            return
        # A web site or a sign-in page may answer every request with 200, so read the manifest back.
        if await self.fetch_manifest(name) != content:
            reason = f"{answer.url.host} did not store the image unchanged; check that it is a registry"
            raise RegistryError(reason, status=answer.status)

    async def push_blob(self, blob: ImageLayer, send: SendBlob) -> None:
        """Upload a blob in one request (Distribution Specification, "POST then PUT"). The registry verifies it."""
        self._client.is_pushing = True
        if await self._head(f"blobs/{blob.digest}") is None:
            started = await self._client.fetch("blobs/uploads/", _Request(method="POST"))
            location = self._client.safe_url(started.url, started.headers.get("Location", ""))
            separator = "&" if location.query_string else "?"
            url = URL(f"{location}{separator}digest={quote(blob.digest)}", encoded=True)
            await self._client.fetch(
                url, _Request(method="PUT", upload=_Upload(send, blob.size, "application/octet-stream"))
            )

    async def _head(self, path: str) -> _Answer | None:
        """Send a HEAD request. Return None if the registry lacks `path` or rejects the request."""
        try:
            return await self._client.fetch(path, _Request(method="HEAD", accepted=f"{_ACCEPT_MANIFESTS}, */*"))
        except RegistryError as error:
            if error.status not in _HEAD_REJECTED:
                raise
            return None


async def with_retries[T](work: Callable[[], Awaitable[T]]) -> T:
    """Call `work`, and call it again after a RegistryError that may be temporary."""
    for tried in range(1, _TRIES):
        try:
            return await work()
        except RegistryError as error:
            if error.pause_s is None:
                raise
            await asyncio.sleep(error.pause_s * tried)
    return await work()


class _AuthenticatingClient:
    """Sends the requests for one repository, and answers the registry's challenges.

    A `challenge` is a whole 401 response, and its `challenges` are the parsed WWW-Authenticate header.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        base: URL,
        name: str,
        auth: RegistryAuth | None,
        memory: TagCheckMemory | None,
    ) -> None:
        self._session = session
        self._base = base
        self._name = name
        self._memory = memory
        self._challenge: _Answer | None = None  # the latest challenge from `base` itself, not from a redirect's target
        self._challenged_s = _NEVER_S  # the monotonic time of the latest challenge
        # The Basic credentials in base64, or "" for an anonymous client.
        self._encoded_login = (
            b64encode(f"{auth.username}:{auth.password}".encode()).decode() if auth and auth.username else ""
        )
        self._authorizations: dict[str, str] = {}  # Authorization headers, keyed by the origin that requested them
        self.has_login = bool(self._encoded_login)
        self._access_key = (str(base), name, self.has_login)
        self.has_succeeded = False  # whether the registry has accepted a request
        self.is_pushing = False  # whether to ask for tokens that may push

    async def fetch(self, path: str | URL, request: _Request) -> _Answer:
        """Send a request and return its successful response. Answer at most one challenge from each origin."""
        url = path if isinstance(path, URL) else self._base / "v2" / self._name / path
        answer = await self._send_with_redirects(url, request, self._authorizations)
        challenged_by = set[str]()  # origins
        while answer.status not in request.successes:  # there may be no token yet, or it has expired
            challenge = await self._find_challenge(answer, request.session)
            if challenge is None:  # authentication is not the problem
                raise self._error_of(answer)
            origin = _origin_of(challenge.url)
            if origin in challenged_by:  # it has also rejected the new authorization
                raise self._error_of(answer)
            challenged_by.add(origin)
            if len(challenged_by) > _CHALLENGES_MAX:
                raise self._error_of(answer)
            authorization = await self._authorize(challenge, request.session)
            if not authorization:  # the challenge needs a login that this client lacks, or an unknown scheme
                raise self._error_of(answer)
            if origin == _origin_of(self._base):
                # Keep only what `_authorize` needs to answer the challenge again.
                self._challenge = replace(challenge, headers={}, body=b"")
            self._authorizations[origin] = authorization
            answer = await self._send_with_redirects(url, request, self._authorizations)
        if challenged_by:
            self._challenged_s = time.monotonic()
            self._remember_access()
        self.has_succeeded = True
        return answer

    async def _find_challenge(self, rejection: _Answer, session: aiohttp.ClientSession | None) -> _Answer | None:
        """Find out how to authenticate to the registry, after the registry rejected a request.

        Return a 401 response that contains the authentication challenge, or None. That may be `rejection` itself.
        Some registries send the challenge only at `/v2/`, which Docker always requests first. So that path is tried
        too, unless this client has already authenticated.
        """
        if rejection.status == 401 and rejection.challenges:
            return rejection
        if rejection.status in {401, 403, 404} and not self._authorizations:
            with suppress(RegistryError):
                answer = await self._send_with_redirects(
                    self._base / "v2/", _Request(session=session), authorizations={}
                )
                return answer if answer.status == 401 else None
        return None

    async def _authorize(self, challenge: _Answer, session: aiohttp.ClientSession | None) -> str:
        """Return the Authorization header for a challenge: a bearer token, or else Basic credentials, or ""."""
        is_own = _origin_of(challenge.url) == _origin_of(self._base)
        basic = f"Basic {self._encoded_login}" if self._encoded_login and is_own else ""
        bearer = challenge.challenges.get("bearer", {})
        if "realm" not in bearer:  # the realm is the URL of the token service
            return basic if "basic" in challenge.challenges else ""
        query = {"scope": self._token_scopes(challenge.url, bearer), "service": bearer.get("service", "")}
        token_service = self.safe_url(challenge.url, bearer["realm"])
        url = token_service.update_query({key: text for key, text in query.items() if text})
        answer = await self._send_with_redirects(
            url, _Request(accepted="application/json", session=session), {_origin_of(url): basic}
        )
        if not 200 <= answer.status < 300:
            raise self._error_of(answer)
        issued = read_document(_Token, f"the token of {url.host}", answer.body)
        return f"Bearer {issued.access_token or issued.token}"

    def _token_scopes(self, challenged_url: URL, bearer: Mapping[str, str]) -> list[str]:
        """Return the scopes to request a token for, such as ["repository:library/alpine:pull"]."""
        actions = "pull,push" if self.is_pushing else "pull"
        in_path = _REPOSITORY_IN_PATH.search(challenged_url.path)
        if in_path is None:  # for example, the challenge came from `/v2/`
            return [f"repository:{self._name}:{actions}"]
        repository = in_path[1]  # after a redirect, this may be another repository
        scopes = [f"repository:{repository}:{actions}", *bearer.get("scope", "").split()]
        return list(dict.fromkeys(scopes))

    # --- reusing the authorization of earlier tag checks ---

    async def check_tag(self, path: str, memory: TagCheckMemory, session: aiohttp.ClientSession) -> _Answer:
        """Send the HEAD request of a tag check on `session`.

        If `memory` knows how an earlier check was authorized, the request is authorized in advance, which saves the
        round trip for the challenge.
        """
        if (access := memory.accesses.get(self._access_key)) is not None:
            await self._reuse_access(access, session)
        request = _Request(method="HEAD", accepted=_ACCEPT_MANIFESTS, session=session)
        try:
            return await self.fetch(path, request)
        except RegistryError as error:
            has_kept_token = access is not None and bool(access.anonymous_tokens)
            if not (has_kept_token and error.status in _HEAD_REJECTED):
                raise
        # The kept token may have expired. Not every registry answers that with a challenge, so retry without the token.
        self._forget_access()
        self._authorizations.clear()
        return await self.fetch(path, request)

    def _remember_access(self) -> None:
        """Record for later checks how this client has just been authorized."""
        if self._memory is not None and not self.is_pushing:
            tokens = {} if self._encoded_login else dict(self._authorizations)
            access = _Access(
                challenge=self._challenge,
                challenged_s=self._challenged_s,
                anonymous_tokens=tokens,
                issued_s=time.monotonic(),
            )
            approximate_bytes = len(repr((self._access_key, access)))
            self._memory.accesses.keep(self._access_key, access, approximate_bytes)

    def _forget_access(self) -> None:
        if self._memory is not None:
            self._memory.accesses.keep(self._access_key, None, 0)  # replaces the entry with None, of size 0

    async def _reuse_access(self, access: _Access, session: aiohttp.ClientSession) -> None:
        """Authorize the next request with a kept anonymous token, or else by answering the kept challenge again."""
        now_s = time.monotonic()
        if now_s - access.challenged_s >= _CHALLENGE_KEPT_S:
            return
        self._challenge = access.challenge
        self._challenged_s = access.challenged_s
        self._authorizations.pop(_origin_of(self._base), None)
        if access.anonymous_tokens and now_s - access.issued_s < _ANONYMOUS_TOKEN_KEPT_S:
            self._authorizations |= access.anonymous_tokens
        elif access.challenge is not None:
            await self._authorize_again(access.challenge, session)

    async def _authorize_again(self, challenge: _Answer, session: aiohttp.ClientSession) -> None:
        """Obtain an Authorization header for a challenge from an earlier tag check.

        If that fails or is cancelled, forget the challenge, because the token service that it names may be gone.
        """
        authorization = ""
        try:
            with suppress(RegistryError):  # the request then gets the current challenge
                authorization = await self._authorize(challenge, session)
        finally:
            if authorization:
                self._authorizations[_origin_of(self._base)] = authorization
                self._remember_access()
            else:
                self._forget_access()

    # --- HTTP ---

    async def _send_with_redirects(self, first: URL, request: _Request, authorizations: Mapping[str, str]) -> _Answer:
        """Send a request to the URL `first`, follow any redirects, and return the final response.

        `authorizations` maps each origin to an Authorization header. A header is sent only to the matching origin, so
        that a redirect cannot leak credentials.
        """
        url = first
        for _ in range(1 + _REDIRECTS_MAX):
            authorization = authorizations.get(_origin_of(url))
            answer = await self._send_once(url, request, {"Authorization": authorization} if authorization else {})
            if answer.status not in {301, 302, 303, 307, 308}:
                return answer
            url = self.safe_url(url, answer.headers.get("Location", ""))
        raise RegistryError(f"{first.host} redirects more than {_REDIRECTS_MAX} times")

    def safe_url(self, source: URL, text: str) -> URL:
        """Convert `text`, a URL in a registry's response such as a redirect, into a safe absolute URL.

        A relative URL is resolved against `source`. Raises RegistryError if the URL is not allowed. Plain HTTP is
        allowed only if the registry itself uses plain HTTP and the URL points to the registry's machine.
        """
        with suppress(ValueError):
            # Keep the URL's encoding as it is, because an object store's signature covers the exact text.
            url = source.join(URL(quote(text, punctuation), encoded=True))
            host = url.host or ""
            own = self._base.host or ""
            is_here = host == own or (is_loopback(host) and is_loopback(own))
            is_protected = url.scheme == "https" or (url.scheme == self._base.scheme and is_here)
            has_login = url.user is not None or url.password is not None
            if host and url.port and is_protected and not has_login:
                return url
        shown = truncate_end(text.partition("?")[0], 200)
        raise RegistryError(f"{source.host} refers to {shown!r}, which is not an https:// URL")

    async def _send_once(self, url: URL, request: _Request, headers: dict[str, str]) -> _Answer:
        """Send one HTTP request, without following redirects or answering challenges."""
        download = request.download
        timeout = self._session.timeout
        headers["Accept"] = request.accepted
        if download is not None:
            timeout = aiohttp.ClientTimeout(connect=_SILENCE_MAX_S, sock_read=_SILENCE_MAX_S)
            if download.received:
                headers["Range"] = f"bytes={download.received}-"
        if request.upload is not None:
            timeout = aiohttp.ClientTimeout(connect=_SILENCE_MAX_S, sock_read=_COMMIT_MAX_S)
        try:
            async with (request.session or self._session).request(
                request.method, url, headers=headers, data=request.upload, allow_redirects=False, timeout=timeout
            ) as response:
                if download is not None and response.status in request.successes:
                    await download.take(response)
                if request.skips_body and response.status in request.successes:
                    return _Answer(url, response.status, response.headers, {}, b"")
                body = await _read_body(url, response)
                challenges = _challenges_in(response.headers.getall("WWW-Authenticate", ()))
                return _Answer(url, response.status, response.headers, challenges, body)
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError, zlib.error) as error:
            source_error = request.upload.source_error if request.upload else None
            raise source_error or _connection_error(url, error) from None
        except PistageError as error:  # a proxy error
            raise RegistryError(str(error)) from None

    def _error_of(self, answer: _Answer) -> RegistryError:
        """Build the error for a rejected request, with advice, and with a pause if a retry may succeed."""
        reason = f"{answer.url.host} answered {answer.status}"
        # Quote the body only if it has a registry's error format. A pipeline file can name any server as a registry,
        # and must not be able to read that server's responses (SSRF).
        with suppress(InvalidValueError):
            reason += f", {_Errors.model_validate_json(answer.body).errors[0].message[:2000]!r}"
        if answer.status in {401, 403}:
            if self.is_pushing:
                return RegistryError(f"{reason}; {self._push_advice()}", status=answer.status)
            return RegistryError(f"{reason}; it does not exist, or {self._pull_advice(answer)}", status=answer.status)
        if answer.status == 404:
            return RegistryError(f"{reason}; check its name and its tag", status=answer.status)
        is_temporary = answer.status == 429 or answer.status >= 500
        if is_temporary:
            return RegistryError(reason, pause_s=_retry_pause_s(answer), status=answer.status)
        return RegistryError(reason, status=answer.status)

    def _push_advice(self) -> str:
        """Return what the user can do about a push that was denied."""
        if self.has_login:
            return "check the password, and that the user may write to the repository"
        return f"it needs a login: `pistage registry login {self._base.raw_authority} --push`"

    def _pull_advice(self, answer: _Answer) -> str:
        """Return what the user can do about a pull that was denied with `answer`."""
        if _REPOSITORY_IN_PATH.search(answer.url.path) and _origin_of(answer.url) != _origin_of(self._base):
            return "it needs a login, which is not sent after a redirect: name the registry that has the image"
        if self.has_login:
            return "the login may be wrong"
        return "it may need a login: `pistage registry login`"


def _is_digest(tag_or_digest: str) -> bool:
    """Tell a digest from a tag. A digest contains a colon, as in "sha256:…", and a tag never does."""
    return ":" in tag_or_digest


def _media_type_of(manifest: ImageManifest) -> str:
    """Return the media type of a manifest or index. Only OCI documents may omit theirs, so OCI is the default."""
    oci_index_type, oci_manifest_type = MANIFEST_TYPES[:2]
    default_type = oci_manifest_type if manifest.manifests is None else oci_index_type
    return manifest.media_type or default_type


def _confirms_upload(answer: _Answer, digest: str) -> bool:
    """Return whether the answer to a PUT shows that the registry has stored the manifest `digest`."""
    reported = answer.headers.get("Docker-Content-Digest")
    if reported is None:
        return answer.status == 201  # Created
    return reported == digest


def _retry_pause_s(answer: _Answer) -> float | None:
    """Return how long to wait before a retry, or None if Retry-After asks for so long that no retry is made."""
    asked = re.fullmatch(r"[0-9]{1,9}", answer.headers.get("Retry-After", ""))
    pause_s = float(asked[0]) if asked else _PAUSE_S
    return pause_s if pause_s <= _PAUSE_MAX_S else None


async def _read_body(url: URL, response: aiohttp.ClientResponse) -> bytes:
    """Read and decompress a response's body. Raises RegistryError if it exceeds `_ANSWER_BYTES_MAX`."""
    body = bytearray()
    # Object stores send a file as it was uploaded, regardless of Accept-Encoding.
    is_gzipped = response.headers.get("Content-Encoding") == "gzip"
    gzip = zlib.decompressobj(wbits=31)  # 31 selects the gzip format
    async for piece in response.content.iter_any():
        # One byte more than the limit is enough to detect a body that is too large.
        body += gzip.decompress(piece, _ANSWER_BYTES_MAX + 1) if is_gzipped else piece
        if len(body) + len(gzip.unused_data) > _ANSWER_BYTES_MAX:
            raise RegistryError(f"{url.host} sent more than {_ANSWER_BYTES_MAX // limits.MIB} MiB")
    return bytes(body)


def _origin_of(url: URL) -> str:
    return f"{url.scheme}://{url.raw_host}:{url.port}".lower()


def _challenges_in(headers: Iterable[str]) -> dict[str, dict[str, str]]:
    """Parse the first Bearer and Basic challenges. Each header may list several challenges (RFC 9110 §11.6.1).

    For example, `Bearer realm="R",scope="S"` becomes `{"bearer": {"realm": "R", "scope": "S"}}`.
    """
    challenges: dict[str, dict[str, str]] = {}
    for header in headers:
        parameters: dict[str, str] = {}
        for name, assignment, quoted, bare in _CHALLENGE_PART.findall(header):
            if assignment:
                parameters[name.lower()] = re.sub(r"\\(.)", r"\1", quoted) or bare
            else:  # a scheme starts a new challenge, and the parameters that follow are added to its dict
                parameters = {}
                challenges.setdefault(name.lower(), parameters)
    return {scheme: parameters for scheme, parameters in challenges.items() if scheme in {"bearer", "basic"}}


def _connection_error(url: URL, error: Exception) -> RegistryError:
    """Build a RegistryError for a failed connection to `url`, without the original error's text.

    aiohttp's own message is omitted, because that message may name a proxy or quote the response.
    """
    where = url.host_port_subcomponent
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return RegistryError(f"the certificate of {where} is not trusted; give the agent SSL_CERT_FILE")
        case aiohttp.ClientSSLError():
            return RegistryError(f"{where} does not support TLS; set its http:// URL in the agent's registry_mirrors")
        case aiohttp.ClientConnectorError():
            return RegistryError(f"the agent cannot connect to {where}", pause_s=_PAUSE_S)
        case TimeoutError():
            return RegistryError(f"{where} did not answer in time", pause_s=_PAUSE_S)
        case _:
            return RegistryError(f"the connection to {where} broke, or the response was not HTTP", pause_s=_PAUSE_S)


class _Download:
    """The download of one layer, which can be resumed over any number of connections."""

    def __init__(self, layer: ImageLayer, write: WriteChunk) -> None:
        self._layer = layer
        self._write = write
        self.received = 0

    async def take(self, response: aiohttp.ClientResponse) -> None:
        """Write the part of the response's body that has not been received before."""
        host = response.url.host
        size = self._layer.size
        is_partial = response.status == 206
        if is_partial and not response.headers.get("Content-Range", "").startswith(f"bytes {self.received}-"):
            raise RegistryError(f"{host} sent the wrong range of {self._layer.digest}")
        position = self.received if is_partial else 0  # a server may ignore Range
        async for piece in response.content.iter_any():
            new = piece[self.received - position :]  # skips the bytes that an earlier connection has delivered
            position += len(piece)
            if position > size:
                raise RegistryError(f"it is damaged: {host} sent more than the {size:,} bytes of {self._layer.digest}")
            if new:
                await self._write(new)
                self.received = position
        if self.received < size:
            reason = f"{host} sent {self.received:,} of the {size:,} bytes of {self._layer.digest}"
            raise RegistryError(reason, pause_s=_PAUSE_S)


class _Upload(aiohttp.Payload):
    """A streamed request body. It is read again from its source after a redirect or a challenge."""

    def __init__(self, send: SendBlob, size: int, media_type: str) -> None:
        super().__init__(None, content_type=media_type)
        self._send = send
        self._length = size
        self.source_error: Exception | None = None  # aiohttp would report it as a broken connection

    @property
    def size(self) -> int:
        return self._length

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("a blob is not text")

    async def write(self, writer: AbstractStreamWriter) -> None:
        left = self._length

        async def forward(chunk: bytes) -> None:
            nonlocal left
            left -= len(chunk)
            if left >= 0:  # excess bytes are not sent, and are reported below
                try:
                    async with asyncio.timeout(_SILENCE_MAX_S):
                        await writer.write(chunk)
                except OSError:
                    # The source may be a download from another registry. That download would mistake an OSError for
                    # a failure of its own connection, and would resume. An EOFError makes it stop.
                    raise EOFError from None

        try:
            await self._send(forward)
            if left:
                raise RegistryError("it is damaged: its manifest has the wrong size for a blob")
        except (RegistryError, OSError) as error:
            self.source_error = error
            raise


class _Request(Frozen):
    method: str = "GET"
    accepted: str = "*/*"  # the Accept header
    download: _Download | None = None
    upload: _Upload | None = None
    skips_body: bool = False  # read only the headers of a successful response
    session: aiohttp.ClientSession | None = None  # replaces the repository's own

    @property
    def successes(self) -> tuple[int, ...]:
        if self.method in {"POST", "PUT"}:
            return (200, 201, 202, 204)
        return (200, 203) if self.download is None else (200, 203, 206)  # proxies send 203


class _Answer(Frozen, kw_only=False):
    url: URL
    status: int
    headers: Mapping[str, str]
    challenges: Mapping[str, Mapping[str, str]]
    body: bytes

    @property
    def length(self) -> int:
        """Return the Content-Length, or 0 if there is none."""
        length = self.headers.get("Content-Length", "")
        return int(length) if re.fullmatch(r"[0-9]{1,18}", length) else 0


class _Access(Frozen):
    """How a request was authorized. The times are monotonic."""

    challenge: _Answer | None
    challenged_s: float  # when a challenge was last received
    anonymous_tokens: Mapping[str, str]  # Authorization headers, by origin; empty for a client with a login
    issued_s: float  # when the latest token was obtained


class _Token(Model):
    token: Annotated[str, Meta(pattern="^[!-~]*$")] = ""
    access_token: Annotated[str, Meta(pattern="^[!-~]*$")] = ""  # the field's name in OAuth 2


class _Error(Model):
    code: str
    message: str


class _Errors(Model):
    errors: Annotated[list[_Error], Meta(min_length=1)]
