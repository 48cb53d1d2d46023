"""The requests to one repository with one login: tokens, redirects, limits and digests."""

from __future__ import annotations

import asyncio
import re
import zlib
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from string import punctuation
from typing import Annotated, Final
from urllib.parse import quote

import aiohttp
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
from pistage.config.addresses import is_loopback
from pistage.core import limits
from pistage.core.plans.plan import RegistryAuth
from pistage.core.values.text import beginning_of
from pistage.errors import PistageError
from pistage.validation import InvalidValueError, Model
from pistage.value import Frozen

_ANSWER_BYTES_MAX: Final = 4 * limits.MIB  # the largest manifest that registries are expected to take
_MANIFESTS: Final = ", ".join(MANIFEST_TYPES)
_REDIRECTS_MAX: Final = 10
_CHALLENGES_MAX: Final = 4  # that are answered for one request, each of another origin
_RESUMES_MAX: Final = 4  # in a row that bring no byte
_SILENCE_MAX_S: Final = 60.0
_PAUSE_S, _PAUSE_MAX_S = 0.5, 20.0
#: A parameter of a challenge, or without a value the scheme that begins one.
_CHALLENGE_PART: Final = re.compile(r'([^\s,="]+)(\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"]*)))?')
_REPOSITORY_IN_PATH: Final = re.compile(r"/v2/(.+)/(?:manifests|blobs)/[^/]+")

#: Takes the next piece of a blob. It may not raise OSError, which would count as a broken connection.
WritePiece = Callable[[bytes], Awaitable[None]]


class ImageRepository:
    """A repository at `base`, the URL of its registry. Every failure is a RegistryError.

    The login answers only challenges of that origin. Another one, reached by a redirect, gets an anonymous token.
    """

    def __init__(self, session: aiohttp.ClientSession, base: URL, name: str, auth: RegistryAuth | None) -> None:
        self._session, self._base, self._name = session, base, name
        self._basic = b64encode(f"{auth.username}:{auth.password}".encode()).decode() if auth and auth.username else ""
        self._authorizations: dict[str, str] = {}  # headers, by the origins that have asked for them

    @property
    def origin(self) -> str:
        """The registry that answers."""
        return str(self._base)

    async def fetch_manifest(self, tag_or_digest: str) -> bytes:
        """A manifest or a list of them. If a digest is given, the content has it."""
        answer = await self._fetch(f"manifests/{tag_or_digest}", _Request(accepted=_MANIFESTS))
        return verified(answer.body, tag_or_digest) if ":" in tag_or_digest else answer.body

    async def fetch_digest(self, tag_or_digest: str, known: str, on_moved: Callable[[], None]) -> str:
        """Resolve a name. If its digest is still `known`, that takes a HEAD request, which rate limits do not count.

        Call `on_moved` as soon as the registry has reported another digest.
        """
        try:
            head = await self._fetch(f"manifests/{tag_or_digest}", _Request(method="HEAD", accepted=_MANIFESTS))
            if (digest := head.headers.get("Docker-Content-Digest")) == known:
                return known
            if digest:
                on_moved()
        except RegistryError as error:
            if error.status not in {400, 401, 403, 404, 405, 501}:  # GET may be supported, or explain the refusal
                raise
        manifest = await self.fetch_manifest(tag_or_digest)
        read_document(ImageManifest, "its manifest", manifest)
        return tag_or_digest if ":" in tag_or_digest else digest_of(manifest)

    async def fetch_small_blob(self, digest: str) -> bytes:
        """A blob that is no larger than a manifest can be."""
        return verified((await self._fetch(f"blobs/{digest}", _Request())).body, digest)

    async def fetch_size(self, digest: str) -> int:
        """The size of a blob, for manifests that leave it out; 0 if the registry does so too."""
        length = (await self._fetch(f"blobs/{digest}", _Request(method="HEAD"))).headers.get("Content-Length", "")
        return int(length) if re.fullmatch(r"[0-9]{1,18}", length) else 0

    async def offers(self, layer: ImageLayer) -> bool:
        """Whether the registry says that it would send this layer to this login."""
        try:
            await self._fetch(f"blobs/{layer.digest}", _Request(method="HEAD"))
        except RegistryError:
            return False
        return True

    async def send(self, layer: ImageLayer, write: WritePiece) -> None:
        """Give `write` exactly the layer's number of bytes, resuming where a connection broke. It checks the digest."""
        download, failures = _Download(layer, write), 0
        while download.received < layer.size:
            before = download.received
            try:
                await self._fetch(f"blobs/{layer.digest}", _Request(download=download))
            except RegistryError as error:
                failures = 0 if download.received > before else failures + 1
                if error.pause_s is None or failures > _RESUMES_MAX:
                    raise
                await asyncio.sleep(error.pause_s * failures)

    async def _fetch(self, path: str, request: _Request) -> _Answer:
        url = self._base / "v2" / self._name / path
        answer, answered = await self._follow(url, request, self._authorizations), set[str]()
        while answer.status not in request.successes:  # there may be no token yet, or it has expired
            challenge = await self._challenge_behind(answer)
            if challenge is None or (origin := _origin_of(challenge.url)) in answered:
                raise self._refusal(answer)
            answered.add(origin)
            if len(answered) > _CHALLENGES_MAX or not (authorization := await self._authorize(challenge)):
                raise self._refusal(answer)
            self._authorizations[origin] = authorization
            answer = await self._follow(url, request, self._authorizations)
        return answer

    async def _challenge_behind(self, refusal: _Answer) -> _Answer | None:
        """The answer that says how to log in. Some registries say it only at `/v2/`, where Docker always asks first."""
        if refusal.status == 401 and refusal.challenges:
            return refusal
        if refusal.status in {401, 403, 404} and not self._authorizations:
            with suppress(RegistryError):
                answer = await self._follow(self._base / "v2/", _Request(), {})
                return answer if answer.status == 401 else None
        return None

    async def _authorize(self, challenge: _Answer) -> str:
        """The header that answers a challenge: a token, or else the login itself; "" if there is none."""
        is_own = _origin_of(challenge.url) == _origin_of(self._base)
        basic = f"Basic {self._basic}" if self._basic and is_own else ""
        named = challenge.challenges.get("bearer", {})
        if "realm" not in named:
            return basic if "basic" in challenge.challenges else ""
        moved = _REPOSITORY_IN_PATH.search(challenge.url.path)  # a redirect may lead to another name
        scopes = dict.fromkeys([f"repository:{moved[1] if moved else self._name}:pull"])
        scopes |= dict.fromkeys(named.get("scope", "").split() if moved else ())
        asked = {"scope": list(scopes), "service": named.get("service", "")}
        url = self._next(challenge.url, named["realm"]).update_query({key: text for key, text in asked.items() if text})
        answer = await self._follow(url, _Request(accepted="application/json"), {_origin_of(url): basic})
        if not 200 <= answer.status < 300:
            raise self._refusal(answer)
        given = read_document(_Token, f"the token of {url.host}", answer.body)
        return f"Bearer {given.access_token or given.token}"

    async def _follow(self, first: URL, request: _Request, authorizations: Mapping[str, str]) -> _Answer:
        """The answer at the end of redirects. Each of `authorizations` goes to its own origin alone."""
        url = first
        for _ in range(1 + _REDIRECTS_MAX):
            authorization = authorizations.get(_origin_of(url))
            answer = await self._ask(url, request, {"Authorization": authorization} if authorization else {})
            if answer.status not in {301, 302, 303, 307, 308}:
                return answer
            url = self._next(url, answer.headers.get("Location", ""))
        raise RegistryError(f"{first.host} redirects more than {_REDIRECTS_MAX} times")

    def _next(self, source: URL, text: str) -> URL:
        """A URL that an answer names. Plain HTTP only leads from a registry that speaks it to the same machine."""
        with suppress(ValueError):
            url = source.join(URL(quote(text, punctuation), encoded=True))  # stores sign their URLs as they wrote them
            host, own = url.host or "", self._base.host or ""
            is_here = host == own or (is_loopback(host) and is_loopback(own))
            is_protected = url.scheme == "https" or (url.scheme == self._base.scheme and is_here)
            if host and url.port and is_protected and url.user is None and url.password is None:
                return url
        shown = beginning_of(text.partition("?")[0], 200)
        raise RegistryError(f"{source.host} refers to {shown!r}, which is not an https:// URL")

    async def _ask(self, url: URL, request: _Request, headers: dict[str, str]) -> _Answer:
        body, download, timeout = bytearray(), request.download, self._session.timeout
        headers["Accept"] = request.accepted
        if download is not None:
            timeout = aiohttp.ClientTimeout(connect=_SILENCE_MAX_S, sock_read=_SILENCE_MAX_S)
            headers |= {"Range": f"bytes={download.received}-"} if download.received else {}
        try:
            async with self._session.request(
                request.method, url, headers=headers, allow_redirects=False, timeout=timeout
            ) as response:
                if download is not None and response.status in request.successes:
                    await download.take(response)
                # Object stores send a file as it was uploaded, whatever encoding is accepted.
                is_packed, gzip = response.headers.get("Content-Encoding") == "gzip", zlib.decompressobj(wbits=31)
                async for piece in response.content.iter_any():
                    body += gzip.decompress(piece, _ANSWER_BYTES_MAX + 1) if is_packed else piece
                    if len(body) + len(gzip.unused_data) > _ANSWER_BYTES_MAX:
                        raise RegistryError(f"{url.host} sent more than {_ANSWER_BYTES_MAX // limits.MIB} MiB")
                challenges = _challenges_in(response.headers.getall("WWW-Authenticate", ()))
                return _Answer(url, response.status, response.headers, challenges, bytes(body))
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError, zlib.error) as error:
            raise _silence(url, error) from None
        except PistageError as error:  # about a proxy
            raise RegistryError(str(error)) from None

    def _refusal(self, answer: _Answer) -> RegistryError:
        reason = f"{answer.url.host} answered {answer.status}"
        with suppress(InvalidValueError):  # other bodies are not shown: a definition can name any server
            reason += f", {_Errors.model_validate_json(answer.body).errors[0].message[:2000]!r}"
        if answer.status in {401, 403}:
            advice = "the login may be wrong" if self._basic else "it may need a login: `pistage registry login`"
            if _REPOSITORY_IN_PATH.search(answer.url.path) and _origin_of(answer.url) != _origin_of(self._base):
                advice = "it needs a login, which follows no redirect: name the image by the registry that has it"
            return RegistryError(f"{reason}; it does not exist, or {advice}", status=answer.status)
        if answer.status == 404:
            return RegistryError(f"{reason}; check its name and its tag", status=answer.status)
        if answer.status != 429 and answer.status < 500:
            return RegistryError(reason, status=answer.status)
        asked = re.fullmatch(r"[0-9]{1,9}", answer.headers.get("Retry-After", ""))
        pause_s = float(asked[0]) if asked else _PAUSE_S
        return RegistryError(reason, pause_s=pause_s if pause_s <= _PAUSE_MAX_S else None, status=answer.status)


def _origin_of(url: URL) -> str:
    return f"{url.scheme}://{url.raw_host}:{url.port}".lower()


def _challenges_in(headers: Iterable[str]) -> dict[str, dict[str, str]]:
    """The parameters of the first Bearer and Basic challenge. Each header is a list of them (RFC 9110 §11.6.1)."""
    challenges: dict[str, dict[str, str]] = {}
    for header in headers:
        named: dict[str, str] = {}
        for name, assignment, quoted, bare in _CHALLENGE_PART.findall(header):
            if assignment:
                named[name.lower()] = re.sub(r"\\(.)", r"\1", quoted) or bare
            else:
                named = {}
                challenges.setdefault(name.lower(), named)
    return {scheme: named for scheme, named in challenges.items() if scheme in {"bearer", "basic"}}


def _silence(url: URL, error: Exception) -> RegistryError:
    """aiohttp's own texts may name a proxy, or quote the answer."""
    where = url.host_port_subcomponent
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return RegistryError(f"the certificate of {where} is not trusted; give the agent SSL_CERT_FILE")
        case aiohttp.ClientSSLError():
            return RegistryError(f"{where} speaks no TLS; name its http:// URL in the agent's registry_mirrors")
        case aiohttp.ClientConnectorError():
            return RegistryError(f"the agent cannot connect to {where}", pause_s=_PAUSE_S)
        case TimeoutError():
            return RegistryError(f"{where} did not answer in time", pause_s=_PAUSE_S)
        case _:
            return RegistryError(f"the connection to {where} broke, or what came was no HTTP", pause_s=_PAUSE_S)


class _Download:
    """A layer on its way, over any number of connections."""

    def __init__(self, layer: ImageLayer, write: WritePiece) -> None:
        self._layer, self._write = layer, write
        self.received = 0

    async def take(self, response: aiohttp.ClientResponse) -> None:
        host, size = response.url.host, self._layer.size
        is_partial = response.status == 206
        if is_partial and not response.headers.get("Content-Range", "").startswith(f"bytes {self.received}-"):
            raise RegistryError(f"{host} sent another part of {self._layer.digest} than was asked for")
        position = self.received if is_partial else 0  # a server may ignore Range
        async for piece in response.content.iter_any():
            new = piece[self.received - position :]
            position += len(piece)
            if position > size:
                raise RegistryError(f"it is damaged: {host} sent more than the {size:,} bytes of {self._layer.digest}")
            if new:
                await self._write(new)
                self.received = position
        if self.received < size:
            reason = f"{host} sent {self.received:,} of the {size:,} bytes of {self._layer.digest}"
            raise RegistryError(reason, pause_s=_PAUSE_S)


class _Request(Frozen):
    method: str = "GET"
    accepted: str = "*/*"
    download: _Download | None = None

    @property
    def successes(self) -> tuple[int, ...]:
        return (200, 203) if self.download is None else (200, 203, 206)  # 203 is from a proxy


class _Answer(Frozen, kw_only=False):
    url: URL
    status: int
    headers: Mapping[str, str]
    challenges: Mapping[str, Mapping[str, str]]
    body: bytes


class _Token(Model):
    token: Annotated[str, Meta(pattern="^[!-~]*$")] = ""
    access_token: Annotated[str, Meta(pattern="^[!-~]*$")] = ""  # its name in OAuth 2


class _Error(Model):
    code: str
    message: str


class _Errors(Model):
    errors: Annotated[list[_Error], Meta(min_length=1)]
