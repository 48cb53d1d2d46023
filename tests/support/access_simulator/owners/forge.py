"""Adds OAuth logins, organizations and mirrors to the simulator's GitHub."""

from __future__ import annotations

from typing import Any

from aiohttp import web
from yarl import URL

from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.owners.ground_truth import ORGANIZATION, Member
from tests.support.forges import github_objects as objects

_USER_TOKEN = "token-of-a-login"


class Organizations:
    """Answers for the fake GitHub `forge`. A login is that of `visitor`."""

    def __init__(self, forge: ExploredForge) -> None:
        self._forge = forge
        self.visitor: Member | None = None
        self.organization_id = 1
        self.mirrors: set[str] = set()
        for one in forge.by_path.values():
            one.interfere = self._answer_api
        forge.interfere_with_git = self._answer_login

    async def _answer_login(self, request: web.Request) -> web.Response | None:
        if request.path == "/login/oauth/authorize":
            back = URL(request.query["redirect_uri"]).with_query(code="a-code", state=request.query["state"])
            return web.Response(status=302, headers={"Location": str(back)})
        if request.path == "/login/oauth/access_token":
            return web.json_response({"access_token": _USER_TOKEN})
        return None

    async def _answer_api(self, request: web.Request) -> web.Response | None:
        path = request.path.removeprefix("/api/v3/")
        if request.headers.get("Authorization") == f"Bearer {_USER_TOKEN}":
            return web.json_response(self._about_visitor()[path])
        if path.startswith(f"orgs/{ORGANIZATION}"):
            return web.json_response({"id": self.organization_id})
        if repository := self._forge.by_path.get(path.removeprefix("repos/")):
            return web.json_response(self._about_repository(repository))
        return None

    def _about_visitor(self) -> dict[str, Any]:
        assert self.visitor is not None
        organization = {"id": self.organization_id, "login": ORGANIZATION}
        teams = [self.visitor.team] if self.visitor.team else []
        return {
            "user": {"id": self.visitor.account_id, "login": self.visitor.name},
            "user/memberships/orgs": [{"state": "active", "role": "member", "organization": organization}] * len(teams),
            "user/teams": [{"slug": team, "organization": organization} for team in teams],
        }

    def _about_repository(self, repository: ExploredForge) -> dict[str, Any]:
        about = objects.repository(repository.path, id=repository.id, mirror=repository.path in self.mirrors)
        if repository.path.startswith(f"{ORGANIZATION}/"):
            about["owner"] = objects.user(ORGANIZATION, id=self.organization_id)
        return about | {"permissions": {"admin": True, "push": True, "pull": True}}
