"""The asyncio implementation of the client's HTTP layer, based on aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import aiohttp
from yarl import URL

from pistage.client.network import CONNECT_S, BrokenError, untrusted_certificate_error
from pistage.client.proxies import proxy_for
from pistage.client.tls import cluster_tls_context, system_tls_context
from pistage.platforms import describe_os_error

_FAILURES = (aiohttp.ClientError, ConnectionError)


class AioNetwork:
    """An `HttpNetwork` that sends requests through one aiohttp session.

    `authorities` has the CA certificates to trust, as for `SocketNetwork`.
    """

    def __init__(self, authorities: str = "") -> None:
        self._authorities = authorities
        self._session: aiohttp.ClientSession | None = None

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> AioResponse:
        """Send a request, and return the response once its headers have arrived. See `HttpNetwork.send`."""
        if self._session is None:
            tls = cluster_tls_context(self._authorities) if self._authorities else system_tls_context()
            connector = aiohttp.TCPConnector(ssl=tls)
            self._session = aiohttp.ClientSession(connector=connector, middlewares=[through_proxy])
        try:
            response = await self._session.request(
                method,
                URL(url, encoded=True),
                headers=headers,
                data=body,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=silence_s),
            )
        except TimeoutError:  # aiohttp's timeouts are also connection errors, so catch them first
            raise
        except aiohttp.ClientConnectorCertificateError as error:
            cause = error.certificate_error
            raise untrusted_certificate_error(error.host, getattr(cause, "verify_message", "") or str(cause)) from error
        except _FAILURES as error:
            raise BrokenError(_reason(error)) from error
        return AioResponse(response)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def aside[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Run blocking `work` in a thread."""
        return await asyncio.to_thread(work, *arguments)

    def another(self) -> AioNetwork:
        """Return a new `AioNetwork` for another client.

        It trusts the same CA certificates, and has its own aiohttp session.
        """
        return AioNetwork(self._authorities)

    async def close(self) -> None:
        """Close the aiohttp session."""
        if self._session is not None:
            await self._session.close()


class AioResponse:
    """A `Response` that wraps an aiohttp response, and converts its connection errors to `BrokenError`."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self.status = response.status
        self.reason = response.reason or ""

    def header(self, name: str, default: str = "") -> str:
        """Return the value of a response header, or `default`."""
        return self._response.headers.get(name, default)

    async def read(self) -> bytes:
        """Read the whole body."""
        try:
            return await self._response.read()
        except TimeoutError:
            raise
        except _FAILURES as error:
            raise BrokenError(_reason(error)) from error

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as they arrive."""
        content = self._response.content
        while True:
            try:
                piece = await content.readany()
            except TimeoutError:
                raise
            except _FAILURES as error:
                raise BrokenError(_reason(error)) from error
            if not piece:
                return
            yield piece

    def close(self) -> None:
        """Release the connection."""
        self._response.close()


async def through_proxy(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Send a request through the proxy that the environment configures for its URL. This is an aiohttp middleware.

    aiohttp's built-in options are unsuitable: `trust_env` also reads .netrc, and `proxy=` reveals the session's token
    to the proxy.
    """
    if (proxy := proxy_for(str(request.url))) is not None:
        # Aiohttp sends the proxy's headers only in a CONNECT request.
        request.update_proxy(URL(proxy.url), None, dict(proxy.headers))
        if not request.is_ssl():
            request.headers.update(proxy.headers)
    return await send(request)


def _reason(error: BaseException) -> str:
    """Describe a connection failure in the system's terms, because aiohttp's messages expose its internals."""
    match error:
        case aiohttp.ClientConnectorDNSError():
            return f"the name {error.host} is not known"
        case aiohttp.ClientHttpProxyError():
            return f"the proxy answered {error.status} {error.message}"
        case aiohttp.ClientConnectorSSLError():
            return str(error)
        case aiohttp.ClientConnectorError() if error.os_error.errno:
            return describe_os_error(error.os_error)
        case _:
            return str(error) or type(error).__name__
