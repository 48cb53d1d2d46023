"""A fake of GitHub's OAuth flow and of the three API routes that a login reads, as on GitHub Enterprise Server."""

import hashlib
import secrets
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Any

from aiohttp import web
from yarl import URL

from tests.support.forges import github_objects as objects
from tests.support.master.sso.fake_provider import CLIENT_ID, CLIENT_SECRET, FakeProvider


class FakeGitHubLogin(FakeProvider):
    """Logs in `user` immediately."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, None)
        self.user = objects.profile("Ada", id=7)
        self.lists: dict[str, list[dict[str, Any]]] = {"memberships/orgs": [], "teams": []}
        self.callback_issuer = f"{self.issuer}/login/oauth"
        self.answers = {
            "/login/oauth/authorize": self._authorize,
            "/login/oauth/access_token": self._token,
            "/api/v3/user": self._userinfo,
            **{f"/api/v3/user/{name}": self._page for name in self.lists},
        }

    def join(self, organization: str, *teams: str, state: str = "active", role: str = "member") -> None:
        owner = objects.organization(id=100 + len(self.lists["memberships/orgs"]), login=organization)
        self.lists["memberships/orgs"].append(objects.membership(state=state, role=role, organization=owner))
        self.lists["teams"] += [objects.team(slug=team, name="a display name", organization=owner) for team in teams]

    async def _authorize(self, request: web.Request) -> web.Response:
        asked, code = request.query, secrets.token_urlsafe()
        assert (asked["client_id"], asked["scope"], asked["code_challenge_method"]) == (CLIENT_ID, "read:org", "S256")
        self._codes[code] = asked
        raise web.HTTPFound(
            URL(asked["redirect_uri"]).with_query(code=code, state=asked["state"], iss=self.callback_issuer)
        )

    async def _token(self, request: web.Request) -> web.Response:
        assert request.headers["Accept"] == "application/json"  # the default is a form
        form = {key: str(value) for key, value in (await request.post()).items()}
        if (form["client_id"], form["client_secret"]) != (CLIENT_ID, CLIENT_SECRET):
            return web.json_response({"error": "incorrect_client_credentials"})
        asked = self._codes.pop(form["code"], {})
        challenge = urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest()).decode().rstrip("=")
        if (asked.get("code_challenge"), asked.get("redirect_uri")) != (challenge, form["redirect_uri"]):
            return web.json_response({"error": "bad_verification_code"})
        return web.json_response({"access_token": "for-userinfo", "token_type": "bearer", "scope": "read:org"})

    async def _page(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer for-userinfo"
        size, page = min(int(request.query.get("per_page", 30)), 100), int(request.query.get("page", 1))
        return web.json_response(self.lists[request.path.removeprefix("/api/v3/user/")][(page - 1) * size :][:size])
