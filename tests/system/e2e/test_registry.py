"""End-to-end tests of pulls from a private registry: credentials work and never leak, and failures are explained."""

import base64
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.agent.runtimes.registries import PASSWORD, USER, a_registry, with_passwords
from tests.support.e2e.processes import a_cluster, ended
from tests.support.e2e.progress import nothing_left
from tests.support.e2e.watching import Engine
from tests.support.live_files import contents_in

pytestmark = [pytest.mark.engine]

AUTH = {"username": USER, "password": PASSWORD}


@dataclass(frozen=True, slots=True)
class Registry:
    """A password-protected registry on the loopback interface."""

    address: str
    image: str


@pytest.fixture
async def registry(tmp_path: Path, engine: Engine) -> AsyncIterator[Registry]:
    with a_registry(tmp_path, auth=with_passwords(tmp_path)) as address:
        found = Registry(address, f"{address}/team/tool")
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(engine.socket)) as http:
            await push_busybox(http, found)
            yield found
            async with http.delete(f"http://localhost/images/{found.image}:1?force=1"):
                pass


async def push_busybox(http: aiohttp.ClientSession, registry: Registry) -> None:
    base = "http://localhost/images"
    async with http.post(f"{base}/busybox/tag?repo={registry.image}&tag=1") as response:
        assert response.status == 201
    headers = {"X-Registry-Auth": encoded(AUTH | {"serveraddress": registry.address})}
    async with http.post(f"{base}/{registry.image}/push?tag=1", headers=headers) as response:
        assert "error" not in await response.text()
    async with http.delete(f"{base}/{registry.image}:1?force=1") as response:
        assert response.status == 200


def encoded(auth: dict[str, str]) -> str:
    return base64.urlsafe_b64encode(json.dumps(auth).encode()).decode()


def a_pipeline(registry: Registry, auth: dict[str, str]) -> str:
    step = {"name": "use", "image": f"{registry.image}:1", "command": ["echo", "pulled"], "authConfig": auth}
    return json.dumps({"name": "Private", "pipelineTasks": [{"name": "only", "steps": [step]}]})


@pytest.mark.parametrize("is_sealed", [True, False])
async def test_credentials_pull_the_image_without_leaking(
    tmp_path: Path, engine: Engine, registry: Registry, is_sealed: bool
) -> None:
    make_key_file(tmp_path / "cluster-key")
    flags = ("--cluster-key-file", str(tmp_path / "cluster-key")) if is_sealed else ()
    async with a_cluster(tmp_path, master_flags=flags) as (owned, api):
        document = a_pipeline(registry, AUTH | {"serveraddress": registry.address})
        done = await ended(api, (await api.submit(document))["id"])
        assert done["state"] == "succeeded", done
        for path in ("", "/plan", "/events", "/logs"):
            _, shown = await api.call("GET", f"/api/v1/runs/{done['id']}{path}")
            assert PASSWORD not in json.dumps(shown)
        assert PASSWORD not in owned.log_of("agent") + owned.log_of("master")
        if is_sealed:
            refuse_in_files(tmp_path)
        await nothing_left(engine)


def refuse_in_files(directory: Path) -> None:
    """Assert that no file of the agent or the master contains the password."""
    for name in ("agent", "master"):
        for file, content in contents_in(directory / name):
            assert PASSWORD.encode() not in content, file


async def test_missing_or_wrong_credentials_are_reported_in_the_run(
    tmp_path: Path, engine: Engine, registry: Registry
) -> None:
    async with a_cluster(tmp_path) as (owned, api):
        for auth in ({}, {"username": USER, "password": "wrong-password"}):
            made = await api.submit(a_pipeline(registry, auth))
            done = await ended(api, made["id"])
            assert done["tasks"][0]["attempts"][0]["failure"] == "pull"
            assert f"{registry.image}:1" in done["reason"]
            assert "auth" in done["reason"] or "unauthorized" in done["reason"]
            assert "wrong-password" not in json.dumps(done) + owned.log_of("agent") + owned.log_of("master")


async def test_stored_login_pulls_the_image_without_appearing_in_files(
    tmp_path: Path, engine: Engine, registry: Registry
) -> None:
    make_key_file(tmp_path / "cluster-key")
    flags = ("--cluster-key-file", str(tmp_path / "cluster-key"))
    async with a_cluster(tmp_path, master_flags=flags) as (owned, api):
        status, _ = await api.call("PUT", f"/api/v1/registries/{registry.address}", json=AUTH)
        assert status == 200
        done = await ended(api, (await api.submit(a_pipeline(registry, {})))["id"])
        assert done["state"] == "succeeded", done
        assert PASSWORD not in owned.log_of("agent") + owned.log_of("master")
        refuse_in_files(tmp_path)
        await nothing_left(engine)
