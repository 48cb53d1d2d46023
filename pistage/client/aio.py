"""The network for programs with an event loop, based on aiohttp."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, TypeVar

import aiohttp
from yarl import URL

from pistage.client.network import CONNECT_S, BrokenError, untrusted
from pistage.client.proxies import proxy_for
from pistage.client.tls import trusting

T = TypeVar("T")
_FAILURES = (aiohttp.ClientError, ConnectionError)


class AioNetwork:
    """Sends requests through one aiohttp session; see `HttpNetwork`. `authorities` are as for `SocketNetwork`."""

    def __init__(self, authorities: str = "") -> None:
        self._authorities = authorities
        self._session: aiohttp.ClientSession | None = None

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> AioAnswer:
        """See `HttpNetwork`."""
        if self._session is None:
            connector = aiohttp.TCPConnector(ssl=trusting(self._authorities)) if self._authorities else None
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
        except TimeoutError:  # aiohttp's timeouts are connection errors, too
            raise
        except aiohttp.ClientConnectorCertificateError as error:
            known = error.certificate_error
            raise untrusted(error.host, getattr(known, "verify_message", "") or str(known)) from error
        except _FAILURES as error:
            raise BrokenError(_reason(error)) from error
        return AioAnswer(response)

    async def sleep(self, seconds: float) -> None:
        """See `HttpNetwork`."""
        await asyncio.sleep(seconds)

    async def aside(self, work: Callable[..., T], *arguments: Any) -> T:
        """See `HttpNetwork`."""
        return await asyncio.to_thread(work, *arguments)

    def another(self) -> AioNetwork:
        """See `HttpNetwork`."""
        return AioNetwork(self._authorities)

    async def close(self) -> None:
        """See `HttpNetwork`."""
        if self._session is not None:
            await self._session.close()


class AioAnswer:
    """See `Response`."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self.status, self.reason = response.status, response.reason or ""

    def header(self, name: str, default: str = "") -> str:
        """See `Response`."""
        return self._response.headers.get(name, default)

    async def read(self) -> bytes:
        """See `Response`."""
        try:
            return await self._response.read()
        except TimeoutError:
            raise
        except _FAILURES as error:
            raise BrokenError(_reason(error)) from error

    async def pieces(self) -> AsyncIterator[bytes]:
        """See `Response`."""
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
        """See `Response`."""
        self._response.close()


async def through_proxy(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Middleware of a session: send a request through the proxy that the environment names for it.

    aiohttp's own ways do not fit: `trust_env` reads .netrc, too, and `proxy=` shows the session's token to the proxy.
    """
    if (proxy := proxy_for(str(request.url))) is not None:
        request.update_proxy(URL(proxy.url), None, dict(proxy.headers))  # these headers go with CONNECT alone
        if not request.is_ssl():
            request.headers.update(proxy.headers)
    return await send(request)


def _reason(error: BaseException) -> str:
    """The reason why a connection failed, as the system describes it; aiohttp's messages name its internals."""
    match error:
        case aiohttp.ClientConnectorDNSError():
            return f"the name {error.host} is not known"
        case aiohttp.ClientHttpProxyError():
            return f"the proxy answered {error.status} {error.message}"
        case aiohttp.ClientConnectorSSLError():
            return str(error)
        case aiohttp.ClientConnectorError() if error.os_error.errno:
            return os.strerror(error.os_error.errno).lower()
        case _:
            return str(error) or type(error).__name__
