"""Authentication at every route of a real master, for each kind of credential.

The expected results are written here, independently of the route declarations.
"""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from pistage.master.web.console import PAGES
from pistage.master.web.credentials import credential_of
from tests.support.cases import assert_none
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.join_tokens import a_line, join

SHOWN = {"nothing": "", "wrong": "guessed", "agent": "mine", "token": TOKEN, "master": credential_of(TOKEN)}
#: The rejection status for no credential, a wrong token, an agent's secret, the cluster token and the masters'
#: credential. None means that access is allowed.
ANYBODY = (None, None, None, None, None)
CLIENTS = (401, 401, 403, None, 403)
AGENTS = (401, 401, None, None, 403)
MASTERS = (401, 401, 403, 403, None)
OPEN = {
    "GET /livez",
    "GET /readyz",
    "GET /.well-known/openid-configuration",
    "GET /.well-known/jwks.json",
    "GET /api/v1/schema/definition",
    "GET /console/{file}",
    "POST /api/v1/session",
    "DELETE /api/v1/session",
    "GET /api/v1/session/options",
    "POST /api/v1/session/token",
    "POST /api/v1/device-logins",
    "POST /api/v1/device-logins/token",
    "POST /agent/v1/join",
    "GET /api/v1/sso/login",
    "GET /api/v1/sso/callback",
    "GET /badges/{name}.svg",
    "POST /hooks/{name}",
    "POST /hooks/{name}/",
    "POST /hooks/forges/{name}",
    "POST /hooks/repositories/{name}",
    *(f"GET {page}" for page in PAGES),
}
BY_SESSION = (
    "PUT /api/v1/session/password",
    "GET /api/v1/session/accounts",
    "POST /api/v1/session/accounts",
    "PUT /api/v1/session/accounts/login",
    "GET /api/v1/device-logins/{code}",
    "POST /api/v1/device-logins/{code}/confirm",
)
#: Routes whose handler also rejects callers: a token instead of a session, an invalid ticket, or an agent with nothing
#: to store.
SPECIAL = {
    **dict.fromkeys(BY_SESSION, (401, 401, 403, 403, 403)),
    "GET /files/{ticket}/{path}": (403, 403, 403, 403, 403),
    "POST /agent/v1/blocks/missing": (401, 401, 403, None, 403),
}


@pytest.fixture
async def master(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Api, web.UrlDispatcher]]:
    """Yield a client without a credential, and the router of a master that one agent has joined."""
    runners: list[web.AppRunner] = []

    class NotedRunner(web.AppRunner):
        def __init__(self, *arguments: Any, **named: Any) -> None:
            super().__init__(*arguments, **named)
            runners.append(self)

    monkeypatch.setattr(web, "AppRunner", NotedRunner)
    async with a_master(tmp_path) as api, aiohttp.ClientSession() as session:
        assert await join(api, await a_line(api), "a", "mine") == 204
        yield Api(session, api.url), runners[-1].app.router


async def statuses(api: Api, method: str, path: str) -> tuple[int, ...]:
    """Return the status for each credential in `SHOWN`, or 0 if a webhook requires a signature."""
    found = []
    for secret in SHOWN.values():
        headers = {"Authorization": f"Bearer {secret}"} if secret else {}
        async with api.session.request(method, api.url + path, headers=headers) as answer:
            found.append(0 if answer.headers.get("WWW-Authenticate") == "HMAC-SHA256" else answer.status)
    return tuple(found)


async def test_each_route_accepts_only_the_expected_credentials(master: tuple[Api, web.UrlDispatcher]) -> None:
    api, router = master
    served = {(route.method, route.resource.canonical) for route in router.routes() if route.resource is not None}
    assert {f"{method} {path}" for method, path in served} > OPEN
    wrong = []
    for method, path in sorted(served):
        route = f"{method.replace('HEAD', 'GET')} {path}"
        usual = {"agent": AGENTS, "raft": MASTERS}.get(path.split("/")[1], CLIENTS)
        expected = ANYBODY if route in OPEN else SPECIAL.get(route, usual)
        found = await statuses(api, method, re.sub(r"{\w+}", "x", path))
        if tuple(status if status in {401, 403} else None for status in found) != expected:
            wrong.append(f"{method} {path}: {found}")
    assert_none(wrong)


async def test_unknown_route_is_revealed_only_to_authorized_callers(
    master: tuple[Api, web.UrlDispatcher],
) -> None:
    expected = {
        "GET /nothing": (401, 401, 403, 404, 403),
        "GET /api/v1/nothing": (401, 401, 403, 404, 403),
        "PUT /api/v1/runs": (401, 401, 403, 405, 403),
        "PUT /api/v1/session": (401, 401, 403, 405, 403),
        "GET /hooks/x": (401, 401, 403, 405, 403),
        "POST /livez": (405, 405, 405, 405, 405),
        "GET /agent/v1/nothing": (401, 401, 404, 404, 403),
        "GET /agent/v1/join": (401, 401, 405, 405, 403),
        "GET /raft/v1/nothing": (401, 401, 403, 403, 404),
        "PUT /raft/v1/hello": (401, 401, 403, 403, 405),
    }
    assert {request: await statuses(master[0], *request.split()) for request in expected} == expected
