"""Asks a Git provider whether a login would work, without a browser."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import aiohttp

from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.errors import PistageError
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.validation import Model

_TIMEOUT_S = 5.0
_APPLICATIONS_MAX: Final = 500


class _Discovery(Model):
    issuer: str


class _Application(ForgeItem):
    client_id: str
    redirect_uris: list[str] | None = None


class LoginProbe:
    """Tests the parts of a login. Each method returns None if the provider gives no clear answer."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge) -> None:
        self._session = session
        self._forge = forge

    async def fetch_issuer(self) -> str | None:
        """Return the URL by which the provider calls itself, such as Gitea's `ROOT_URL`."""
        if self._forge.kind is not ForgeKind.GITHUB:
            async with _best_effort():
                found = await self._http().fetch(_Discovery, "/.well-known/openid-configuration", "")
                return found.issuer.removesuffix("/")
        return None

    async def fetch_redirect_uris(self, token: str, client_id: str) -> list[str] | None:
        """Return the redirect URIs of an OAuth application in the account of a Gitea token."""
        if self._forge.kind is ForgeKind.GITEA:
            async with _best_effort():
                path = "/api/v1/user/applications/oauth2?limit=50"
                listed = await self._http().fetch_all(_Application, path, token, per_page=50, most=_APPLICATIONS_MAX)
                for application in listed:
                    if application.client_id == client_id:
                        return application.redirect_uris or []
        return None

    async def fetch_accepts(self, client_id: str, secret: str) -> bool | None:
        """Return whether Gitea accepts an OAuth client's id and secret.

        The test is a token introspection request (RFC 7662) for a made-up token. Gitea answers such a request only if
        the client authenticates correctly.
        """
        if self._forge.kind is ForgeKind.GITEA:
            headers = {"Authorization": "Basic " + b64encode(f"{client_id}:{secret}".encode()).decode()}
            async with _best_effort():
                try:
                    await self._http(headers).send("POST", "/login/oauth/introspect", "", {"token": "none"})
                except ForgeRefusalError as refusal:
                    # Gitea up to 1.22 asks for a user's Bearer token instead, whatever the client's secret is.
                    asks_for_client = refusal.challenge.lower().startswith("basic")
                    is_secret_wrong = refusal.status == 401 and asks_for_client
                    return False if is_secret_wrong else None  # any other refusal proves nothing
                return True
        return None

    def _http(self, headers: dict[str, str] | None = None) -> ForgeHttp:
        return ForgeHttp(self._session, self._forge.url, self._forge.authority, headers=headers)


@asynccontextmanager
async def _best_effort() -> AsyncIterator[None]:
    """Run the block with a timeout. If a request fails or times out, execution continues after the block."""
    with suppress(PistageError, TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            yield
