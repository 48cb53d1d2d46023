"""Role-based access control: every route and method of a real master, called with every role.

The expected results come from the threat model, not from the route declarations.
"""

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.core import commands as c
from pistage.master.api.declaration import By, Route
from pistage.master.api.routes import served
from pistage.master.web.console import console_routes
from pistage.master.web.credentials import credential_of
from tests.support.access_simulator import threat_model
from tests.support.cases import assert_none
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.join_tokens import a_line, join
from tests.support.master.users import a_cookie, a_project, a_token, a_user, propose

#: The response to each caller (row) for each kind of route (column); `in` means that access is allowed. Guests use the
#: public project `open`, all other callers use `shop`.
ANSWERS = """
                     anybody user browser visitor viewer runner editor admin operator agent master
nobody               in      401  401     401     401    401    401    401   401      401   401
revoked_token        in      401  401     401     401    401    401    401   401      401   401
guest                in      401  401     in      401    401    401    401   401      401   401
guest_of_lab         in      in   403     in      403    403    403    403   403      401   401
admin_of_lab         in      in   403     404     404    404    404    404   403      401   401
viewer               in      in   403     in      in     403    403    403   403      401   401
runner               in      in   403     in      in     in     403    403   403      401   401
editor               in      in   403     in      in     in     in     403   403      401   401
admin                in      in   403     in      in     in     in     in    403      401   401
operator             in      in   403     in      in     in     in     in    in       401   401
admin_as_viewer      in      in   403     in      in     403    403    403   403      401   401
operator_for_shop    in      in   403     in      in     in     in     in    403      401   401
operator_for_lab     in      in   403     404     404    404    404    404   403      401   401
browser_of_editor    in      in   in      in      in     in     in     403   403      401   401
cluster_token        in      in   403     in      in     in     in     in    in       in    403
agent                in      403  403     403     403    403    403    403   403      in    403
master               in      403  403     403     403    403    403    403   403      403   in
"""
#: Handlers that reject some callers whom their route allows, with the status and the callers. None means all callers.
REFUSED_BY_HANDLER: dict[str, tuple[str, set[str] | None]] = {
    "GET /files/{ticket}/{path}": ("403", None),  # the ticket is invalid
    "POST /hooks/{name}": ("401", None),  # there is no signature
    "POST /hooks/{name}/": ("401", None),
    "POST /hooks/forges/{name}": ("401", None),
    "POST /hooks/repositories/{name}": ("401", None),
    "POST /agent/v1/blocks/missing": ("403", {"agent"}),  # the agent has no task
    "POST /api/v1/tokens": ("404", {"admin_of_lab"}),  # the token would be for `shop`
    "POST /api/v1/session/links": ("403", {"browser_of_editor"}),  # a session must not prolong itself
}
BODIES = {"POST /api/v1/runs": {"action": "x"}, "POST /api/v1/runs/batch": {"action": "x", "runs": [{}]}}
LOG_OUT = "DELETE /api/v1/session"


@dataclass(frozen=True)
class Cluster:
    """A master, an HTTP client without default credentials, and the headers of each caller."""

    api: Api
    session: aiohttp.ClientSession
    headers: dict[str, dict[str, str]]

    def request(self, who: str, method: str, path: str, *, accept: str = "*/*", json: Any = None) -> Any:
        return self.session.request(
            method,
            self.api.url + path,
            params={"project": project_of(who)},
            headers=self.headers[who] | {"Accept": accept},
            json=json,
            allow_redirects=False,
        )


def project_of(who: str) -> str:
    return "open" if who.startswith("guest") else "shop"


def bearer(secret: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {secret}"}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with a_master(tmp_path) as api, aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        for name in ("shop", "lab", "open"):
            await a_project(api, name, is_public=name == "open")
        users = {role: await a_user(api, role, shop=role) for role in ("viewer", "runner", "editor", "admin")}
        users["operator"] = await a_user(api, "operator", is_operator=True)
        users["admin_of_lab"] = users["guest_of_lab"] = await a_user(api, "lena", lab="admin")
        users["admin_as_viewer"] = await a_token(api, "admin", project="shop", role="viewer")
        users |= {f"operator_for_{name}": await a_token(api, "operator", project=name) for name in ("shop", "lab")}
        users["revoked_token"] = await a_token(api, "operator")
        await propose(api, c.RevokeToken(id=users["revoked_token"].token_id))
        assert await join(api, await a_line(api), "a", "mine") == 204
        headers = {who: user.headers for who, user in users.items()} | {
            "nobody": {},
            "guest": {},
            "browser_of_editor": await a_cookie(api, "editor"),
            "cluster_token": bearer(TOKEN),
            "agent": bearer("mine"),
            "master": bearer(credential_of(TOKEN)),
        }
        yield Cluster(api, session, headers)


def answers_for(kind: str) -> dict[str, str]:
    """Return the column `kind` of `ANSWERS`, keyed by caller."""
    kinds, *rows = (line.split() for line in ANSWERS.strip().splitlines())
    return {who: cells[kinds.index(kind)] for who, *cells in rows}


def kinds_of_routes() -> dict[str, str]:
    """Return the least privileged allowed caller of each route, keyed by method and path.

    Includes the console's pages and files; HEAD is treated like GET.
    """
    return {name_of(method, path): "anybody" for method, path, _ in console_routes()} | dict(
        threat_model.LOWEST_CALLERS
    )


def name_of(method: str, path: str) -> str:
    return f"{method} " + re.sub(r"{(\w+):[^}]+}", r"{\1}", path)


async def verdict(answer: aiohttp.ClientResponse) -> str:
    """Return `in` if access was allowed, or else the status of the rejection or server error.

    A 404 is a rejection only if it hides the project.
    """
    is_hidden = answer.status == 404 and "no project 'shop'" in await answer.text()
    is_bug = answer.status == 500 and not answer.url.path.startswith("/raft/")  # masters send no empty bodies
    return str(answer.status) if is_hidden or is_bug or answer.status in {401, 403} else "in"


async def test_every_route_allows_only_the_expected_roles(cluster: Cluster) -> None:
    kinds = kinds_of_routes()
    routes = [*served(cluster.api.master.routes), *console_routes()]
    assert {name_of(method, path) for method, path, _ in routes} == kinds.keys()
    assert answers_for("anybody").keys() == cluster.headers.keys()
    wrong = []
    for route in sorted(kinds, key=lambda route: route == LOG_OUT):
        method, path = re.sub(r"{\w+}", "x", route).split()
        expected = answers_for(kinds[route])
        status, refused = REFUSED_BY_HANDLER.get(route, ("", set()))
        expected |= dict.fromkeys(expected if refused is None else refused, status)
        for who in expected:
            async with cluster.request(who, method, path, json=BODIES.get(route)) as answer:
                if (found := await verdict(answer)) != expected[who]:
                    wrong.append(f"{route} for {who}: {found}, not {expected[who]}")
            if method == "GET":
                async with cluster.request(who, "HEAD", path) as head:
                    if head.status != answer.status:
                        wrong.append(f"HEAD {path} for {who}: {head.status}, not {answer.status}")
    assert_none(wrong)


async def test_event_streams_require_permission_to_read_runs(cluster: Cluster) -> None:
    runs = {name: (await cluster.api.submit(params={"project": name}))["id"] for name in ("shop", "open")}
    for path in ("/api/v1/events", "/api/v1/runs/{id}/events", "/api/v1/runs/{id}/logs"):
        found = {}
        for who in cluster.headers:
            asked = path.format(id=runs[project_of(who)])
            async with cluster.request(who, "GET", asked, accept="text/event-stream") as answer:
                is_stream = (answer.status, answer.content_type) == (200, "text/event-stream")
                found[who] = "in" if is_stream else str(answer.status)
        assert found == answers_for("visitor"), path


@pytest.mark.parametrize(("path", "kind"), [("/agent/v1/session", "agent"), ("/raft/v1/stream", "master")])
async def test_internal_websockets_accept_only_agents_or_masters(cluster: Cluster, path: str, kind: str) -> None:
    found = {}
    for who, headers in cluster.headers.items():
        try:
            async with cluster.session.ws_connect(cluster.api.url + path, headers=headers):
                found[who] = "in"
        except aiohttp.WSServerHandshakeError as refusal:
            found[who] = str(refusal.status)
    assert found == answers_for(kind)


@pytest.mark.parametrize("permission", [None, "viewer", By.READ])
def test_a_route_without_a_permission_cannot_be_declared(permission: Any) -> None:
    with pytest.raises(TypeError, match="GET /api/v1/new declares no permission"):
        Route("GET", "/api/v1/new", permission, By.READ)
