"""Tests of the agent's connection to a remote Docker engine over TLS, against a fake server.

The client reads Docker's TLS environment variables, and can wait for any number of containers at once.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import trustme
from aiohttp import web

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError

CONTAINERS = 130  # more than the HTTP client's default connection limit
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


async def version(request: web.Request) -> web.Response:
    return web.json_response({"ApiVersion": "1.44", "Version": "25.0.0"})


@pytest.fixture
async def waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[asyncio.Queue[str]]:
    """Start a fake engine that requires a client certificate.

    Yield a queue of the container names in its wait requests.
    """
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    client = authority.issue_cert("client@example.org")
    client.private_key_pem.write_to_path(tmp_path / "key.pem")
    client.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    heard: asyncio.Queue[str] = asyncio.Queue()
    is_over = asyncio.Event()

    async def wait(request: web.Request) -> web.Response:
        heard.put_nowait(request.match_info["name"])
        await is_over.wait()
        return web.json_response({"StatusCode": 0})

    app = web.Application()
    app.add_routes([web.get("/version", version), web.post("/v1.44/containers/{name}/wait", wait)])
    runner = web.AppRunner(app, shutdown_timeout=0)
    await runner.setup()
    await (site := web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context)).start()
    assert site._server is not None
    port = site._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
    monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{port}")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path))
    yield heard
    is_over.set()
    await runner.cleanup()


@pytest.mark.parametrize("value", ["1", "true"])
async def test_all_containers_are_awaited_concurrently_over_tls(
    waited_for: asyncio.Queue[str], monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("DOCKER_TLS_VERIFY", value)
    engine = Engine("")
    await engine.connect()
    names = {f"c{number}" for number in range(CONTAINERS)}
    async with asyncio.TaskGroup() as group:
        waits = [group.create_task(engine.wait(name)) for name in names]
        assert {await waited_for.get() for _ in waits} == names
        for wait in waits:
            wait.cancel()
    await engine.close()


async def test_missing_certificates_error_names_docker_cert_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path / "nowhere"))
    with pytest.raises(EngineGoneError, match=r"nowhere \(DOCKER_CERT_PATH\)"):
        await Engine("tcp://127.0.0.1:1").connect()
