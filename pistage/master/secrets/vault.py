"""Reads secrets from a KV version 2 secrets engine of Vault or OpenBao."""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
import time
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

import aiohttp
from yarl import URL

from pistage import wire
from pistage.client.aio import through_proxy
from pistage.config.services import MasterConfig
from pistage.core.lifetimes import Lifetime
from pistage.errors import Code, PistageError
from pistage.files import read_token_file, tls_trusting_file

log = logging.getLogger(__name__)

_TIMEOUT: Final = aiohttp.ClientTimeout(total=10.0)
_LOOK_EVERY_S: Final = 1.0  # poll interval for the token file
_RENEW_AGAIN_S: Final = 5.0  # retry delay after Vault did not respond
_RENEW_EVERY_MAX_S: Final = 3_600.0


class VaultReader:
    """A client for the Vault server in this master's settings.

    It caches engine mount paths, but never secret values.
    """

    def __init__(self, settings: MasterConfig) -> None:
        self._settings = settings
        self._engines: set[str] = set()  # known multi-segment mount paths, each ending in `/`
        self.last_error = ""  # why the token may expire, or "" if its last renewal succeeded
        self.token_lifetime: Lifetime | None = None  # set if the token is known to expire despite renewals

    @property
    def is_configured(self) -> bool:
        return bool(self._settings.vault)

    async def fields(self, place: str) -> dict[str, Any]:
        """Return the fields of the newest version of the secret at a path such as `team/app`.

        Raises PistageError `unavailable` if Vault may recover, and other codes for problems with the path.
        """
        # Guess the engine's mount path: the longest known one that matches, or else the first segment. If the read is
        # refused, ask Vault for the real mount path, and try again if it differs.
        known = (engine for engine in self._engines if place.startswith(engine))
        engine = max(known, key=len, default=place.partition("/")[0] + "/")
        try:
            return await self._newest(engine, place)
        except PistageError as refusal:
            if refusal.code is Code.UNAVAILABLE:
                raise
            found = await self._engine_of(place)
            if not found or found == engine:
                raise
        self._engines.add(found)
        return await self._newest(found, place)

    async def keep_token(self) -> None:
        """Renew the Vault token periodically, until cancelled, since reading secrets does not renew it.

        A new token in the token file is renewed immediately.
        """
        if not self._settings.vault or self._settings.vault_token_file is None:
            return
        last_headers = None  # they contain the token of the last renewal attempt
        due_s = 0.0
        warning = ""
        while True:
            try:
                headers = await asyncio.to_thread(self._headers)
                is_new_token = headers != last_headers
                if is_new_token:
                    self.token_lifetime = None
                    last_headers = headers
                if is_new_token or time.monotonic() >= due_s:
                    due_s = time.monotonic() + _RENEW_AGAIN_S  # in case `_renew` raises
                    wait_s, warning = await self._renew()
                    due_s = time.monotonic() + wait_s
            except PistageError as error:
                warning = error.message
                due_s = min(due_s, time.monotonic() + _RENEW_AGAIN_S)
            if warning and warning != self.last_error:
                log.warning("the token for Vault may expire: %s", warning)
            self.last_error = warning
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _renew(self) -> tuple[float, str]:
        """Renew the token. Return the delay until the next renewal, and a warning for the administrator or ""."""
        status, body = await self._ask("auth/token/renew-self", method="POST")
        match status, body:
            case 200, {"auth": {"lease_duration": int(left_s)}}:
                # Vault warns if it grants less time than requested. Renewing at a third of the TTL allows two failures.
                is_capped = bool(body.get("warnings"))
                warning = ""
                if is_capped:
                    warning = "Vault limits its lifetime; a token created with -period can be renewed indefinitely"
                self.token_lifetime = await self._fetch_lifetime(is_final=is_capped)
                return min(left_s / 3, _RENEW_EVERY_MAX_S), warning
            case 400, _:  # not renewable: the token never expires, or something else replaces the file
                self.token_lifetime = await self._fetch_lifetime(is_final=True)
                return _RENEW_EVERY_MAX_S, ""
            case 403, _:
                return 60.0, "it has expired, or its policies do not allow auth/token/renew-self"
        return _RENEW_AGAIN_S, _reason_in(body) or f"Vault answered {status}"

    async def _fetch_lifetime(self, *, is_final: bool) -> Lifetime | None:
        """Ask Vault when the token expires despite renewals, and return None if no such time is known.

        `is_final` means that renewals have stopped extending the token.
        """
        _, body = await self._ask("auth/token/lookup-self")
        match body:
            case {"data": {"creation_time": int(created_s), "ttl": int(left_s)}} if is_final and left_s > 0:
                return Lifetime(begins_at=1000 * created_s, ends_at=wire.now_ms() + 1000 * left_s)
            case {"data": {"creation_time": int(created_s), "explicit_max_ttl": int(max_s)}} if max_s > 0:
                return Lifetime(begins_at=1000 * created_s, ends_at=1000 * (created_s + max_s))
        return None

    async def _newest(self, engine: str, place: str) -> dict[str, Any]:
        status, body = await self._ask(f"{engine}data/{place.removeprefix(engine)}")
        if status != 200:
            raise _refusal(status, body, place)
        match body:
            case {"data": {"data": dict() as fields}}:
                return fields
        raise PistageError(Code.INVALID, f"the Vault entry at {place} is not a secret with fields")

    async def _engine_of(self, place: str) -> str:
        """Return the mount path of the Vault secrets engine that contains the secret at the path `place`.

        Vault has to be asked, because a mount path can have any number of segments. Returns "" if the Vault token does
        not permit that query.
        """
        status, body = await self._ask(f"sys/internal/ui/mounts/{place}")
        match body:
            case {"data": {"path": str(path), "type": str(kind), "options": options}} if status == 200:
                version = options.get("version", "1") if isinstance(options, dict) else "1"
                if kind != "kv" or version != "2":
                    name = f"KV, version {version}" if kind == "kv" else kind
                    raise PistageError(
                        Code.INVALID,
                        f"the engine {path} of Vault has the type {name}",
                        hint="only KV version 2 secrets are supported",
                    )
                return path
        return ""

    async def _ask(self, path: str, *, method: str = "GET") -> tuple[int, dict[str, Any]]:
        """Send a request and return the status and JSON body. After a 403, retry if the token file has changed."""
        headers, tls = await asyncio.to_thread(lambda: (self._headers(), self._tls))
        answer = await self._send(method, path, headers, tls)
        status, _ = answer
        if status == 403:
            newer = await asyncio.to_thread(self._headers)
            if newer != headers:
                return await self._send(method, path, newer, tls)
        return answer

    async def _send(
        self, method: str, path: str, headers: Mapping[str, str], tls: ssl.SSLContext
    ) -> tuple[int, dict[str, Any]]:
        """Send one request. A standby node redirects to the active node.

        Like Vault's own client, this follows one redirect and never downgrades from TLS.
        """
        url = URL(self._settings.vault) / "v1" / path
        try:
            async with aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=tls), timeout=_TIMEOUT, middlewares=[through_proxy]
            ) as http:
                answer = await http.request(method, url, headers=headers, allow_redirects=False)
                moved = url.join(URL(answer.headers.get("Location", "")))
                if answer.status in {307, 308} and moved.scheme in {url.scheme, "https"}:
                    answer.close()
                    answer = await http.request(method, moved, headers=headers, allow_redirects=False)
                return answer.status, _json_object(await answer.read())
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            reason = str(error) or type(error).__name__
            is_distrusted = isinstance(error, aiohttp.ClientConnectorCertificateError)
            hint = "set vault_ca to the file with its CA certificate" if is_distrusted else ""
            raise PistageError(
                Code.UNAVAILABLE, f"{self._settings.vault} does not answer: {reason}", hint=hint
            ) from None

    def _headers(self) -> dict[str, str]:
        """Return the request headers.

        The token file is read every time, so rotating the token only requires writing it.
        """
        file = self._settings.vault_token_file
        token = {} if file is None else {"X-Vault-Token": read_token_file(file, what="the token for Vault")}
        return {"X-Vault-Request": "true"} | token

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Return the TLS context.

        It is cached because loading the system's CA certificates takes tens of milliseconds.
        """
        return tls_trusting_file(self._settings.vault_ca, what="vault_ca")


def _json_object(raw: bytes) -> dict[str, Any]:
    try:
        body = json.loads(raw)
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}


def _refusal(status: int, body: Mapping[str, Any], place: str) -> PistageError:
    reason = _reason_in(body) or f"it answered {status}"
    match status, body:
        case 404, {"data": {"metadata": {"destroyed": is_destroyed}}}:
            what = "destroyed" if is_destroyed else "deleted"
            hint = f"`vault kv put` writes a new one{'' if is_destroyed else ', `vault kv undelete` brings it back'}"
            return PistageError(Code.NOT_FOUND, f"the newest version of {place} in Vault was {what}", hint=hint)
        case 404, _:
            hint = "leave out `data/`, which only its HTTP API has" if "/data/" in place else ""
            return PistageError(Code.NOT_FOUND, f"there is nothing in Vault at {place}", hint=hint)
        case 400, _ if reason.startswith("Upgrading"):  # a KV engine is being upgraded from version 1 to 2
            pass  # this is temporary, so it is reported as `unavailable` below
        case ((400 | 401 | 403), _):
            hint = "see vault_token_file of the masters, and the policies of that token"
            return PistageError(Code.FORBIDDEN, f"Vault denies access to {place}: {reason}", hint=hint)
    return PistageError(Code.UNAVAILABLE, f"Vault cannot serve {place} now: {reason}")


def _reason_in(body: Mapping[str, Any]) -> str:
    """Join a response's errors into one line, without the heading and bullets that Vault adds to a list of them."""
    errors = body.get("errors")
    if not isinstance(errors, list):
        return ""
    lines = [line.strip() for error in errors for line in str(error).splitlines()]
    bullets = [line.removeprefix("* ") for line in lines if line.startswith("* ")]
    if bullets:
        return "; ".join(bullets)
    return "; ".join(line for line in lines if line)
