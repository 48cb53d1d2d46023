"""The documents that an OIDC provider returns (discovery, keys, tokens), and a cache that rate limits fetching them."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final

from msgspec import Meta

from pistage.errors import PistageError
from pistage.validation import Model
from pistage.value import Hidden

_PAUSE_S: Final = 1.0  # minimum interval between fetches of a document; callers that need a newer copy wait
_KEYS_MAX: Final = 100


class ProviderMetadata(Model):
    """The fields of /.well-known/openid-configuration that a login needs (OpenID Connect Discovery 1.0, section 3)."""

    issuer: str
    authorization_endpoint: Annotated[str, Meta(max_length=2_000)]
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    end_session_endpoint: str | None = None  # OpenID Connect RP-Initiated Logout 1.0, section 2.1
    token_endpoint_auth_methods_supported: tuple[str, ...] | None = None


class ProviderKeys(Model):
    """A JWK Set (RFC 7517, section 5)."""

    keys: Annotated[tuple[dict[str, Any], ...], Meta(max_length=_KEYS_MAX)]


class ProviderTokens(Model):
    """The response of the token endpoint (OpenID Connect Core 1.0, section 3.1.3.3)."""

    id_token: Hidden[str]
    access_token: Hidden[Annotated[str, Meta(pattern=r"^[ -~]+$")]]


class CachedDocument[Content]:
    """A cached copy of one of the provider's documents. Concurrent callers share one request, including its failure."""

    def __init__(self, fetch: Callable[[], Awaitable[Content]]) -> None:
        self._fetch = fetch
        self._lock = asyncio.Lock()
        self._tried_s = -math.inf  # when the last fetch began; before the first fetch, that is infinitely long ago
        self._copy: tuple[float, Content] | None = None  # with the time of the request
        self._failure: tuple[float, PistageError] | None = None  # with the time of the failure

    async def get(self, oldest_s: float) -> Content:
        """Return the identity provider's document, fetching it unless the cached copy is recent enough.

        The cached copy is used if it was fetched at or after `oldest_s` (monotonic seconds). Raises PistageError if the
        fetch fails.
        """
        asked_s = time.monotonic()
        if (content := self._copy_since(oldest_s)) is not None:
            return content
        async with self._lock:
            if (content := self._copy_since(oldest_s)) is not None:
                return content
            if self._failure is not None:
                failed_s, failure = self._failure
                if failed_s >= asked_s:  # that request failed while this caller waited for the lock
                    raise PistageError(failure.code, failure.message, hint=failure.hint)
            return await self._refresh()

    async def _refresh(self) -> Content:
        """Fetch the document as soon as the rate limit allows, and record the copy or the failure. Hold the lock."""
        allowed_at_s = self._tried_s + _PAUSE_S
        await asyncio.sleep(max(0.0, allowed_at_s - time.monotonic()))
        self._tried_s = time.monotonic()
        try:
            content = await self._fetch()
        except PistageError as error:
            self._failure = (time.monotonic(), error)
            raise
        self._copy = (self._tried_s, content)
        return content

    def _copy_since(self, oldest_s: float) -> Content | None:
        if self._copy is None:
            return None
        requested_s, content = self._copy
        return content if requested_s >= oldest_s else None
