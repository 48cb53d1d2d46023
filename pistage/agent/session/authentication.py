"""The agent's authentication to the masters: its bearer token, and the TLS context that verifies their certificates."""

from __future__ import annotations

import ssl
from typing import Any, Final, Self

import aiohttp
from yarl import URL

from pistage.client.aio import through_proxy
from pistage.client.network import untrusted_certificate_error
from pistage.client.tls import cluster_tls_context, system_tls_context
from pistage.config.layers import read_authority
from pistage.config.services import AgentConfig
from pistage.value import Frozen, Hidden

_JOIN: Final = "start it with --join and a new join token from `pistage agent token`"
_NO_PROXY: Final = "list the masters in NO_PROXY to reach them directly"


class MasterAccess(Frozen):
    """The credentials for all of an agent's connections. Without `tls`, the system's trust store is used."""

    token: Hidden[str | None] = None
    tls: ssl.SSLContext | None = None

    @classmethod
    def of(cls, settings: AgentConfig, token: str | None) -> Self:
        """Create the agent's credentials for connecting to the masters: `token` and the TLS settings.

        Raises PistageError `usage` if the `tls_ca` setting is not a certificate.
        """
        authorities = read_authority(settings)
        return cls(token=token, tls=cluster_tls_context(authorities) if authorities else None)

    def http(self, **options: Any) -> aiohttp.ClientSession:
        """Create an HTTP session that uses these credentials. The caller must close it."""
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        connector = aiohttp.TCPConnector(ssl=self.tls or system_tls_context())
        return aiohttp.ClientSession(headers=headers, connector=connector, middlewares=[_through_tunnel], **options)

    def explain(self, error: Exception) -> str:
        """Describe why connecting to a master failed, with a remedy if one is known."""
        match error:
            case aiohttp.WSServerHandshakeError():
                return self._explain_refusal(error)
            case aiohttp.ClientConnectorCertificateError(certificate_error=ssl.SSLCertVerificationError() as cause):
                refusal = untrusted_certificate_error(error.host, cause.verify_message)
                return f"{refusal}; {refusal.hint}"
            case aiohttp.ClientHttpProxyError():
                return f"the proxy in HTTPS_PROXY answered {error.status} {error.message}; {_NO_PROXY}"
            case aiohttp.ClientProxyConnectionError():
                return f"the proxy in HTTPS_PROXY, {error.host}:{error.port}, does not answer; {_NO_PROXY}"
            case TimeoutError():
                return "it did not answer in time"
            case _:
                return str(error) or type(error).__name__

    def _explain_refusal(self, error: aiohttp.WSServerHandshakeError) -> str:
        match error.status:
            case 400 if error.request_info.url.scheme in {"http", "ws"}:
                return "it answered 400; if it accepts only TLS, set masters to https:// URLs, and set tls_ca"
            case 401:
                how = "the token is not accepted" if self.token else "it requires a token and none is configured"
                return f"{how}: set token_file to the cluster token; if this agent used a join token, {_JOIN}"
            case 403:
                return f"this agent was rejected: it was revoked, or its token is not for agents; {_JOIN}"
            case status:
                return f"it answered {status}"


def url_at(master: URL, path: str) -> URL:
    """Return the URL of `path` on a master, preserving any path prefix that a reverse proxy requires."""
    return master.join(URL(master.raw_path.rstrip("/") + path))


async def _through_tunnel(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Use a proxy only for TLS connections. Without TLS there is no tunnel, and proxies do not pass WebSockets."""
    return await (through_proxy(request, send) if request.is_ssl() else send(request))
