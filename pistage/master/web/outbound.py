"""Sends HTTP requests to user-configured URLs, with protection against server-side request forgery (SSRF).

No request reaches a loopback, link-local or private address unless the configuration allows it. A host name is resolved
once, all of its addresses are checked, and the connection goes to a checked address. An HTTP proxy is also given a
checked address instead of the name, unless the configuration leaves the check of names to the proxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC
from email.utils import parsedate_to_datetime
from ipaddress import ip_address
from typing import Any, Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from pistage import wire
from pistage.client.proxies import proxy_for
from pistage.client.tls import system_tls_context
from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.core.notices import NoticeState, explanation_in, state_after_answer
from pistage.core.ssrf import AddressRules, literal_in
from pistage.errors import PistageError
from pistage.value import Frozen

log = logging.getLogger(__name__)

_ANSWER_S: Final = 2.0  # time to read the rest of a response, so that the server sees a clean close
#: DNS lookups have their own threads. There are two per concurrent request, because an unresponsive name server blocks
#: a thread even after its request has timed out.
_LOOKUPS_AT_ONCE: Final = 2 * limits.NOTICES_AT_ONCE
_RULE_HINT: Final = "the masters' notice_allow setting lists the allowed addresses"
_UNRESOLVED: Final = (
    "its host name could not be resolved; if only the proxy can, set notice_proxy_resolves on the masters"
)

#: A function that resolves a host name to its IP addresses.
Lookup = Callable[[str], Awaitable[Sequence[str]]]


class PostResult(Frozen):
    """The result of one outbound POST request.

    `retry_after_ms` is the delay that the server requested. `reason` never contains the URL.
    """

    verdict: NoticeState
    status: int | None = None
    retry_after_ms: int | None = None
    reason: str = ""


class _ForbiddenAddressError(Exception):
    """A host name resolves to a forbidden address. It is not an OSError, which aiohttp treats as a network failure."""


class _UnresolvedError(OSError):
    """The master cannot resolve the host name of a request that would go through the proxy."""


#: The reason to report for each error class, most specific first. The error's own text may leak the URL or an address.
_FAULTS: Final[tuple[tuple[type[Exception] | tuple[type[Exception], ...], str], ...]] = (
    (aiohttp.InvalidURL, "its URL cannot be used"),
    (
        TimeoutError,
        f"no answer within {limits.NOTICE_TOTAL_S:g} s, or no connection within {limits.NOTICE_CONNECT_S:g} s",
    ),
    (_UnresolvedError, _UNRESOLVED),
    (aiohttp.ClientProxyConnectionError, "the connection to the proxy failed"),
    (aiohttp.ClientConnectorDNSError, "its host name could not be resolved"),
    ((aiohttp.ClientConnectorCertificateError, aiohttp.ClientSSLError), "TLS verification of its host failed"),
    (aiohttp.ClientConnectorError, "the connection to its host failed"),
    (Exception, "the connection broke, or the response was not HTTP"),
)


class OutboundHttp:
    """The HTTP client that sends notifications, with SSRF protection. Each master has one, and must close it.

    With `proxy_resolves`, the proxy receives host names unchecked, and must itself refuse internal addresses.
    """

    def __init__(self, rules: AddressRules, *, lookup: Lookup | None = None, proxy_resolves: bool = False) -> None:
        self._rules = rules
        self._proxy_resolves = proxy_resolves
        self._threads = ThreadPoolExecutor(_LOOKUPS_AT_ONCE, "lookup")
        self._resolver = _CheckedResolver(rules, lookup or self._look_up)
        self._sessions: dict[bool, aiohttp.ClientSession] = {}  # keyed by whether the session connects to the proxy

    @classmethod
    def of_master(cls, settings: MasterConfig) -> OutboundHttp:
        """Create the client that a master's settings describe."""
        return cls(AddressRules.of(settings.notice_allow), proxy_resolves=settings.notice_proxy_resolves)

    async def close(self) -> None:
        """Close the connections, without waiting for stuck DNS lookups."""
        for session in self._sessions.values():
            await session.close()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def problem_of(self, url: str) -> str | None:
        """Check a notification URL without a DNS lookup.

        Return the reason why it may not be used, for example because its host is a forbidden IP address, or None if no
        problem is apparent.
        """
        try:
            address = literal_in(URL(url, encoded=True).raw_host or "")
        except ValueError:
            return "its host is neither a name nor an address"
        problem = None if address is None else self._rules.problem_of(address)
        return None if problem is None else f"its host is {problem}, which is refused: {_RULE_HINT}"

    async def post(self, url: str, body: bytes, headers: Mapping[str, str]) -> PostResult:
        """Send one POST request, without retries.

        This honors the proxy variables, and does not follow redirects. The result never quotes the response's body. It
        may have an explanation, if `explanation_in` recognizes the body.
        """
        if (problem := self.problem_of(url)) is not None:
            return PostResult(verdict=NoticeState.GIVEN_UP, reason=problem)
        try:
            async with await self._send(URL(url, encoded=True), body, headers) as response:
                return _result_of(response, await _drain(response))
        except _ForbiddenAddressError as refused:
            return PostResult(verdict=NoticeState.GIVEN_UP, reason=str(refused))
        except PistageError as unsupported:
            return PostResult(verdict=NoticeState.WAITING, reason=f"the master's {unsupported.message}")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            return PostResult(verdict=NoticeState.WAITING, reason=reason_of_fault(error))

    async def _send(self, url: URL, body: bytes, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Send the request through the proxy if one applies to the URL, and otherwise directly."""
        target = url
        proxy = proxy_for(str(url))
        if proxy is not None:
            target = await self._target_for_proxy(url)
            proxy = proxy_for(str(target))  # NO_PROXY may list the host's address instead of its name
        if proxy is None:
            return await self._client(is_proxied=False).post(url, data=body, headers=headers, allow_redirects=False)
        # `target` may have an address in place of the host name, so the Host header and TLS must get the name.
        # aiohttp sends `proxy_headers` only in the CONNECT request of a tunnel. Plain HTTP needs them in the request.
        is_tunneled = url.scheme == "https"
        request_headers = {**headers, "Host": url.host_port_subcomponent or ""}
        if not is_tunneled:
            request_headers.update(proxy.headers)
        return await self._client(is_proxied=True).post(
            target,
            data=body,
            headers=request_headers,
            allow_redirects=False,
            proxy=proxy.url,
            proxy_headers=proxy.headers,
            server_hostname=(url.raw_host or "").rstrip(".") if is_tunneled else None,
        )

    async def _target_for_proxy(self, url: URL) -> URL:
        """Replace the host name with a checked address, so that the proxy cannot resolve the name to another one."""
        host = url.raw_host or ""
        if literal_in(host) is not None:  # the host is an IP address, which `post` has already checked
            return url
        if self._proxy_resolves and not _is_localhost(host):
            return url
        try:
            async with asyncio.timeout(limits.NOTICE_CONNECT_S):
                found = await self._resolver.resolve(host)
        except OSError:
            raise _UnresolvedError from None
        chosen = next((one for one in found if one["family"] == socket.AF_INET), found[0])  # prefer IPv4
        return url.with_host(chosen["host"])

    def _client(self, *, is_proxied: bool) -> aiohttp.ClientSession:
        if is_proxied not in self._sessions:
            # Use one connection per request, so that no connection outlives the check of its address. The proxy's own
            # address comes from the administrator, and is not checked.
            connector = aiohttp.TCPConnector(
                ssl=system_tls_context(),
                resolver=None if is_proxied else self._resolver,
                use_dns_cache=False,
                force_close=True,
                limit=2 * limits.NOTICES_AT_ONCE,
                socket_factory=None if is_proxied else self._socket,
            )
            timeout = aiohttp.ClientTimeout(total=limits.NOTICE_TOTAL_S, sock_connect=limits.NOTICE_CONNECT_S)
            self._sessions[is_proxied] = aiohttp.ClientSession(
                connector=connector,
                timeout=timeout,
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                trust_env=False,
            )
        return self._sessions[is_proxied]

    def _socket(self, info: tuple[Any, Any, int, str, tuple[Any, ...]]) -> socket.socket:
        """Create the socket for a connection, after a final check of the address that it will connect to."""
        family, kind, protocol, _, (host, *_) = info  # one result of `socket.getaddrinfo`
        if (problem := self._rules.problem_of(ip_address(host))) is not None:
            raise OSError(f"refusing to connect to {problem}")
        made = socket.socket(family, kind, protocol)
        made.setblocking(False)
        return made

    async def _look_up(self, host: str) -> Sequence[str]:
        loop = asyncio.get_running_loop()
        found = await loop.run_in_executor(
            self._threads, lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
        )
        return [str(address[0]) for *_, address in found]


class _CheckedResolver(AbstractResolver):
    """A DNS resolver that rejects forbidden addresses. aiohttp connects to its results without another lookup."""

    def __init__(self, rules: AddressRules, lookup: Lookup) -> None:
        self._rules = rules
        self._lookup = lookup

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        addresses = [ip_address(text) for text in dict.fromkeys(await self._lookup(host))]
        if not addresses:
            raise OSError("no address")
        if (problem := self._rules.problem_among(addresses)) is not None:
            raise _ForbiddenAddressError(f"its host name resolves to {problem}, which is refused: {_RULE_HINT}")
        return [
            ResolveResult(
                hostname=host,
                host=str(address),
                port=port,
                proto=0,
                flags=socket.AI_NUMERICHOST,
                family=socket.AF_INET6 if address.version == 6 else socket.AF_INET,
            )
            for address in addresses
        ]

    async def close(self) -> None:
        pass


def _is_localhost(host: str) -> bool:
    """Return whether a name is `localhost` or ends in `.localhost`, which always means this machine (RFC 6761)."""
    last_label = host.lower().rstrip(".").split(".")[-1]
    return last_label == "localhost"


def _result_of(response: aiohttp.ClientResponse, body: bytes) -> PostResult:
    status = response.status
    verdict = state_after_answer(status)
    reason = "" if verdict is NoticeState.DELIVERED else f"it answered {status}"
    if 300 <= status < 400:
        reason += ", and redirects are not followed"
    elif reason and (explanation := explanation_in(body)):
        reason += f": {explanation}"
    return PostResult(verdict=verdict, status=status, retry_after_ms=retry_after_ms(response), reason=reason)


def reason_of_fault(error: Exception) -> str:
    """Describe why a request got no response, without revealing its URL."""
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"the proxy answered {error.status}"
    return next(reason for kinds, reason in _FAULTS if isinstance(error, kinds))


def retry_after_ms(response: aiohttp.ClientResponse) -> int | None:
    """Return the delay in milliseconds that the Retry-After header requests, capped at one hour, or None."""
    text = response.headers.get("Retry-After", "").strip()[:40]
    if text.isascii() and text.isdigit():
        return min(int(text) * 1000, limits.NOTICE_RETRY_AFTER_MAX_MS)
    try:
        at = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    at = at if at.tzinfo is not None else at.replace(tzinfo=UTC)
    return min(max(0, round(at.timestamp() * 1000) - wire.now_ms()), limits.NOTICE_RETRY_AFTER_MAX_MS)


async def _drain(response: aiohttp.ClientResponse) -> bytes:
    """Read as much of a response's body as the size and time limits allow, close the response, and return that part."""
    left = limits.NOTICE_ANSWER_BYTES_MAX
    body = b""
    with contextlib.suppress(TimeoutError, aiohttp.ClientError, OSError, ValueError):
        async with asyncio.timeout(_ANSWER_S):
            while left > 0 and (piece := await response.content.read(left)):
                left -= len(piece)
                body += piece
    response.close()
    return body
