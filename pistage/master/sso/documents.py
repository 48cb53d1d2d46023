"""What a provider publishes, and a cache that asks for it at a bounded rate."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final, Generic, TypeVar

from msgspec import Meta

from pistage.errors import PistageError
from pistage.validation import Model
from pistage.value import Hidden

_PAUSE_S: Final = 1.0  # between two requests for the same document; who needs a newer one waits
_KEYS_MAX: Final = 100

Content = TypeVar("Content")


class ProviderMetadata(Model):
    """The parts of /.well-known/openid-configuration that a login needs (OpenID Connect Discovery 1.0, section 3)."""

    issuer: str
    authorization_endpoint: Annotated[str, Meta(max_length=2_000)]
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] | None = None


class ProviderKeys(Model):
    """A JWK Set (RFC 7517, section 5)."""

    keys: Annotated[tuple[dict[str, Any], ...], Meta(max_length=_KEYS_MAX)]


class ProviderTokens(Model):
    """The answer of the token endpoint (OpenID Connect Core 1.0, section 3.1.3.3)."""

    id_token: Hidden[str]
    access_token: Hidden[Annotated[str, Meta(pattern=r"^[ -~]+$")]]


class CachedDocument(Generic[Content]):
    """The newest copy of a document. Callers that wait together share one request, and its failure."""

    def __init__(self, fetch: Callable[[], Awaitable[Content]]) -> None:
        self._fetch = fetch
        self._lock = asyncio.Lock()
        self._tried_s = -math.inf
        self._copy: tuple[float, Content] | None = None  # with the time at which it was asked for
        self._failure: tuple[float, PistageError] | None = None  # with the time at which it came

    async def get(self, oldest_s: float) -> Content:
        """A copy that was fetched since this monotonic time. Raises the PistageError of the request."""
        asked_s = time.monotonic()
        if (content := self._copy_since(oldest_s)) is not None:
            return content
        async with self._lock:
            if (content := self._copy_since(oldest_s)) is not None:
                return content
            if self._failure is not None and self._failure[0] >= asked_s:
                error = self._failure[1]
                raise PistageError(error.code, error.message, hint=error.hint)
            await asyncio.sleep(max(0.0, self._tried_s + _PAUSE_S - time.monotonic()))
            self._tried_s = time.monotonic()
            try:
                self._copy = (self._tried_s, await self._fetch())
            except PistageError as error:
                self._failure = (time.monotonic(), error)
                raise
            return self._copy[1]

    def _copy_since(self, oldest_s: float) -> Content | None:
        return self._copy[1] if self._copy is not None and self._copy[0] >= oldest_s else None
