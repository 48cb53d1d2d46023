"""The requests to one repository with one login: tokens, redirects, limits and digests."""

from __future__ import annotations

import hashlib
import re
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import aiohttp
from pydantic import BaseModel, Field
from yarl import URL

from pistage.agent.runtimes.common.registry.documents import MANIFEST_TYPES, RegistryError, read_document
from pistage.config import is_loopback
from pistage.core import limits
from pistage.core.plans.plan import RegistryAuth
from pistage.core.values.text import beginning_of

_ANSWER_BYTES_MAX: Final = 4 * limits.MIB  # the largest manifest that registries are expected to take
_REDIRECTS_MAX: Final = 5
_PAUSE_S, _PAUSE_MAX_S = 0.5, 20.0
_PARAMETER: Final = re.compile(r'(?<!\w)(\w+)=(?:"([^"]*)"|([^\s,"]*))')


class ImageRepository:
    """A repository at `base`, the URL of its registry. Every failure is a RegistryError."""

    def __init__(self, session: aiohttp.ClientSession, base: URL, name: str, auth: RegistryAuth | None) -> None:
        self._session, self._base, self._name = session, base, name
        self._basic = b64encode(f"{auth.username}:{auth.password}".encode()).decode() if auth and auth.username else ""
        self._authorization = ""

    async def fetch_manifest(self, tag_or_digest: str) -> bytes:
        """A manifest or a list of them. If a digest is given, the content has it."""
        answer = await self._fetch(f"manifests/{tag_or_digest}", ", ".join(MANIFEST_TYPES))
        return _verified(answer.body, tag_or_digest) if ":" in tag_or_digest else answer.body

    async def fetch_small_blob(self, digest: str) -> bytes:
        """A blob that is no larger than a manifest can be."""
        return _verified((await self._fetch(f"blobs/{digest}", "*/*")).body, digest)

    async def _fetch(self, path: str, accepted: str) -> _Answer:
        url = self._base / "v2" / self._name / path
        answer = await self._follow(url, accepted, self._authorization)
        # A store that the registry has sent us to may not ask for the login.
        if answer.status == 401 and answer.url.origin() == url.origin():
            self._authorization = await self._authorize(answer)
            answer = await self._follow(url, accepted, self._authorization)
        if answer.status != 200:
            raise self._refusal(answer)
        return answer

    async def _authorize(self, challenge: _Answer) -> str:
        """The header that answers a challenge (RFC 9110 §11.6.1): the login itself, or a token for it."""
        scheme, _, rest = challenge.headers.get("WWW-Authenticate", "").partition(" ")
        named = {name.lower(): quoted or bare for name, quoted, bare in _PARAMETER.findall(rest)}
        basic = self._basic and f"Basic {self._basic}"
        if scheme.lower() == "basic" and basic:
            return basic
        if scheme.lower() != "bearer" or "realm" not in named:
            raise self._refusal(challenge)
        asked = {"scope": f"repository:{self._name}:pull", "service": named.get("service", "")}
        url = self._next(challenge.url, named["realm"]).update_query({key: text for key, text in asked.items() if text})
        answer = await self._follow(url, "application/json", basic)
        if answer.status != 200:
            raise self._refusal(answer)
        given = read_document(_Token, f"the token of {url.host}", answer.body)
        return f"Bearer {given.token or given.access_token}"

    async def _follow(self, first: URL, accepted: str, authorization: str) -> _Answer:
        """The answer at the end of redirects. `authorization` goes to the origin of the first URL alone."""
        url = first
        for _ in range(1 + _REDIRECTS_MAX):
            is_entitled = authorization and url.origin() == first.origin()
            answer = await self._get(
                url, {"Accept": accepted} | ({"Authorization": authorization} if is_entitled else {})
            )
            if answer.status not in {301, 302, 303, 307, 308}:
                return answer
            url = self._next(url, answer.headers.get("Location", ""))
        raise RegistryError(f"{first.host} redirects more than {_REDIRECTS_MAX} times")

    def _next(self, source: URL, text: str) -> URL:
        """A URL that an answer names. Plain HTTP only leads from a registry that speaks it to the same machine."""
        with suppress(ValueError):
            url = source.join(URL(text, encoded=True))  # stores sign their URLs as they wrote them
            host, own = url.host or "", self._base.host or ""
            is_here = host == own or (is_loopback(host) and is_loopback(own))
            is_protected = url.scheme == "https" or (url.scheme == self._base.scheme and is_here)
            if host and url.port and is_protected and url.user is None and url.password is None:
                return url
        shown = beginning_of(text.partition("?")[0], 200)
        raise RegistryError(f"{source.host} refers to {shown!r}, which is no https:// URL")

    async def _get(self, url: URL, headers: Mapping[str, str]) -> _Answer:
        body = bytearray()
        try:
            async with self._session.get(url, headers=headers, allow_redirects=False) as response:
                async for piece in response.content.iter_any():
                    body += piece
                    if len(body) > _ANSWER_BYTES_MAX:
                        raise RegistryError(f"{url.host} sent more than {_ANSWER_BYTES_MAX // limits.MIB} MiB")
                return _Answer(url=url, status=response.status, headers=response.headers, body=bytes(body))
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            raise _silence(url, error) from None

    def _refusal(self, answer: _Answer) -> RegistryError:
        reason = f"{answer.url.host} answered {answer.status}"
        with suppress(RegistryError):  # other bodies are not shown: a definition can name any server
            reason += f", {read_document(_Errors, 'the error', answer.body).errors[0].message[:2000]!r}"
        if answer.status in {401, 403}:
            advice = "the login may be wrong" if self._basic else "it may need a login: `pistage registry login`"
            return RegistryError(f"{reason}; it does not exist, or {advice}")
        if answer.status == 404:
            return RegistryError(f"{reason}; check its name and its tag")
        if answer.status != 429 and answer.status < 500:
            return RegistryError(reason)
        asked = re.fullmatch(r"[0-9]{1,9}", answer.headers.get("Retry-After", ""))
        pause_s = float(asked[0]) if asked else _PAUSE_S
        return RegistryError(reason, pause_s=pause_s if pause_s <= _PAUSE_MAX_S else None)


def digest_of(content: bytes, algorithm: str = "sha256") -> str:
    """The digest by which registries know this content."""
    return f"{algorithm}:{hashlib.new(algorithm, content).hexdigest()}"


def _verified(content: bytes, digest: str) -> bytes:
    found = digest_of(content, digest.partition(":")[0])
    if found != digest:
        raise RegistryError(f"it is damaged: what was sent for {digest} has the digest {found}")
    return content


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


@dataclass(frozen=True, slots=True, kw_only=True)
class _Answer:
    url: URL
    status: int
    headers: Mapping[str, str]
    body: bytes


class _Token(BaseModel):
    token: str = Field("", pattern="^[!-~]*$")
    access_token: str = Field("", pattern="^[!-~]*$")  # its name in OAuth 2


class _Error(BaseModel):
    code: str
    message: str


class _Errors(BaseModel):
    errors: list[_Error] = Field(min_length=1)
