"""Two Vault servers for the same tests: the real program, if it is installed, and a fake with the same responses.

Both have the KV version 2 engines `team` and `group/kv`, and the version 1 engine `old`.
"""

from __future__ import annotations

import json
import os
import secrets
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import trustme
from aiohttp import web

from tests.support.ports import free_port

ENGINES = {"team/": "2", "group/kv/": "2", "old/": "1"}


def engine_of(place: str) -> str:
    """Return the engine of a path such as `team/app`, with a trailing slash, or "" if there is none."""
    return next((engine for engine in ENGINES if place.startswith(engine)), "")


def path_of(place: str, kind: str = "data") -> str:
    """Return the API path of a secret. `kind` selects its data or another endpoint."""
    engine = engine_of(place)
    return f"{engine}{kind}/{place.removeprefix(engine)}" if ENGINES[engine] == "2" else place


class AnyVault(ABC):
    """The Vault operations that tests use. Clients connect with `url` and the CA file `authority`."""

    url: str
    authority: Path

    @abstractmethod
    def put(self, place: str, fields: dict[str, Any]) -> None:
        """Write the next version of a secret."""

    @abstractmethod
    def delete(self, place: str) -> None:
        """Soft-delete the newest version."""

    @abstractmethod
    def destroy(self, place: str) -> None:
        """Permanently destroy the first version."""

    @abstractmethod
    def token(self, *places: str, period_s: int = 0) -> str:
        """Create a token that may read only these paths.

        With a period, it expires unless it is renewed within each period.
        """

    @abstractmethod
    def limited_token(self, lifetime_s: int, *, ttl_s: int = 0, is_renewable: bool = True) -> str:
        """Create a token that expires after this time, however often it is renewed. A renewal asks for `ttl_s`."""

    @abstractmethod
    def renewed_at(self, token: str) -> object:
        """Return a value that changes whenever the token is renewed, or None before the first renewal."""

    @abstractmethod
    def revoke(self, token: str) -> None:
        """Revoke a token, which has the same effect as expiry."""

    @abstractmethod
    def seal(self) -> None:
        """Put Vault into its `sealed` state until `unseal` is called."""

    @abstractmethod
    def unseal(self) -> None:
        """Unseal Vault."""


class _Limits(NamedTuple):
    created_s: int
    lifetime_s: int
    ttl_s: int
    is_renewable: bool


class StandInVault(AnyVault):
    """A fake Vault that reproduces the observed responses of Vault 2.0."""

    def __init__(self) -> None:
        self._is_sealed = False
        self.is_upgrading = False
        self._tokens: dict[str, tuple[str, ...]] = {}
        self._kept: dict[str, dict[str, Any] | None] = {}
        self._metadata: dict[str, dict[str, Any]] = {}
        self._periods: dict[str, int] = {}
        self._renewals: dict[str, float] = {}
        self._limits: dict[str, _Limits] = {}
        self.requests = 0

    def put(self, place: str, fields: dict[str, Any]) -> None:
        self._kept[place] = fields
        self._metadata[place] = {"deletion_time": "", "destroyed": False, "version": 1}

    def delete(self, place: str) -> None:
        self._kept[place] = None
        self._metadata[place]["deletion_time"] = "2026-01-01T00:00:00.000000000Z"

    def destroy(self, place: str) -> None:
        self._kept[place] = None
        self._metadata[place]["destroyed"] = True

    def token(self, *places: str, period_s: int = 0) -> str:
        self._tokens[token := secrets.token_hex()] = places
        self._periods[token] = period_s or 32 * 86400
        return token

    def limited_token(self, lifetime_s: int, *, ttl_s: int = 0, is_renewable: bool = True) -> str:
        token = self.token()
        self._limits[token] = _Limits(int(time.time()), lifetime_s, ttl_s or lifetime_s + 1, is_renewable)
        return token

    def renewed_at(self, token: str) -> object:
        return self._renewals.get(token)

    def revoke(self, token: str) -> None:
        del self._tokens[token]

    def seal(self) -> None:
        self._is_sealed = True

    def unseal(self) -> None:
        self._is_sealed = False

    def app(self) -> web.Application:
        """Return the routes that masters use. Paths under /standby behave like a standby node."""
        app = web.Application()
        app.router.add_get("/v1/{path:.+}", self._answer)
        app.router.add_post("/v1/{path:auth/token/renew-self}", self._answer)
        app.router.add_get("/standby/{path:.+}", _to_active)
        return app

    async def _answer(self, request: web.Request) -> web.Response:
        self.requests += 1
        if self._is_sealed:
            return _errors(503, "Vault is sealed")
        path, places = request.match_info["path"], self._tokens.get(request.headers.get("X-Vault-Token", ""))
        if places is None:
            return _errors(403, "2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n")
        if path.startswith("auth/") and (limits := self._limits.get(request.headers["X-Vault-Token"])):
            return _answer_for_limited(path, limits)
        if request.method == "POST":
            token = request.headers["X-Vault-Token"]
            self._renewals[token] = time.monotonic()
            return web.json_response({"warnings": None, "auth": {"lease_duration": self._periods[token]}})
        if (place := path.removeprefix("sys/internal/ui/mounts/")) != path:
            return _engine(place, places)
        return self._secret(next((one for one in places if path_of(one) == path), None))

    def _secret(self, place: str | None) -> web.Response:
        if place is None:
            return _errors(403, "1 error occurred:\n\t* permission denied\n\n")
        if self.is_upgrading:
            reason = "This backend will be unavailable for a brief period and will resume service shortly."
            return _errors(400, f"Upgrading from non-versioned to versioned data. {reason}")
        if place not in self._kept:
            return _errors(404)
        fields = self._kept[place]
        data = {"data": fields, "metadata": self._metadata[place]}
        return web.json_response({"lease_duration": 0, "data": data}, status=404 if fields is None else 200)


def _answer_for_limited(path: str, limits: _Limits) -> web.Response:
    left_s = min(limits.ttl_s, limits.created_s + limits.lifetime_s - int(time.time()))
    if left_s <= 0:
        return _errors(403, "permission denied")
    if path.endswith("lookup-self"):
        about = {"creation_time": limits.created_s, "ttl": left_s, "explicit_max_ttl": limits.lifetime_s}
        return web.json_response({"data": about})
    if not limits.is_renewable:
        return _errors(400, "lease is not renewable")
    warnings = ["TTL exceeded the effective max_ttl; TTL value is capped accordingly"] * (left_s < limits.ttl_s)
    return web.json_response({"warnings": warnings or None, "auth": {"lease_duration": left_s}})


async def _to_active(request: web.Request) -> web.Response:
    raise web.HTTPTemporaryRedirect(request.url.with_path(request.match_info["path"]))


def _engine(place: str, places: tuple[str, ...]) -> web.Response:
    engine = engine_of(place)
    if not any(engine and one.startswith(engine) for one in places):
        reason = (
            f'preflight capability check returned 403, please ensure client\'s policies grant access to path "{place}/"'
        )
        return _errors(403, reason)
    return web.json_response({"data": {"path": engine, "type": "kv", "options": {"version": ENGINES[engine]}}})


def _errors(status: int, *errors: str) -> web.Response:
    return web.json_response({"errors": errors}, status=status)


class InstalledVault(AnyVault):
    """A real Vault with file storage. Data that one test writes remains for the next."""

    def __init__(self, port: int, authority: Path) -> None:
        self.url, self.authority = f"https://127.0.0.1:{port}", authority
        self._tls = ssl.create_default_context(cafile=str(authority))
        self._root = ""
        made = self._ask("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self._key, self._root = made["keys"][0], made["root_token"]
        self.unseal()
        for engine, version in ENGINES.items():
            self._ask("POST", f"sys/mounts/{engine}".rstrip("/"), {"type": "kv", "options": {"version": version}})

    def put(self, place: str, fields: dict[str, Any]) -> None:
        self._ask("POST", path_of(place), {"data": fields})

    def delete(self, place: str) -> None:
        self._ask("DELETE", path_of(place))

    def destroy(self, place: str) -> None:
        self._ask("POST", path_of(place, "destroy"), {"versions": [1]})

    def token(self, *places: str, period_s: int = 0) -> str:
        name = secrets.token_hex(8)
        policy = "\n".join(f'path "{path_of(one)}" {{ capabilities = ["read"] }}' for one in places)
        self._ask("PUT", f"sys/policies/acl/{name}", {"policy": policy})
        made = self._ask("POST", "auth/token/create", {"policies": [name], "period": f"{period_s}s"})
        return str(made["auth"]["client_token"])

    def limited_token(self, lifetime_s: int, *, ttl_s: int = 0, is_renewable: bool = True) -> str:
        limits = {"ttl": f"{ttl_s or lifetime_s}s", "explicit_max_ttl": f"{lifetime_s}s", "renewable": is_renewable}
        return str(self._ask("POST", "auth/token/create", {"policies": ["default"]} | limits)["auth"]["client_token"])

    def renewed_at(self, token: str) -> object:
        return self._ask("POST", "auth/token/lookup", {"token": token})["data"].get("last_renewal")

    def revoke(self, token: str) -> None:
        self._ask("POST", "auth/token/revoke", {"token": token})

    def seal(self) -> None:
        self._ask("PUT", "sys/seal")

    def unseal(self) -> None:
        self._ask("PUT", "sys/unseal", {"key": self._key})

    def _ask(self, method: str, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """Send a request, retrying while Vault starts, unseals or creates an engine."""
        deadline = time.monotonic() + 60
        while True:
            request = urllib.request.Request(
                f"{self.url}/v1/{quote(path)}", method=method, data=json.dumps(body).encode()
            )
            request.add_header("X-Vault-Token", self._root)
            try:
                with urllib.request.urlopen(request, context=self._tls, timeout=10) as answer:
                    return dict(json.loads(answer.read() or "{}"))
            except urllib.error.URLError as error:
                if time.monotonic() > deadline:
                    reason = error.read() if isinstance(error, urllib.error.HTTPError) else error
                    raise AssertionError(f"{method} {path}: {reason!r}") from None
            time.sleep(0.05)


@contextmanager
def running_vault(program: str, directory: Path) -> Iterator[InstalledVault]:
    """Start a real Vault with its own certificate."""
    authority, port = certified(directory), free_port()
    (directory / "vault.json").write_text(
        json.dumps(
            {
                "storage": {"file": {"path": str(directory / "storage")}},
                "listener": {
                    "tcp": {
                        "address": f"127.0.0.1:{port}",
                        "tls_cert_file": str(directory / "certificate"),
                        "tls_key_file": str(directory / "certificate"),
                    }
                },
                "disable_mlock": True,
            }
        )
    )
    environ = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with (directory / "log").open("wb") as log:
        command = [program, "server", f"-config={directory / 'vault.json'}"]
        process = subprocess.Popen(command, stdout=log, stderr=log, env=environ)
    try:
        yield InstalledVault(port, authority)
    finally:
        process.terminate()
        process.wait(30)


def certified(directory: Path) -> Path:
    """Write a certificate and key for 127.0.0.1 to `certificate`, and return the CA file."""
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(directory / "certificate"))
    authority.cert_pem.write_to_path(str(directory / "authority"))
    return directory / "authority"
