"""Pushes to a real registry, directly and through a proxy that imitates faults."""

import json
import os
import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.common.registry import repository
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import MANIFEST_TYPES, ImagePlatform, RegistryError, digest_of
from pistage.agent.runtimes.common.registry.image_files import ImageFiles, ScopedBlobs
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.config.services import AgentConfig
from pistage.core.limits import MIB
from pistage.core.plans.plan import RegistryAuth
from tests.support.agent.runtimes.registries import PASSWORD, USER, TokenService, a_registry, with_passwords
from tests.support.image_archives import CONFIG
from tests.support.ports import free_port

pytestmark = pytest.mark.engine  # scripts/engine installs the registry

LOGIN = RegistryAuth(username=USER, password=PASSWORD)


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with a_registry(tmp_path_factory.mktemp("registry")) as found:
        yield found


@pytest.fixture
async def client(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RegistryClient]:
    monkeypatch.setattr(repository, "_PAUSE_S", 0.0)
    yield (made := RegistryClient())
    await made.close()


@pytest.fixture
def blobs(tmp_path: Path) -> ScopedBlobs:
    return ImageFiles(AgentConfig(data_dir=tmp_path), lambda: ImagePlatform(architecture="amd64")).scope("test")


async def an_index(blobs: ScopedBlobs, layer_bytes: int = 300_000, *, size_error: int = 0) -> str:
    """Store an image for two platforms, whose manifests omit the optional `mediaType`."""

    async def stored(kind: str, content: bytes | dict[str, object]) -> dict[str, object]:
        raw = content if isinstance(content, bytes) else json.dumps({"schemaVersion": 2, **content}, indent=1).encode()
        return {"mediaType": kind, "digest": await blobs.put(raw), "size": len(raw)}

    layer = await stored("application/vnd.oci.image.layer.v1.tar", os.urandom(layer_bytes))
    layers, entries = [layer | {"size": layer_bytes + size_error}], []
    for name in ("amd64", "arm64"):
        image = {"config": await stored(CONFIG, {"config": {"Cmd": [name]}}), "layers": layers}
        entries.append(await stored(MANIFEST_TYPES[1], image) | {"platform": {"os": "linux", "architecture": name}})
    return str((await stored("", {"manifests": entries}))["digest"])


@asynccontextmanager
async def a_proxy(address: str, rule: Callable[[web.BaseRequest], int | None]) -> AsyncIterator[str]:
    """Forward each request, unless `rule` returns a status, or 0 to break the connection."""

    async def answer(request: web.BaseRequest) -> web.Response:
        if (status := rule(request)) is not None:
            if not status and request.transport:
                request.transport.abort()
            return web.Response(status=status or 500)
        url, body = f"http://{address}{request.raw_path}", await request.read()
        async with aiohttp.request(request.method, url, headers=request.headers, data=body or None) as response:
            return web.Response(status=response.status, headers=response.headers, body=await response.read() or None)

    async with RawTestServer(answer) as server:
        yield f"127.0.0.1:{server.port}"


@pytest.mark.parametrize("way", ["password", "token"])
async def test_push_needs_a_login_and_keeps_the_digest(
    client: RegistryClient, blobs: ScopedBlobs, tmp_path: Path, way: str
) -> None:
    digest, tokens = await an_index(blobs), TokenService(tmp_path, port := free_port())
    with a_registry(tmp_path, auth=tokens.auth if way == "token" else with_passwords(tmp_path)) as address:
        name = parse_reference(f"{address}/library/shop")
        async with RawTestServer(tokens.answer, port=port):
            with pytest.raises(RegistryError, match=r"401.*registry login 127.0.0.1:\d+ --push"):
                await client.destination(name, None).push(blobs, digest, ["1"])
            with pytest.raises(RegistryError, match=r"401.*check the password"):
                await client.destination(name, RegistryAuth(username=USER, password="x")).push(blobs, digest, ["1"])
            await client.destination(name, LOGIN).push(blobs, digest, ["amd64", "arm64"])
            for tag in ("amd64", "arm64"):
                found = await client.configuration(
                    f"{address}/library/shop:{tag}", ImagePlatform(architecture=tag), LOGIN
                )
                assert (found.digest, found.command) == (digest, (tag,))


async def test_memory_does_not_grow_with_a_layer(client: RegistryClient, blobs: ScopedBlobs, address: str) -> None:
    digest = await an_index(blobs, 48 * MIB)
    first, second = (client.destination(parse_reference(f"{address}/{name}"), None) for name in ("first", "second"))
    tracemalloc.start()
    try:
        await first.push(blobs, digest)
        await second.push(first, digest, ["1"])
        assert tracemalloc.get_traced_memory()[1] < 12 * MIB
    finally:
        tracemalloc.stop()
    assert digest_of(await second.fetch_manifest("1")) == digest


@pytest.mark.parametrize("status", [503, 429, 0])
@pytest.mark.parametrize(
    "start", ["HEAD blobs", "POST blobs", "PUT blobs", "PUT manifests", "GET blobs", "GET manifests"]
)
async def test_temporary_failure_is_retried(
    client: RegistryClient, blobs: ScopedBlobs, address: str, start: str, status: int
) -> None:
    digest, faults = await an_index(blobs), [status, status]
    await client.destination(parse_reference(f"{address}/source"), None).push(blobs, digest)

    def rule(request: web.BaseRequest) -> int | None:
        return faults.pop() if faults and f"{request.method} {request.path.split('/')[3]}" == start else None

    async with a_proxy(address, rule) as proxy:
        target = client.destination(parse_reference(f"{proxy}/target"), None)
        await target.push(client.repository(parse_reference(f"{proxy}/source"), None), digest, ["1"])
        assert not faults
        assert digest_of(await target.fetch_manifest("1")) == digest


async def test_repeated_push_writes_nothing(client: RegistryClient, blobs: ScopedBlobs, address: str) -> None:
    digest = await an_index(blobs)
    await client.destination(parse_reference(f"{address}/frozen"), None).push(blobs, digest, ["1"])
    async with a_proxy(address, lambda request: None if request.method == "HEAD" else 400) as proxy:
        target = client.destination(parse_reference(f"{proxy}/frozen"), None)
        await target.push(blobs, digest, ["1"])
        with pytest.raises(RegistryError, match="answered 400"):
            await target.push(blobs, digest, ["2"])


@pytest.mark.parametrize("size_error", [-1, 0, 1])
async def test_damaged_image_gets_no_tag(
    client: RegistryClient, blobs: ScopedBlobs, address: str, tmp_path: Path, size_error: int
) -> None:
    digest = await an_index(blobs, size_error=size_error)
    if not size_error:
        max((tmp_path / "image_files").iterdir(), key=lambda one: one.stat().st_size).write_bytes(bytes(300_000))
    target = client.destination(parse_reference(f"{address}/damaged"), None)
    with pytest.raises(RegistryError, match="damaged"):
        await target.push(blobs, digest, ["1"])
    with pytest.raises(RegistryError, match="404"):
        await target.fetch_manifest("1")


async def test_push_uses_only_a_mirror_that_is_the_registry_itself() -> None:
    client = RegistryClient({"a.invalid": "https://cache.invalid", "b.invalid:5000": "http://b.invalid:5000"})
    origins = [
        client.destination(parse_reference(f"{host}/x"), None).origin for host in ("a.invalid", "b.invalid:5000")
    ]
    await client.close()
    assert origins == ["https://a.invalid", "http://b.invalid:5000"]
