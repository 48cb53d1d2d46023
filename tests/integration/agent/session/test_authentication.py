"""Tests of how an agent authenticates its connection to a master.

TLS and token errors must come with advice, and a proxy must not see the token.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from pistage.agent.session.authentication import MasterAccess, url_at
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.web import http as checks
from pistage.master.web.authentication import require_token
from pistage.master.web.server import PortTls, listening
from tests.support.fake_proxy import a_proxy
from tests.support.master.tls.certificates import certificates


@pytest.mark.parametrize(
    ("trusted", "age_days", "advice"),
    [("other", 0, "set tls_ca"), ("own", 60, "has expired; compare the clocks"), ("own", -60, "compare the clocks")],
)
async def test_a_refused_certificate_is_explained(tmp_path: Path, trusted: str, age_days: int, advice: str) -> None:
    make_key_file(tmp_path / "own")
    make_key_file(tmp_path / "other")
    own = certificates(tmp_path / "own")
    own.renew(datetime.now(UTC) - timedelta(days=age_days))
    access = MasterAccess(tls=certificates(tmp_path / trusted).to_masters)
    tls = PortTls(context=own.server, takes_plain=False)
    async with listening([], (), "127.0.0.1", 0, tls) as port, access.http() as http:
        with pytest.raises(aiohttp.ClientError) as caught:
            await http.get(f"https://127.0.0.1:{port}")
    assert advice in access.explain(caught.value)


@pytest.mark.parametrize(
    ("scheme", "advice"),
    [("http", "set masters to https:// URLs"), ("https", "a new join token from `pistage agent token`")],
)
async def test_wrong_scheme_or_cluster_token_is_explained(tmp_path: Path, scheme: str, advice: str) -> None:
    make_key_file(tmp_path / "key")
    own = certificates(tmp_path / "key")
    access = MasterAccess(token="of-another-cluster", tls=own.to_masters)
    middlewares = [checks.explain_errors, require_token("of-this-cluster")]
    tls = PortTls(context=own.server, takes_plain=False)
    async with listening([], middlewares, "127.0.0.1", 0, tls) as port, access.http() as http:
        with pytest.raises(aiohttp.ClientError) as caught:
            await http.ws_connect(f"{scheme}://127.0.0.1:{port}/agent/v1/session")
    assert advice in access.explain(caught.value)


async def test_proxy_tunnel_does_not_expose_the_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def session(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_str(request.headers["Authorization"])
        return socket

    make_key_file(tmp_path / "key")
    own = certificates(tmp_path / "key")
    access, tls = MasterAccess(token="t0ken", tls=own.to_masters), PortTls(context=own.server, takes_plain=True)
    async with (
        listening([("GET", "/ci/session", session)], (), "127.0.0.2", 0, tls) as direct,
        listening([("GET", "/ci/session", session)], (), "127.0.0.1", 0, tls) as port,
        a_proxy(monkeypatch) as proxy,
        access.http() as http,
    ):
        for master in (f"https://m.test:{port}/ci/", f"http://127.0.0.2:{direct}/ci"):
            async with http.ws_connect(url_at(URL(master), "/session")) as socket:
                assert await socket.receive_str() == "Bearer t0ken"
        (head,) = proxy.heads
        assert head.startswith("CONNECT m.test:") and "t0ken" not in head
        proxy.refuses = True
        with pytest.raises(aiohttp.ClientError) as caught:
            await http.ws_connect(f"https://m.test:{port}")
    assert "the proxy in HTTPS_PROXY answered 407" in access.explain(caught.value)
