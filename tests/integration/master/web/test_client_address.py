"""No client can choose the address that it is known by."""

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
async def test_only_a_trusted_proxy_names_its_client(peer: str, forwarded_for: str, expected: str) -> None:
    assert address_of(await received(peer, {"X-Forwarded-For": forwarded_for})) == expected


async def test_only_a_master_of_the_cluster_names_its_client() -> None:
    named = client_address_header(await received("192.0.2.9", {}))
    assert address_of(await received("192.0.2.1", named)) == "192.0.2.9"
    assert address_of(await received("192.0.2.1", named, token="another")) == "192.0.2.1"


def test_a_proxy_that_is_no_address_is_refused() -> None:
    with pytest.raises(PistageError, match=r"trusted_proxies: 'proxy\.example'"):
        trust_proxies("token", ["proxy.example"])
