"""A fake GitHub with a private CA, logins by team, and tokens that stop working when they expire."""

import ssl
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.support.forges import github_objects as objects
from tests.support.forges.organizations import GitHubOrganizations
from tests.support.forges.site import READER, TOKEN
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.year.certificates import DatedAuthority, moved_now

ORGANIZATION = "shop"


class AgingGitHub(GitHubOrganizations):
    """`teams` maps each member of the organization to their teams. `at_keyboard` is who logs in next."""

    def __init__(self, root: Path, session: aiohttp.ClientSession) -> None:
        super().__init__(root, session)
        self.teams: dict[str, tuple[str, ...]] = {}
        self.at_keyboard = ""
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._login = FakeGitHubLogin(root.parent)
        self._tokens: dict[str, tuple[str, datetime]] = {}  # what each token stands for, and when it expires

    def renew_authority(self, days: int) -> None:
        """Serve a certificate of a new CA."""
        self.authority = DatedAuthority(f"Shop CA {next(self.ids)}", moved_now() + timedelta(days=days))
        self.authority.issue().configure_cert(self.tls)

    def issue_tokens(self, days: int) -> dict[str, str]:
        """Return a new token and clone token, as the fields of a request that adds this provider."""
        self.tokens_end = moved_now() + timedelta(days=days)
        issued = {"token": f"ghp_{next(self.ids)}", "clone_token": f"ghp_{next(self.ids)}"}
        self._tokens[issued["token"]] = (TOKEN, self.tokens_end)
        self._tokens[issued["clone_token"]] = (READER, self.tokens_end)
        return issued

    def may_clone(self, path: str, password: str) -> bool:
        return bool(self._meaning_of(password))

    async def answer(self, request: web.Request) -> web.Response:
        is_of_user = request.headers.get("Authorization") == "Bearer for-userinfo"
        if not (is_of_user or request.path.startswith("/login/")):
            return await super().answer(request)
        self._describe_user()
        return await self._login.answers[request.path](request)

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        if meaning := self._meaning_of(token):
            self.expiries[meaning] = self._tokens[token][1]
        match request.path.removeprefix("/api/v3/").split("/"):
            case ["orgs", name, *_] if meaning and name == ORGANIZATION:
                return web.json_response(self._owner(name))
        return await super().answer_api(request, meaning)

    async def _answer_repository(self, request: web.Request, kept: Any, below: list[str], **who: bool) -> web.Response:
        if (request.method, below) != ("GET", []):
            return await super()._answer_repository(request, kept, below, **who)
        rights = dict.fromkeys(("admin", "push", "pull"), True)
        owner = objects.user(**self.owner_of(kept))
        return web.json_response(objects.repository(kept.path, id=kept.id, permissions=rights, owner=owner))

    def _meaning_of(self, token: str) -> str:
        meaning, ends = self._tokens.get(token, ("", moved_now()))
        return meaning if moved_now() < ends else ""

    def _owner(self, name: str) -> dict[str, Any]:
        return objects.organization(id=_id_of(name), login=name)

    def _describe_user(self) -> None:
        login = self._login
        login.callback_issuer = f"{self.url}/login/oauth"
        login.user = objects.profile(self.at_keyboard, id=_id_of(self.at_keyboard))
        login.lists = {"memberships/orgs": [], "teams": []}
        if self.at_keyboard in self.teams:
            login.join(ORGANIZATION, *self.teams[self.at_keyboard])


@asynccontextmanager
async def an_aging_github(root: Path, *, trusts: ssl.SSLContext, authority_days: int) -> AsyncIterator[AgingGitHub]:
    """Serve the provider with HTTPS on loopback. Its webhooks verify the receiver with `trusts`."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=trusts, force_close=True)) as session:
        github = AgingGitHub(root, session)
        github.renew_authority(authority_days)
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", github.answer)
        server = TestServer(application)
        await server.start_server(ssl=github.tls)
        try:
            github.url = str(server.make_url("")).rstrip("/")
            yield github
        finally:
            await server.close()


def _id_of(name: str) -> int:
    return zlib.crc32(name.encode())
