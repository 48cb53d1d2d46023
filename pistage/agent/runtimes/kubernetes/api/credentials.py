"""Loads the agent's credentials for the Kubernetes API server, and reloads them when they expire or are rotated."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import ApiAccess, CredentialPlugin, ServerEntry
from pistage.core.values.text import end_of, strip_invisible
from pistage.errors import PistageError
from pistage.files import load_key_pair, read_text, tls_trusting
from pistage.value import Frozen, Hidden

_FILES_READ_EVERY_S: Final = 60.0
_PLUGIN_TIMEOUT_S: Final = 60.0
_EARLY_S: Final = 10.0  # refresh a plugin's credential this long before it expires
_STDERR_EXCERPT_CHARS: Final = 300
_ALREADY_EXPIRED: Final = 0.0  # a Unix time in the past


class RequestCredentials(Frozen):
    """The TLS context and headers that authenticate a request to the API server."""

    tls: ssl.SSLContext
    headers: Hidden[Mapping[str, str]]


class ApiCredentials:
    """Loads and caches the credentials of a kubeconfig user."""

    def __init__(self, access: ApiAccess) -> None:
        self._access = access
        self._lock = asyncio.Lock()
        self._known: RequestCredentials | None = None
        self._until = _ALREADY_EXPIRED  # expiry of the cached credentials, in Unix time
        self._tls_inputs: tuple[bytes, ...] = ()  # the CA, certificate and key of the cached TLS context

    async def current(self) -> RequestCredentials:
        """Return the current credentials. Raise `KubernetesGoneError` if they cannot be loaded."""
        async with self._lock:
            if self._known is None or time.time() >= self._until:
                try:
                    self._known = await self._load()
                except (OSError, ValueError, PistageError) as error:
                    raise KubernetesGoneError(f"the credentials cannot be used: {error}") from None
            return self._known

    def note_refused(self, presented: RequestCredentials) -> None:
        """Force a reload after the server rejected these credentials with a 401."""
        if presented is self._known:
            self._until = _ALREADY_EXPIRED

    async def _load(self) -> RequestCredentials:
        server = self._access.server
        user = self._access.user
        authority = _content(server.certificate_authority_data, server.certificate_authority)
        certificate = _content(user.client_certificate_data, user.client_certificate)
        key = _content(user.client_key_data, user.client_key)
        token_in_file = strip_invisible(read_text(user.token_file)) if user.token_file else None
        token = token_in_file or user.token
        until = time.time() + _FILES_READ_EVERY_S
        if user.plugin is not None and not (token or certificate):
            status = await _run_plugin(user.plugin, server, authority)
            token = status.get("token")
            certificate = status.get("clientCertificateData", "").encode()
            key = status.get("clientKeyData", "").encode()
            until = _refresh_time_of(status)
        if token and not (token.isascii() and token.isprintable()):
            raise ValueError("the token is not one line of ASCII")
        # Reuse the TLS context for as long as possible, because pooled connections are tied to it.
        if self._known is not None and self._tls_inputs == (authority, certificate, key):
            tls = self._known.tls
        else:
            tls = _tls(server, authority, certificate, key)
        self._tls_inputs = (authority, certificate, key)
        self._until = until
        return RequestCredentials(tls=tls, headers={"Authorization": f"Bearer {token}"} if token else {})


def _content(data: bytes | None, file: Path | None) -> bytes:
    """Return a value that a kubeconfig gives either inline or as a file, or b"" if it gives neither."""
    if data:
        return data
    return b"" if file is None else file.read_bytes()


def _refresh_time_of(plugin_status: Mapping[str, str]) -> float:
    """Return when to run a credential plugin again, in Unix time. A credential without an expiry lasts forever."""
    expiration = plugin_status.get("expirationTimestamp")
    if not expiration:
        return float("inf")
    return datetime.fromisoformat(expiration).timestamp() - _EARLY_S


def _tls(server: ServerEntry, authority: bytes, certificate: bytes, key: bytes) -> ssl.SSLContext:
    context = tls_trusting(authority, what="certificate-authority")
    if server.insecure_skip_tls_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if certificate:
        load_key_pair(context, certificate, key or certificate)
    return context


async def _run_plugin(plugin: CredentialPlugin, server: ServerEntry, authority: bytes) -> dict[str, str]:
    """Run a credential plugin, and return the `status` of its ExecCredential. Raise `ValueError` on failure."""
    cluster = {"server": server.server, "certificate-authority-data": base64.b64encode(authority).decode()}
    spec = {"interactive": False} | ({"cluster": cluster} if plugin.provides_cluster else {})
    exec_info = json.dumps({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec})
    own = {one.get("name", ""): one.get("value", "") for one in plugin.env or ()}
    process = await asyncio.create_subprocess_exec(
        plugin.command,
        *plugin.args or (),
        env={**os.environ, **own, "KUBERNETES_EXEC_INFO": exec_info},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(_PLUGIN_TIMEOUT_S):
            out, err = await process.communicate()
    except TimeoutError:
        raise ValueError(f"{plugin.command} did not end within {_PLUGIN_TIMEOUT_S:g} s") from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        excerpt = end_of(err.decode(errors="replace").strip(), _STDERR_EXCERPT_CHARS)
        raise ValueError(f"{plugin.command} ended with exit code {process.returncode}: {excerpt}")
    with suppress(ValueError):
        match json.loads(out):
            case {"status": {"token": str()} | {"clientCertificateData": str()} as status}:
                return {name: value for name, value in status.items() if isinstance(value, str)}
    raise ValueError(f"{plugin.command} printed no ExecCredential with a token or a certificate")
