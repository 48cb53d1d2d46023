"""Tests of the client that reads container image metadata from registries.

It runs against a real registry, and against proxies that imitate other registries' faults.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration, ImageHealthCheck, ImagePlatform
from pistage.config.layers import load
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.errors import PistageError
from tests.support.agent.runtimes.registries import BASIC, PASSWORD, USER, TokenService, a_registry, with_passwords
from tests.support.image_archives import CONFIG, Pusher
from tests.support.ports import free_port

pytestmark = pytest.mark.engine  # scripts/engine installs the registry

AMD64 = ImagePlatform(architecture="amd64")
LOGIN = RegistryAuth(username=USER, password=PASSWORD)
INDEX = "application/vnd.oci.image.index.v1+json"
DOCKER = "application/vnd.docker.distribution.manifest"
TOOL = {
    "Entrypoint": ["/tool"],
    "Cmd": ["--help"],
    "Env": ["PATH=/bin", "PAIR=a=b"],
    "User": "7:7",
    "WorkingDir": "/work",
    "Healthcheck": {"Test": ["CMD", "/tool"], "Interval": 1_500_000_000, "Retries": 2},
}


@dataclass(frozen=True)
class Stocked:
    home: Path
    address: str
    digests: dict[str, str]


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stocked]:
    home = tmp_path_factory.mktemp("registry")
    with a_registry(home) as address:
        pusher, digests = Pusher(address), {}

        def push(repository: str, tag: str, config: dict[str, Any], kind: str = CONFIG, **more: str) -> dict[str, Any]:
            blob = pusher.blob(repository, json.dumps({"config": config}).encode(), kind)
            return pusher.manifest(repository, tag, config=blob, layers=[], **more)

        digests["tool"] = push("library/tool", "latest", TOOL)["digest"]
        push("team/tool", "latest", TOOL)
        push("team/chart", "latest", {}, "application/vnd.cncf.helm.config.v1+json")
        for tag, list_type, kind, more in (
            ("oci", INDEX, CONFIG, {}),
            (
                "docker",
                f"{DOCKER}.list.v2+json",
                "application/vnd.docker.container.image.v1+json",
                {"media_type": f"{DOCKER}.v2+json"},
            ),
        ):
            listed = [
                push("team/both", one, {"Cmd": [one]}, kind, **more)
                | {"platform": {"os": "linux", "architecture": one}}
                for one in ("arm64", "amd64")
            ]
            digests[tag] = pusher.manifest("team/both", tag, list_type, manifests=listed)["digest"]
        yield Stocked(home, address, digests)


@asynccontextmanager
async def a_client(mirror: str = "", **more: float) -> AsyncIterator[RegistryClient]:
    client = RegistryClient({"docker.io": mirror} if mirror else {}, **more)
    try:
        yield client
    finally:
        await client.close()


@asynccontextmanager
async def serving(answer: Callable[[Any], Awaitable[web.StreamResponse]], port: int = 0) -> AsyncIterator[str]:
    async with RawTestServer(answer, port=port) as server:
        yield f"http://127.0.0.1:{server.port}"


def sent_to(address: str, request: web.Request) -> web.Response:
    return web.Response(status=307, headers={"Location": f"{address}{request.path}"})


async def refusal(client: RegistryClient, image: str, auth: RegistryAuth | None = None) -> str:
    with pytest.raises(ExecutionError) as raised:
        await client.configuration(image, AMD64, auth)
    assert raised.value.failure is FailureClass.PULL
    return raised.value.reason


async def test_image_configuration_is_read_from_the_registry(registry: Stocked) -> None:
    expected = ImageConfiguration(
        digest=registry.digests["tool"],
        entrypoint=("/tool",),
        command=("--help",),
        env={"PATH": "/bin", "PAIR": "a=b"},
        user="7:7",
        workdir="/work",
        health=ImageHealthCheck(test=("CMD", "/tool"), interval_s=1.5, retries=2),
    )
    async with a_client(f"http://{registry.address}") as client:
        for name in ("tool", f"tool:moved@{expected.digest}", f"{registry.address}/team/tool"):
            assert await client.configuration(name, AMD64) == expected
        assert "404, 'manifest unknown'; check its name and its tag" in await refusal(client, "tool:missing")
        assert "not a container image" in await refusal(client, "team/chart")


@pytest.mark.parametrize("tag", ["oci", "docker"])
async def test_manifest_list_resolves_to_the_image_for_the_platform(registry: Stocked, tag: str) -> None:
    async with a_client(f"http://{registry.address}") as client:
        for architecture in ("amd64", "arm64"):
            found = await client.configuration(f"team/both:{tag}", ImagePlatform(architecture=architecture))
            assert (found.command, found.digest) == ((architecture,), registry.digests[tag])
        with pytest.raises(ExecutionError, match="not built for linux/s390x, only for linux/amd64, linux/arm64"):
            await client.configuration(f"team/both:{tag}", ImagePlatform(architecture="s390x"))


@pytest.mark.parametrize("way", ["password", "token"])
async def test_private_image_requires_the_right_credentials(registry: Stocked, way: str) -> None:
    port = free_port()
    tokens = TokenService(registry.home, port)
    with a_registry(registry.home, auth=tokens.auth if way == "token" else with_passwords(registry.home)) as address:
        async with serving(tokens.answer, port), a_client(f"http://{address}") as client:
            assert (await client.configuration("team/tool", AMD64, LOGIN)).user == "7:7"
            assert "it may need a login" in await refusal(client, "team/tool")
            wrong = RegistryAuth(username=USER, password="another")
            assert "the login may be wrong" in await refusal(client, "team/tool", wrong)
            if way == "token":
                assert (await client.configuration("tool", AMD64)).user == "7:7"


async def test_tls_is_verified_without_falling_back_to_http(registry: Stocked, tmp_path: Path) -> None:
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    with a_registry(registry.home, tls=tmp_path / "server.pem") as address:
        async with a_client(f"https://{address}") as client:
            assert "is not trusted; give the agent SSL_CERT_FILE" in await refusal(client, "tool")
    async with a_client(f"https://{registry.address}") as client:
        assert "does not support TLS" in await refusal(client, "tool")


async def test_custom_ca_certificate_is_trusted(
    registry: Stocked, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
    with a_registry(registry.home, tls=tmp_path / "server.pem") as address:
        async with a_client(f"https://{address}") as client:
            assert (await client.configuration("tool", AMD64)).user == "7:7"


async def test_credentials_are_not_sent_to_a_redirect_target(registry: Stocked) -> None:
    seen = []

    async def store(request: web.Request) -> web.Response:
        seen.append(request.headers.get("Authorization"))
        if "team" in request.path or request.path == "/token":
            return web.Response(status=401, headers={"WWW-Authenticate": 'Bearer realm="/token"'})
        return sent_to(f"http://{registry.address}", request)

    async def front(request: web.Request) -> web.Response:
        if request.headers.get("Authorization") != BASIC:
            return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})
        return sent_to(stored, request)

    async with serving(store) as stored, serving(front) as url, a_client(url) as client:
        assert (await client.configuration("tool", AMD64, LOGIN)).user == "7:7"
        assert "answered 401" in await refusal(client, "team/tool", LOGIN)
    assert seen == [None] * 4  # the last request is for an anonymous token


async def test_redirect_target_gets_only_an_anonymous_token(registry: Stocked) -> None:
    seen: set[tuple[str, str, str | None]] = set()

    async def front(request: web.Request) -> web.Response:
        seen.add(("front", request.path[:3], request.headers.get("Authorization")))
        if request.path == "/token":
            return web.json_response({"token": "private" if "Authorization" in request.headers else "public"})
        if request.headers.get("Authorization") != "Bearer private":
            return web.Response(status=401, headers={"WWW-Authenticate": 'Negotiate a==, Bearer realm="/token"'})
        return sent_to(other, request)

    async def second(request: web.Request) -> web.Response:
        seen.add(("second", request.path[:3], request.headers.get("Authorization")))
        if "team" in request.path:
            return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})
        # Its challenge names the realm that accepts the credentials.
        if request.headers.get("Authorization") != "Bearer public":
            return web.Response(status=401, headers={"WWW-Authenticate": f'Basic, Bearer realm="{url}/token"'})
        return sent_to(f"http://{registry.address}", request)

    async with serving(second) as other, serving(front) as url, a_client(url) as client:
        assert (await client.configuration("tool", AMD64, LOGIN)).user == "7:7"
        assert "a login, which is not sent after a redirect" in await refusal(client, "team/tool", LOGIN)
    assert {header for server, _, header in seen if server == "second"} == {None, "Bearer public"}
    assert {(path, header) for server, path, header in seen if server == "front"} == {
        *(("/v2", None), ("/v2", "Bearer private"), ("/to", BASIC), ("/to", None))
    }


async def test_concurrent_lookups_share_the_retries_to_a_busy_registry(registry: Stocked) -> None:
    asked = []

    async def front(request: web.Request) -> web.Response:
        asked.append(request.path)
        if len(asked) < 3:
            return web.Response(status=(429, 503)[len(asked) - 1], headers={"Retry-After": "0"})
        return sent_to(f"http://{registry.address}", request)

    async with serving(front) as url, a_client(url) as client:
        found = await asyncio.gather(*(client.configuration("tool", AMD64) for _ in range(50)))
    assert {one.user for one in found} == {"7:7"} and len(asked) == 4


ECHO = json.dumps({"errors": [{"code": "DENIED", "message": f"not {PASSWORD} nor {BASIC}"}]})
MANIFEST = json.dumps({"config": {"mediaType": CONFIG, "digest": f"sha256:{0:064}", "size": 2}})


@pytest.mark.parametrize(
    ("image", "answer", "said"),
    [
        (f"tool@sha256:{0:064}", {"text": "{}"}, "it is damaged"),
        ("tool", {"text": MANIFEST}, "it is damaged"),
        ("tool", {"text": "<html>"}, "its manifest cannot be read"),
        ("tool", {"text": '{"schemaVersion": 1}'}, "schema 1 image must be pushed again"),
        ("tool", {"body": bytes(5 << 20)}, "sent more than 4 MiB"),
        ("tool", {"status": 429, "headers": {"Retry-After": "3600"}}, "answered 429"),
        ("tool", {"status": 403, "text": ECHO}, "answered 403, 'not *** nor Basic ***"),
        ("tool", {"status": 400, "text": PASSWORD[:8]}, "answered 400"),
        ("tool", {"status": 302, "headers": {"Location": "/again"}}, "redirects more than 10 times"),
        (
            "tool",
            {"status": 302, "headers": {"Location": "http://store.invalid/a?key"}},
            "/a', which is not an https://",
        ),
        ("tool", {"status": 302, "headers": {"Location": "https://[/"}}, "not an https://"),
        (
            "tool",
            {"status": 401, "headers": {"WWW-Authenticate": 'Bearer realm="http://a.invalid"'}},
            "not an https://",
        ),
    ],
)
async def test_invalid_registry_response_fails_the_pull(image: str, answer: dict[str, Any], said: str) -> None:
    async def front(request: web.Request) -> web.Response:
        return web.Response(**answer)

    async with serving(front) as url, a_client(url) as client:
        reason = await refusal(client, image, LOGIN)
    assert said in reason and PASSWORD[:8] not in reason


async def test_unresponsive_registry_times_out() -> None:
    over = asyncio.Event()

    async def front(request: web.Request) -> web.Response:
        await over.wait()
        return web.Response()

    async with serving(front) as url, a_client(url, timeout_s=0.2) as client:
        reason = await refusal(client, "tool")
        over.set()
    assert "did not answer in time" in reason


def test_mirrors_are_configured_by_registry_host() -> None:
    def mirrors(text: str) -> dict[str, str]:
        return load(AgentConfig, environ={"PISTAGE_REGISTRY_MIRRORS": text}).settings.registry_mirrors

    assert mirrors("index.docker.io=http://mirror:5000") == {"docker.io": "http://mirror:5000"}
    for wrong in ("docker.io", "docker.io=mirror:5000", "https://ghcr.io=https://mirror"):
        with pytest.raises(PistageError, match="registry_mirrors"):
            mirrors(wrong)
