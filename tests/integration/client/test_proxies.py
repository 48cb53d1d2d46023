"""Tests of the client with HTTP proxies from the environment, and with redirects from a reverse proxy."""

import os
from pathlib import Path

import pytest
from aiohttp import web

from pistage.client import Client
from pistage.client.proxies import proxy_for
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.web.server import PortTls, listening
from tests.support.client_networks import each_network, on_each_network  # noqa: F401 - the fixture of this mark
from tests.support.fake_proxy import a_proxy
from tests.support.master.tls.certificates import certificates

PROXY = "http://proxy.test:3128"


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("variables", "url", "proxy"),
    [
        ({}, "https://m.test", None),
        ({"HTTPS_PROXY": PROXY}, "https://m.test", PROXY),
        ({"HTTPS_PROXY": PROXY}, "http://m.test", None),
        ({"http_proxy": "proxy.test:3128"}, "http://m.test", PROXY),
        ({"HTTP_PROXY": "http://other.test", "http_proxy": "http://a:b@proxy.test:3128/"}, "http://m.test", PROXY),
        ({"HTTP_PROXY": PROXY, "http_proxy": ""}, "http://m.test", None),
        *(({"HTTP_PROXY": PROXY}, f"http://{host}:8470", None) for host in ("localhost", "127.0.0.1", "[::1]")),
        *(({"HTTP_PROXY": PROXY, "NO_PROXY": no}, "http://a.m.test:1", None) for no in ("*", "x, .test", "a.m.test:1")),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "x, *.M.test"}, "http://a.m.test:1", None),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "*.m.test"}, "http://am.test", PROXY),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "m.test"}, "http://am.test", PROXY),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "x, 192.0.2.0/25"}, "http://192.0.2.1:8470", None),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "x, 192.0.2.0/25"}, "http://192.0.2.200:8470", PROXY),
        ({"HTTP_PROXY": PROXY, "NO_PROXY": "2001:db8::1"}, "http://[2001:db8::1]:8470", None),
    ],
)
def test_proxy_variables_follow_the_usual_conventions(
    variables: dict[str, str], url: str, proxy: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = proxy_for(url)
    assert (found and found.url) == proxy


@pytest.mark.parametrize(
    "value", ["socks5://a:secret@p.test", "https://p.test", "http://a:secret@p.test:x", "http://["]
)
def test_invalid_proxy_is_reported_without_its_password(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", value)
    with pytest.raises(PistageError, match="HTTPS_PROXY: expected http://") as caught:
        proxy_for("https://m.test")
    assert "secret" not in str(caught.value)


async def cluster(request: web.Request) -> web.Response:
    return web.json_response({"node": request.headers["Authorization"]})


@on_each_network
@pytest.mark.parametrize(("scheme", "asked"), [("http", "GET http://m.test:"), ("https", "CONNECT m.test:")])
async def test_proxy_sees_the_token_only_without_tls(
    scheme: str, asked: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_key_file(tmp_path / "key")
    own = certificates(tmp_path / "key")
    tls = PortTls(context=own.server, takes_plain=True)
    async with (
        listening([("GET", "/api/v1/cluster", cluster)], (), "127.0.0.1", 0, tls) as port,
        a_proxy(monkeypatch) as proxy,
    ):
        async with Client([f"{scheme}://m.test:{port}"], "t0ken", tls_ca=own.authority) as client:
            assert (await client.fetch_cluster())["node"] == "Bearer t0ken"
        (head,) = proxy.heads
        assert head.startswith(asked) and ("t0ken" in head) == (scheme == "http")
        proxy.refuses = True
        async with Client([f"{scheme}://m.test:{port}"], first_patience_s=0) as client:
            with pytest.raises(PistageError, match="answered 407") as caught:
                await client.fetch_cluster()
    assert "through the proxy http://127.0.0.1:" in caught.value.hint and "NO_PROXY" in caught.value.hint


async def redirect(request: web.Request) -> web.Response:
    return web.Response(status=int(request.match_info["status"]), headers={"Location": request.match_info["to"]})


ROUTES = [("GET", "/ci/api/v1/cluster", cluster), ("GET", r"/{status:\d+}{to:/.*?}/only/api/v1/cluster", redirect)]


@on_each_network
@pytest.mark.parametrize("status", [307, 308])
async def test_a_redirect_to_another_path_is_followed_and_remembered(status: int) -> None:
    async with listening(ROUTES, (), "127.0.0.1", 0) as port:
        url = f"http://127.0.0.1:{port}"
        async with Client([f"{url}/{status}/ci/api/v1/cluster/only"], "t") as client:
            assert (await client.fetch_cluster())["node"] == "Bearer t"
            assert client.server == f"{url}/ci"


@pytest.mark.parametrize(
    ("status", "to", "advice"),
    [(301, "/ci/api/v1/cluster", "set --server to {}/ci"), (307, "/sso", "not a master's API")],
)
async def test_a_redirect_that_is_not_followed_is_shown(status: int, to: str, advice: str) -> None:
    async with listening(ROUTES, (), "127.0.0.1", 0) as port:
        url = f"http://127.0.0.1:{port}"
        async with Client([f"{url}/{status}{to}/only"], "t") as client:
            with pytest.raises(PistageError, match=f"redirects to {url}{to} ") as caught:
                await client.fetch_cluster()
    assert caught.value.code is Code.USAGE and advice.format(url) in caught.value.hint


async def test_redirect_from_https_to_http_is_rejected(tmp_path: Path) -> None:
    async def to_plain(request: web.Request) -> web.Response:
        raise web.HTTPPermanentRedirect(request.url.with_scheme("http"))

    make_key_file(tmp_path / "key")
    own = certificates(tmp_path / "key")
    tls = PortTls(context=own.server, takes_plain=True)
    async with (
        listening([("GET", "/api/v1/cluster", to_plain)], (), "127.0.0.1", 0, tls) as port,
        Client([f"https://127.0.0.1:{port}"], "t", tls_ca=own.authority) as client,
    ):
        with pytest.raises(PistageError, match="without TLS"):
            await client.fetch_cluster()
