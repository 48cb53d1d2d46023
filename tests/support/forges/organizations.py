"""Fake providers that also list their repositories, and a GitHub that creates an App from a manifest."""

import json
import time
import zlib
from datetime import UTC, datetime
from html.parser import HTMLParser
from typing import Any

from aiohttp import web
from yarl import URL

from tests.support.forges import github_objects as objects
from tests.support.forges.github import APP_ID, FakeGitHub, body_of_app, refusal
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.site import READER, TOKEN, FakeForge, Kept, Moved, page_of
from tests.support.master.fakes import Api

HOOK_SECRET, APP_ROUTE = "the-secret-of-the-app", "/api/v1/github-app"


class _Listing(FakeForge):
    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.flags: dict[str, dict[str, bool]] = {}  # such as `archived`, by path
        self.owner_ids: dict[str, int] = {}  # of accounts that have taken another's name

    def owner_of(self, kept: Kept) -> dict[str, Any]:
        login = kept.path.rpartition("/")[0]
        return {"id": self.owner_ids.get(login, zlib.crc32(login.encode())), "login": login}

    def listed(self, path_key: str, owner_key: str) -> list[dict[str, Any]]:
        return [
            {"id": one.id, path_key: path, owner_key: self.owner_of(one)} | self.flags.get(path, {})
            for path, one in self.repositories.items()
        ]


class GitLabGroups(_Listing, FakeGitLab):
    is_fine_grained = False  # whether its tokens are

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        if request.path == "/api/v4/projects" and token == TOKEN:
            assert request.query["membership"] == "true"
            return page_of(request, self.listed("path_with_namespace", "namespace"), 20)
        if request.path.startswith("/api/v4/groups/") and token == TOKEN:
            is_known = request.path.removeprefix("/api/v4/groups/") in {"shop", "shop/developers"}
            return web.json_response({"id": 5}, status=200 if is_known else 404)
        if request.path == "/api/v4/personal_access_tokens/self" and token in {TOKEN, READER}:
            scope = "read_repository" if token == READER else "api" if self.may_write else "read_api"
            return web.json_response({"id": 4, "scopes": ["granular" if self.is_fine_grained else scope]})
        return await super().answer_api(request, token)


class GitHubOrganizations(_Listing, FakeGitHub):
    """Its pages need no login, and confirm at once. The App has only the permissions and events of its manifest."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.manifest: dict[str, Any] = {}
        self.codes: set[str] = set()
        self.deliveries: list[dict[str, Any]] = []

    async def answer(self, request: web.Request) -> web.Response:
        if (request.method, request.path) == ("POST", "/organizations/shop/settings/apps/new"):
            self.manifest, code = json.loads(str((await request.post())["manifest"])), f"code{next(self.ids)}"
            self.granted = dict(self.manifest["default_permissions"])
            self.codes.add(code)
            raise web.HTTPFound(f"{self.manifest['redirect_url']}?code={code}&state={request.query['state']}")
        if request.path == "/github-apps/pistage/installations/new":
            await self.tell_app("installation", {"action": "created"})
            raise web.HTTPFound(URL(self.manifest["setup_url"]).update_query(installation_id=7, setup_action="install"))
        return await super().answer(request)

    async def tell(self, kept: Kept, event: str, moved: Moved | None = None) -> list[int]:
        if event in self.manifest.get("default_events", ()):
            about = {"repository": objects.repository(kept.path, id=kept.id)}
            await self.tell_app(event, about | self.payload_of(kept, event, moved))
        return await super().tell(kept, event, moved)

    async def tell_app(self, event: str, payload: object, secret: str = HOOK_SECRET) -> int:
        status = await self.deliver(self.manifest["hook_attributes"]["url"], payload, {"X-GitHub-Event": event}, secret)
        outcome = {"status_code": status, "status": "OK" if status == 202 else "failed to connect to host"}
        at = datetime.fromtimestamp(int(time.time()), UTC).isoformat()
        self.deliveries.insert(0, objects.delivery(id=next(self.ids), delivered_at=at, event=event) | outcome)
        return status

    async def answer_api(self, request: web.Request, token: str) -> web.Response:
        match request.path.removeprefix("/api/v3/").split("/"):
            case ["app-manifests", code, "conversions"]:
                return (
                    self._convert(code) if "Authorization" not in request.headers else refusal(401, "Bad credentials")
                )
            case ["orgs", "shop", "installation"]:
                return await self._answer_version(request, token, ["app", "installations", "7"])
            case ["orgs", "shop", "teams", "developers"] if self.is_valid(token):
                assert "members" in self.issued[token]["permissions"]
                shop = objects.organization(id=objects.user("shop")["id"], login="shop")
                return web.json_response(objects.team(slug="developers", name="Developers", organization=shop))
            case ["user", "repos"] if token == TOKEN:
                return page_of(request, self._repositories(), 30)
            case ["installation", "repositories"] if self.is_valid(token):
                own = [one for one in self._repositories() if self._is_for(token, one["full_name"], "metadata")]
                page = json.loads(page_of(request, own, 30).text)
                return web.json_response({"total_count": len(own), "repositories": page})
        return await super().answer_api(request, token)

    async def _answer_app(self, request: web.Request, parts: list[str]) -> web.Response:
        if parts == ["app", "installations"]:
            suspended = self.shown_installation("lab", id=8, suspended_at="2026-01-01T00:00:00Z")
            return page_of(request, [self.shown_installation("shop"), suspended], 30)
        if parts == ["app", "installations", "7"]:
            return web.json_response(self.shown_installation("shop"))
        if (request.method, parts) == ("PATCH", ["app", "hook", "config"]):
            self.manifest["hook_attributes"]["url"] = (await request.json())["url"]
            return web.json_response(self.manifest["hook_attributes"])
        if parts == ["app", "hook", "deliveries"]:
            return web.json_response(self.deliveries[:30])
        return await super()._answer_app(request, parts)

    def _repositories(self) -> list[dict[str, Any]]:
        listed = self.listed("full_name", "owner")
        return [objects.repository(**one | {"owner": objects.user(**one["owner"])}) for one in listed]

    def _convert(self, code: str) -> web.Response:
        if code not in self.codes:
            return refusal(404, "Not Found")
        self.codes.remove(code)
        app = {"id": int(APP_ID), "html_url": f"{self.url}/github-apps/pistage", "client_id": "Iv1.pistage"}
        keys = {"pem": body_of_app(self.url)["app_key"], "client_secret": "of-logins", "webhook_secret": HOOK_SECRET}
        return web.json_response(
            objects.app(permissions=self.granted, owner=objects.user("shop")) | app | keys, status=201
        )


class _Form(HTMLParser):
    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in {"form", "input"}:
            setattr(self, tag, dict(attrs))


async def confirm_manifest(api: Api, github: GitHubOrganizations, query: str = "", headers: Any = None, **body: Any):
    """Begin an App, submit its form as a browser would, and return the query with which GitHub redirects."""
    body = {"name": "git", "url": github.url, "organization": "shop"} | body
    status, refused = await api.call("POST", APP_ROUTE + query, json=body, headers=headers or {})
    assert status == 204, refused
    (page := _Form()).feed((await api.call("GET", APP_ROUTE, headers=headers or {}))[1])
    form = {page.input["name"]: page.input["value"]}
    async with api.session.post(page.form["action"], data=form, allow_redirects=False) as answer:
        return dict(URL(answer.headers["Location"]).query)


async def create_app(api: Api, github: GitHubOrganizations, query: str = "", **body: Any) -> None:
    """Create an App as the provider `git`, and install it."""
    callback = await confirm_manifest(api, github, query, **body)
    status, app = await api.call("POST", f"{APP_ROUTE}/callback", json=callback)
    assert status == 201, app
    async with api.session.get(app["install_url"], allow_redirects=False) as answer:
        assert answer.status == 302
