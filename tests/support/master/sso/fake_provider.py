"""A fake in-process OpenID Connect provider. It validates its client, and misbehaves as a test instructs."""

from __future__ import annotations

import hashlib
import secrets
import ssl
import time
from base64 import b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus

import jwt
from aiohttp import web
from aiohttp.typedefs import Handler
from cryptography.hazmat.primitives.asymmetric import ec
from yarl import URL

from tests.support.ports import free_port

CLIENT_ID = "pistage"
CLIENT_SECRET = "a secret: of+tests"  # contains characters that Basic authentication must escape
DISCOVERY = "/.well-known/openid-configuration"


class FakeProvider:
    """A provider that logs in `user` immediately. `claims` and `metadata` override its responses; None omits a key."""

    def __init__(self, directory: Path, tls: ssl.SSLContext | None) -> None:
        self._port, self._tls = free_port(), tls
        self.issuer = f"{'https' if tls else 'http'}://127.0.0.1:{self._port}"
        self.secret_file = directory / "client-secret"
        self.secret_file.write_text(CLIENT_SECRET + "\n")
        self.asked = Counter[str]()  # by path
        self._runner: web.AppRunner | None = None
        self._codes: dict[str, Mapping[str, str]] = {}
        self.rotate("first")
        self.behave()

    def behave(self) -> None:
        """Reset the provider to correct behavior."""
        self.user: dict[str, Any] = {"sub": "1", "preferred_username": "ada", "groups": ["shop"]}
        self.claims: dict[str, Any] = {}
        self.wants_post = False  # the client is registered for client_secret_post
        self.metadata: dict[str, Any] = {}
        self.answers: dict[str, Handler] = {}  # handlers that replace the default ones, by path
        self.sign: Callable[[dict[str, Any]], str] = self.signed

    def settings(self, **more: Any) -> dict[str, Any]:
        """Return a master's `sso` settings for this provider."""
        return {"issuer": self.issuer, "client_id": CLIENT_ID, "client_secret_file": self.secret_file} | more

    def rotate(self, kid: str) -> None:
        """Sign with a new key, and publish only that key."""
        self.key, self.kid = ec.generate_private_key(ec.SECP256R1()), kid
        self.keys = [jwt.algorithms.ECAlgorithm.to_jwk(self.key.public_key(), as_dict=True) | {"kid": kid}]

    def signed(self, claims: dict[str, Any]) -> str:
        return jwt.encode(claims, jwt.Key.load(self.key, "ES256"), headers={"kid": self.kid})

    async def start(self) -> None:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._answer)
        self._runner = web.AppRunner(app, handler_cancellation=True)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self._port, ssl_context=self._tls).start()

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
        self._runner = None

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        self.asked[request.path] += 1
        own = {
            DISCOVERY: self._discovery,
            "/authorize": self._authorize,
            "/token": self._token,
            "/keys": self._keys,
            "/userinfo": self._userinfo,
        }
        return await (own | self.answers)[request.path](request)

    async def _discovery(self, request: web.Request) -> web.Response:
        said = {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.issuer}/authorize?tenant=one",
            "token_endpoint": f"{self.issuer}/token",
            "jwks_uri": f"{self.issuer}/keys",
            "userinfo_endpoint": f"{self.issuer}/userinfo",
        }
        return web.json_response(_without_none(said | self.metadata))

    async def _authorize(self, request: web.Request) -> web.Response:
        asked, code = request.query, secrets.token_urlsafe()
        assert (asked["tenant"], asked["client_id"], asked["response_type"]) == ("one", CLIENT_ID, "code")
        assert asked["code_challenge_method"] == "S256" and "openid" in asked["scope"].split()
        self._codes[code] = asked
        raise web.HTTPFound(URL(asked["redirect_uri"]).with_query(code=code, state=asked["state"]))

    async def _token(self, request: web.Request) -> web.Response:
        form = {key: str(value) for key, value in (await request.post()).items()}
        if self.wants_post or self.metadata.get("token_endpoint_auth_methods_supported") == ["client_secret_post"]:
            client = [form.get("client_id"), form.get("client_secret")]
        else:
            pair = b64decode(request.headers.get("Authorization", "").removeprefix("Basic ")).decode()
            client = [unquote_plus(part) for part in pair.split(":")]
        if client != [CLIENT_ID, CLIENT_SECRET]:
            return web.json_response({"error": "invalid_client"}, status=401)
        asked = self._codes.pop(form["code"], {})
        challenge = urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest()).decode().rstrip("=")
        if (asked.get("code_challenge"), asked.get("redirect_uri")) != (challenge, form["redirect_uri"]):
            return web.json_response({"error": "invalid_grant"}, status=400)
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": CLIENT_ID, "iat": now, "exp": now + 3600, "nonce": asked["nonce"]}
        token = self.sign(_without_none(claims | self.user | self.claims))
        return web.json_response({"token_type": "Bearer", "access_token": "for-userinfo", "id_token": token})

    async def _keys(self, request: web.Request) -> web.Response:
        return web.json_response({"keys": self.keys})

    async def _userinfo(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer for-userinfo"
        return web.json_response(self.user)


@asynccontextmanager
async def a_provider(directory: Path, tls: ssl.SSLContext | None = None) -> AsyncIterator[FakeProvider]:
    provider = FakeProvider(directory, tls)
    await provider.start()
    try:
        yield provider
    finally:
        await provider.stop()


def _without_none(said: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in said.items() if value is not None}
