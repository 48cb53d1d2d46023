"""Determining the client's IP address: a client cannot spoof it, and only trusted proxies and masters can forward
it.
"""

from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from pistage.errors import PistageError
from pistage.master.web.client_address import address_of, client_address_header, trust_proxies


async def received(peer: str, headers: dict[str, str], *, token: str = "token") -> web.Request:
    async def handler(request: web.Request) -> Any:
        return request

    transport = Mock(get_extra_info=lambda name, *_: (peer, 1) if name == "peername" else None)
    request = make_mocked_request("GET", "/", headers=headers, transport=transport)
    return await trust_proxies(token, ["10.0.0.0/24"])(request, handler)


@pytest.mark.parametrize(
    ("peer", "forwarded_for", "expected"),
    [
        ("192.0.2.1", "192.0.2.9", "192.0.2.1"),
        ("10.0.0.7", "192.0.2.9", "192.0.2.9"),
        ("10.0.0.7", "192.0.2.66, 192.0.2.9, 10.0.0.8", "192.0.2.9"),
        ("10.0.0.7", "unknown", "10.0.0.7"),
        ("10.0.0.7", "fe80::1%any text", "10.0.0.7"),
    ],
)
async def test_x_forwarded_for_is_accepted_only_from_a_trusted_proxy(
    peer: str, forwarded_for: str, expected: str
) -> None:
    assert address_of(await received(peer, {"X-Forwarded-For": forwarded_for})) == expected


async def test_forwarded_client_address_is_accepted_only_from_a_master() -> None:
    named = client_address_header(await received("192.0.2.9", {}))
    assert address_of(await received("192.0.2.1", named)) == "192.0.2.9"
    assert address_of(await received("192.0.2.1", named, token="another")) == "192.0.2.1"


def test_trusted_proxy_must_be_an_ip_address() -> None:
    with pytest.raises(PistageError, match=r"trusted_proxies: 'proxy\.example'"):
        trust_proxies("token", ["proxy.example"])
