"""Creates the tokens and the OAuth application of a Gitea account. Gitea requires the password for new tokens."""

from __future__ import annotations

import secrets
from base64 import b64encode
from typing import Final
from urllib.parse import quote

import aiohttp

from pistage.core.repositories.settings import Forge
from pistage.master.repositories.forges.common import ForgeUser
from pistage.master.repositories.forges.http import ForgeHttp, ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.validation import Model
from pistage.value import Hidden

#: For statuses and webhooks, comments, the account's own name, and the IDs of the organizations that can log in.
_SCOPES: Final = ("write:repository", "write:issue", "read:user", "read:organization")


class _Token(Model):
    sha1: Hidden[str]


class _Application(Model):
    client_id: str
    client_secret: Hidden[str]


class GiteaAccount:
    """A client that logs in to Gitea or Forgejo with a password. Methods raise the errors of `ForgeRepository`."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge, username: str, password: str) -> None:
        headers = {"Authorization": "Basic " + b64encode(f"{username}:{password}".encode()).decode()}
        self._http = ForgeHttp(session, f"{forge.url}/api/v1", forge.authority, headers=headers)

    async def create_tokens(self) -> ForgeCredentials:
        """Create a token for the masters, and a read-only one for checkouts."""
        try:
            login = (await self._http.fetch(ForgeUser, "/user", "")).login
        except ForgeRefusalError as refusal:
            refusal.hint = "check the URL, user name and password; with two-factor authentication, give tokens instead"
            raise
        path, name = f"/users/{quote(login, safe='')}/tokens", f"pistage-{secrets.token_hex(3)}"  # names are unique
        main = await self._http.fetch(_Token, path, "", {"name": name, "scopes": _SCOPES})
        clone = await self._http.fetch(_Token, path, "", {"name": f"{name}-clone", "scopes": ["read:repository"]})
        return ForgeCredentials(token=main.sha1, clone_token=clone.sha1)

    async def create_application(self, redirect_uri: str) -> tuple[str, str]:
        """Register an OAuth application, and return its client ID and secret."""
        asked = {"name": "Pistage", "redirect_uris": [redirect_uri], "confidential_client": True}
        made = await self._http.fetch(_Application, "/user/applications/oauth2", "", asked)
        return made.client_id, made.client_secret
