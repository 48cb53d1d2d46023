"""A registry with a token service that only answers tag checks, and counts their requests and connections."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.agent.runtimes.registries import BASIC

FIRST, SECOND = (f"sha256:{digit * 64}" for digit in "12")


@dataclass
class TokenRegistry:
    """Every tag has `digest`. Anyone may read `public`, and the login `BASIC` may read all that is in `readable`.

    As at real registries, a token keeps the access that it was issued with. `requests` lists "token", or the status of
    a check. A connection in `dropped` is never answered again, nor is a request for `silent_path`. `instead` may
    replace the answer to any request.
    """

    address: str = ""
    digest: str = FIRST
    scheme: str = "Bearer"
    realm_path: str = "/token"
    status_of_unknown_token: int = 401
    is_revoked: bool = False
    readable: set[str] = field(default_factory=lambda: {"public", "private"})
    tokens: dict[str, str] = field(default_factory=dict)  # the repository that each may read
    requests: list[str] = field(default_factory=list)
    connections: set[asyncio.Transport | None] = field(default_factory=set)
    dropped: set[asyncio.Transport | None] = field(default_factory=set)
    silent_path: str = ""
    instead: Callable[[web.BaseRequest], web.Response | None] = lambda _: None
    _is_closing: asyncio.Event = field(default_factory=asyncio.Event)

    @classmethod
    @asynccontextmanager
    async def serving(cls) -> AsyncIterator[TokenRegistry]:
        registry = cls()
        async with RawTestServer(registry._answer) as server:
            registry.address = f"127.0.0.1:{server.port}"
            try:
                yield registry
            finally:
                registry._is_closing.set()

    def take_requests(self) -> list[str]:
        taken = list(self.requests)
        self.requests.clear()
        return taken

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        self.connections.add(request.transport)
        if request.transport in self.dropped or request.path == self.silent_path:
            await self._is_closing.wait()
        if (replacement := self.instead(request)) is not None:
            return replacement
        if not request.path.startswith("/v2/"):
            self.requests.append("token")
            return self._issue(request)
        response = self._check(request)
        self.requests.append(str(response.status))
        return response

    def _issue(self, request: web.BaseRequest) -> web.Response:
        login = request.headers.get("Authorization")
        if request.path != self.realm_path:
            return web.Response(status=404)
        if login and (login != BASIC or self.is_revoked):
            return web.Response(status=401)
        repository = request.query["scope"].split(":")[1]
        readable = self.readable if login else {"public"}
        token = f"token-{id(request)}-{len(self.tokens)}"
        self.tokens[f"Bearer {token}"] = repository if repository in readable else ""
        return web.json_response({"token": token})

    def _check(self, request: web.BaseRequest) -> web.Response:
        given = request.headers.get("Authorization", "")
        if self.scheme == "Basic":
            is_allowed = given == BASIC and not self.is_revoked
        else:
            is_allowed = self.tokens.get(given) == request.path.split("/")[2]
        if is_allowed:
            return web.Response(headers={"Docker-Content-Digest": self.digest}, body=b"{}")
        status = self.status_of_unknown_token if given and given not in self.tokens else 401
        challenge = f'{self.scheme} realm="http://{self.address}{self.realm_path}"'
        return web.Response(status=status, headers={"WWW-Authenticate": challenge}, body=b"{}")
