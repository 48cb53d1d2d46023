"""Tests that a private engine reaches only the registry API of a port on the agent's loopback."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestClient
from yarl import URL

from pistage.agent.runtimes.gateway.loopback import LoopbackRegistry, loopback_port
from tests.support.ports import free_port

DIGEST = "sha256:" + "a" * 64
Client = TestClient[web.BaseRequest, None]


async def echo(request: web.BaseRequest) -> web.Response:
    if request.path == "/v2/":
        return web.Response(status=401, headers={"WWW-Authenticate": 'Bearer realm="http://localhost:1/token?a=1"'})
    return web.json_response([request.raw_path, request.headers.get("Authorization"), await request.text()])


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with (
        RawTestServer(echo) as service,
        TestClient(RawTestServer(LoopbackRegistry(f"127.0.0.1:{service.port}").handle)) as client,
    ):
        yield client


async def test_an_upload_passes_with_its_query_and_login(client: Client) -> None:
    path = f"/v2/team/shop/blobs/uploads/4f-2?_state=a-b&digest={DIGEST}"
    answer = await client.put(path, data=b"layer", headers={"Authorization": "Basic eDp5"})
    assert await answer.json() == [path, "Basic eDp5", "layer"]


async def test_other_requests_are_refused(client: Client) -> None:
    for path in ("/", "/admin", "/v2/keys/a", "/v2/_catalog", "/v2/../a/manifests/1", "/v2/a/manifests/%2e%2e%2fb"):
        answer = await client.session.get(URL(f"http://127.0.0.1:{client.port}{path}", encoded=True))
        assert answer.status == 403, path
    assert (await client.delete(f"/v2/shop/manifests/{DIGEST}")).status == 403


async def test_the_token_path_passes_once_the_registry_has_named_it(client: Client) -> None:
    assert [(await client.get(path)).status for path in ("/token", "/v2/", "/token?a=1")] == [403, 401, 200]


async def test_a_closed_port_is_named_in_the_error() -> None:
    async with TestClient(RawTestServer(LoopbackRegistry(registry := f"127.0.0.1:{free_port()}").handle)) as client:
        assert f"no HTTP registry answers at {registry} on the agent" in await (await client.get("/v2/")).text()


def test_only_loopback_registries_have_a_port() -> None:
    names = ("localhost:5000", "127.0.0.1:80", "localhost", "example.org:5000", "localhost:70000")
    assert [loopback_port(name) for name in names] == [5000, 80, 0, 0, 0]
