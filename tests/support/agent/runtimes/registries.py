"""Runs a real Docker registry on loopback, and a token service for it."""

import base64
import json
import socket
import ssl
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import jwt
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.ports import free_port
from tests.support.suite.needs import require

USER, PASSWORD = "tester", "tester-password"
HTPASSWD = "tester:$2b$05$ulwA5p7riCe.VZ0i2RQB3.oaJYIu0izPZG/cY0pEjODVZfoUoyMIO"
BASIC = f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"


@contextmanager
def a_registry(home: Path, *, auth: dict[str, Any] | None = None, tls: Path | None = None) -> Iterator[str]:
    """Start a registry and yield its address. Registries with the same `home` share their images."""
    program = require("registry")
    port = free_port()
    config = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(home / "images")}},
        "http": {"addr": f"127.0.0.1:{port}"} | ({"tls": {"certificate": str(tls), "key": str(tls)}} if tls else {}),
    } | ({"auth": auth} if auth else {})
    (home / f"{port}.yml").write_text(json.dumps(config))
    with (home / f"{port}.log").open("wb") as log:
        process = subprocess.Popen([program, "serve", home / f"{port}.yml"], stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 120
        while not _listens(port):
            assert process.poll() is None and time.monotonic() < deadline, (home / f"{port}.log").read_text()
            time.sleep(0.02)
        yield f"127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(timeout=60)


@dataclass
class RegistryFront:
    """A proxy before a real registry. `faults` lists the statuses of the next requests with a method.

    Like some hosted registries, it names uploads by relative URLs.
    """

    registry: str
    address: str = ""
    faults: dict[str, list[int]] = field(default_factory=dict)

    @classmethod
    @asynccontextmanager
    async def serving(cls, registry: str) -> AsyncIterator[RegistryFront]:
        front = cls(registry)
        async with RawTestServer(front._answer) as server:
            front.address = f"127.0.0.1:{server.port}"
            yield front

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        body, base = await request.content.read(), f"http://{self.registry}"
        if statuses := self.faults.get(request.method):
            return web.Response(status=statuses.pop(0), headers={"Retry-After": "0"})
        asked = [one for one in request.headers.items() if one[0] in {"Accept", "Authorization", "Content-Type"}]
        async with aiohttp.request(request.method, base + request.raw_path, headers=asked, data=body or None) as answer:
            headers = {name: value.removeprefix(base) for name, value in answer.headers.items()}
            return web.Response(status=answer.status, headers=headers, body=await answer.read())


def with_passwords(home: Path) -> dict[str, Any]:
    """Return a registry's `auth` settings with a password for `USER`."""
    (home / "htpasswd").write_text(HTPASSWD + "\n")
    return {"htpasswd": {"realm": "test", "path": str(home / "htpasswd")}}


class TokenService:
    """A token service like Docker Hub's: anyone may pull from `library/`, and `USER` has full access."""

    def __init__(self, home: Path, port: int) -> None:
        self._signer = trustme.CA()
        self._signer.cert_pem.write_to_path(home / "signer.pem")
        names = {"service": "the registry", "issuer": "the service"}
        bundle = str(home / "signer.pem")
        self.auth = {"token": {"realm": f"http://127.0.0.1:{port}/token?kept=1", "rootcertbundle": bundle, **names}}

    async def answer(self, request: web.Request) -> web.Response:
        login = request.headers.get("Authorization")
        if login not in {None, BASIC} or request.query.get("kept") != "1":
            return web.Response(status=401)
        kind, name, action = request.query["scope"].split(":")
        actions = action.split(",") if login else ["pull"]
        access = [{"type": kind, "name": name, "actions": actions}] if login or name.startswith("library/") else []
        claims = {
            "iss": "the service",
            "aud": request.query["service"],
            "exp": int(time.time()) + 3600,
            "access": access,
        }
        chain = [base64.b64encode(ssl.PEM_cert_to_DER_cert(self._signer.cert_pem.bytes().decode())).decode()]
        key = jwt.Key.load(self._signer.private_key_pem.bytes(), "ES256")
        token = jwt.encode(claims, key, headers={"x5c": chain})
        return web.json_response({"token" if login else "access_token": token})


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
