"""Creates the tokens and the OAuth application of a Gitea account. Gitea requires the password for new tokens."""

from __future__ import annotations

import secrets
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final
from urllib.parse import quote

import aiohttp

from pistage.core.repositories.settings import Forge
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.repositories.forges.common import ForgeUser
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.validation import Model
from pistage.value import Hidden

#: For statuses and webhooks, comments, the account's own name, and the IDs of the organizations that can log in.
_SCOPES: Final = ("write:repository", "write:issue", "read:user", "read:organization")


class _Token(Model):
    sha1: Hidden[str]


class _Application(ForgeItem):
    client_id: str
    client_secret: Hidden[str]


class GiteaAccount:
    """A client that logs in to Gitea or Forgejo with a password. Methods raise the errors of `ForgeRepository`."""

    def __init__(self, session: aiohttp.ClientSession, forge: Forge, username: str, password: str) -> None:
        headers = {"Authorization": "Basic " + b64encode(f"{username}:{password}".encode()).decode()}
        # Every request authenticates with this header, and therefore passes "" as its token.
        self._http = ForgeHttp(session, f"{forge.url}/api/v1", forge.authority, headers=headers)
        self._created: dict[str, str] = {}  # the name of each token and application, by its API path
        self.token_names: list[str] = []  # of the tokens that `create_tokens` has created

    async def create_tokens(self) -> ForgeCredentials:
        """Create a token for the masters, and a read-only one for checkouts."""
        try:
            login = (await self._http.fetch(ForgeUser, "/user", "")).login
        except ForgeRefusalError as refusal:
            refusal.hint = "check the URL, user name and password; with two-factor authentication, give tokens instead"
            raise
        path = f"/users/{quote(login, safe='')}/tokens"
        name = f"pistage-{secrets.token_hex(3)}"  # names are unique
        token = await self._create_token(path, name, _SCOPES)
        clone_token = await self._create_token(path, f"{name}-clone", ("read:repository",))
        return ForgeCredentials(token=token, clone_token=clone_token)

    async def create_application(self, redirect_uri: str) -> tuple[str, str]:
        """Register an OAuth application, and return its client ID and secret."""
        asked = {"name": "Pistage", "redirect_uris": [redirect_uri], "confidential_client": True}
        made = await self._http.fetch(_Application, "/user/applications/oauth2", "", asked)
        self._created[f"/user/applications/oauth2/{made.id}"] = "the OAuth application Pistage"
        return made.client_id, made.client_secret

    @asynccontextmanager
    async def undoing_on_error(self) -> AsyncIterator[None]:
        """Delete what the block has created if it raises PistageError. The error's hint names whatever remains."""
        try:
            yield
        except PistageError as error:
            if error.code not in TRANSIENT_CODES:  # otherwise, the cluster may have stored the tokens
                with suppress(PistageError):
                    for path in list(self._created):
                        await self._http.send("DELETE", path, "")
                        del self._created[path]
            if self._created:
                left = f"unless the provider was saved, delete at Gitea: {', '.join(self._created.values())}"
                error.hint = f"{error.hint}; {left}" if error.hint else left
            raise

    async def _create_token(self, path: str, name: str, scopes: tuple[str, ...]) -> str:
        """Create a token, record it for `undoing_on_error`, and return its secret."""
        made = await self._http.fetch(_Token, path, "", {"name": name, "scopes": scopes})
        self._created[f"{path}/{name}"] = f"the token {name}"
        self.token_names.append(name)
        return made.sha1
