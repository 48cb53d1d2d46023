"""Reads secrets from Vault or OpenBao, where an engine of the kind KV, version 2, keeps them."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

import aiohttp
from yarl import URL

from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.files import read_secret, read_token_file

_TIMEOUT: Final = aiohttp.ClientTimeout(total=10.0)


class VaultReader:
    """Reads the Vault that this master's settings name. It remembers where engines are, but nothing that they keep."""

    def __init__(self, settings: MasterConfig) -> None:
        self._settings = settings
        self._engines: set[str] = set()  # those whose path has several parts, each with a `/` at its end

    async def fields(self, place: str) -> dict[str, Any]:
        """The newest version of the secret at a place such as `team/app`.

        PistageError `unavailable` if Vault may answer later; others say what is wrong with the place.
        """
        known = (engine for engine in self._engines if place.startswith(engine))
        engine = max(known, key=len, default=place.partition("/")[0] + "/")
        try:
            return await self._newest(engine, place)
        except PistageError as refusal:
            if refusal.code is Code.UNAVAILABLE or (found := await self._engine_of(place)) in {"", engine}:
                raise
        self._engines.add(found)
        return await self._newest(found, place)

    async def _newest(self, engine: str, place: str) -> dict[str, Any]:
        status, body = await self._ask(f"{engine}data/{place.removeprefix(engine)}")
        if status != 200:
            raise _refusal(status, body, place)
        match body:
            case {"data": {"data": dict() as fields}}:
                return fields
        raise PistageError(Code.INVALID, f"what Vault has at {place} is no secret with fields")

    async def _engine_of(self, place: str) -> str:
        """The path of the engine to which a place belongs; "" if the token may not know. Any part may end it."""
        status, body = await self._ask(f"sys/internal/ui/mounts/{place}")
        match body:
            case {"data": {"path": str(path), "type": str(kind), "options": options}} if status == 200:
                version = options.get("version", "1") if isinstance(options, dict) else "1"
                if kind != "kv" or version != "2":
                    name = f"KV, version {version}" if kind == "kv" else kind
                    raise PistageError(
                        Code.INVALID, f"the engine {path} of Vault is of the kind {name}",
                        hint="only those of the kind KV, version 2, are read",
                    )  # fmt: skip
                return path
        return ""

    async def _ask(self, path: str) -> tuple[int, dict[str, Any]]:
        """The status and the body of an answer. A token that was replaced meanwhile is read again."""
        headers, tls = await asyncio.to_thread(lambda: (self._headers(), self._tls))
        answer = await self._get(path, headers, tls)
        if answer[0] == 403 and (newer := await asyncio.to_thread(self._headers)) != headers:
            return await self._get(path, newer, tls)
        return answer

    async def _get(self, path: str, headers: Mapping[str, str], tls: ssl.SSLContext) -> tuple[int, dict[str, Any]]:
        url = URL(self._settings.vault) / "v1" / path
        try:
            async with (
                aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls), timeout=_TIMEOUT) as session,
                session.get(url, headers=headers, allow_redirects=False) as answer,
            ):
                return answer.status, _json_object(await answer.read())
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            reason = str(error) or type(error).__name__
            is_distrusted = isinstance(error, aiohttp.ClientConnectorCertificateError)
            hint = "name the file with the authority of its certificate as vault_ca" if is_distrusted else ""
            raise PistageError(
                Code.UNAVAILABLE, f"{self._settings.vault} does not answer: {reason}", hint=hint
            ) from None

    def _headers(self) -> dict[str, str]:
        """The token is read at each request, so that whoever renews it needs to write the file alone."""
        file = self._settings.vault_token_file
        token = {} if file is None else {"X-Vault-Token": read_token_file(file, what="the token for Vault")}
        return {"X-Vault-Request": "true"} | token

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Reading the authorities that the system trusts takes some ten milliseconds."""
        file = self._settings.vault_ca
        if file is None:
            return ssl.create_default_context()
        try:  # bundles have comments in all languages
            return ssl.create_default_context(
                cadata=read_secret(file, what="vault_ca").encode("ascii", "replace").decode()
            )
        except ssl.SSLError:
            raise PistageError(Code.USAGE, f"vault_ca {file} has no certificate", hint="it must be in PEM") from None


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
        case 400, _ if reason.startswith("Upgrading"):  # an engine of version 1, to version 2
            pass
        case ((400 | 401 | 403), _):
            hint = "see vault_token_file of the masters, and the policies of that token"
            return PistageError(Code.FORBIDDEN, f"Vault refuses to give {place}: {reason}", hint=hint)
    return PistageError(Code.UNAVAILABLE, f"Vault cannot give {place} now: {reason}")


def _reason_in(body: Mapping[str, Any]) -> str:
    """The errors of an answer in one line. Vault makes a list with bullets of several, and a heading for it."""
    errors = body.get("errors")
    lines = [line.strip() for error in errors for line in str(error).splitlines()] if isinstance(errors, list) else []
    bullets = [line.removeprefix("* ") for line in lines if line.startswith("* ")]
    return "; ".join(bullets or [line for line in lines if line])
