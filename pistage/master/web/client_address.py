"""Determines a client's IP address, including behind trusted proxies and when another master forwards the request."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from aiohttp import hdrs, web
from aiohttp.typedefs import Middleware

from pistage.errors import Code, PistageError
from pistage.master.web.credentials import credential_of
from pistage.master.web.http import Handler
from pistage.value import Frozen

#: The header in which a forwarding master passes the client's address, with a signature.
_CLIENT_HEADER: Final = "Pistage-Client"


class _Trust(Frozen, kw_only=False):
    """Who may report a client's address: masters, which sign it with `key`, and the hosts in `proxies`."""

    key: bytes
    proxies: tuple[IPv4Network | IPv6Network, ...]

    def signed(self, address: str) -> str:
        signature = hmac.new(self.key, f"client {address}".encode("utf-8", "surrogateescape"), "sha256")
        return f"{address} {signature.hexdigest()}"

    def is_proxy(self, address: str) -> bool:
        return _is_address(address) and any(ip_address(address) in network for network in self.proxies)


_TRUST: Final = web.RequestKey("trust", _Trust)


def trust_proxies(token: str | None, proxies: Sequence[str]) -> Middleware:
    """Return middleware that makes `address_of` trust the given proxy addresses or networks.

    Raises PistageError `usage` if an entry is neither an address nor a network.
    """
    try:
        networks = tuple(ip_network(one, strict=False) for one in proxies)
    except ValueError as error:
        raise PistageError(Code.USAGE, f"trusted_proxies: {error}", hint="such as 10.0.0.7 or 10.0.0.0/24") from None
    trust = _Trust((credential_of(token) or "").encode(), networks)

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        request[_TRUST] = trust
        return await handler(request)

    return middleware


def address_of(request: web.Request) -> str:
    """Return the client's IP address. Clients cannot spoof it with headers."""
    address = request.remote or ""
    trust = request.get(_TRUST)
    if trust is None:
        return address
    return _address_from_master(request, trust) or _address_behind_proxies(request, trust, peer=address)


def client_address_header(request: web.Request) -> dict[str, str]:
    """Return the signed header that passes this request's client address to another master."""
    trust = request.get(_TRUST)
    return {} if trust is None else {_CLIENT_HEADER: trust.signed(address_of(request))}


def _address_from_master(request: web.Request, trust: _Trust) -> str | None:
    """Return the address that a forwarding master has signed, or None if the header is absent or invalid."""
    if signed := request.headers.get(_CLIENT_HEADER, ""):
        claimed, _, _ = signed.partition(" ")
        if signed.isascii() and hmac.compare_digest(signed, trust.signed(claimed)) and _is_address(claimed):
            return claimed
    return None


def _address_behind_proxies(request: web.Request, trust: _Trust, *, peer: str) -> str:
    """Follow X-Forwarded-For from `peer`, the host that has connected, back to the first host that is not trusted.

    Each proxy appends the address of its own client, so the header is read from right to left. An entry is believed
    only if a trusted proxy has appended it. Anything further to the left may be forged.
    """
    forwarded = ",".join(request.headers.getall(hdrs.X_FORWARDED_FOR, ()))
    hops = [hop.strip() for hop in forwarded.split(",")]
    address = peer
    while hops and hops[-1] and _is_address(hops[-1]) and trust.is_proxy(address):
        address = hops.pop()
    return address


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # an IPv6 zone can contain arbitrary text
