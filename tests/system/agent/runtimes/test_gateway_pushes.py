"""Tests of how the gateway answers an engine's pushes, with a real registry."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestClient

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.gateway.pushes import RegistryPushes, loopback_port
from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from pistage.core.plans.build_options import BuildOptions, build_options
from pistage.core.plans.builds import Build, BuildValue
from pistage.core.plans.plan import FailureClass
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.fake_notes import Notes
from tests.support.agent.runtimes.registries import RegistryFront, a_registry
from tests.support.oci_images import Layer, blobs_of, entry
from tests.support.ports import free_port

pytestmark = pytest.mark.engine  # scripts/engine installs the registry

LAYER = Layer.of(entry("file", b"content"))
Engine = TestClient[web.BaseRequest, None]


@asynccontextmanager
async def gateway(
    home: Path, notes: Notes, *, is_trusted: bool = True, **mirrors: str
) -> AsyncIterator[tuple[RegistryPushes, Engine]]:
    async def is_nested(_: str) -> bool:
        return False

    store = ImageStore(AgentConfig(data_dir=home, allow_build=True, registry_mirrors=mirrors), Privileges()).gateway
    pushes = RegistryPushes(store, an_assign(task(script("")), attempt_id="a", is_trusted=is_trusted), notes, is_nested)
    try:
        async with TestClient(RawTestServer(pushes.handle)) as engine:
            yield pushes, engine
    finally:
        await store.registries.close()


def pushing(name: str) -> BuildOptions:
    return build_options(Build(tags=(BuildValue(text=name),), push=BuildValue(text="true")), "/workspace", {})


async def test_a_received_image_is_uploaded_with_retries_even_after_a_restart(tmp_path: Path) -> None:
    (manifest, blobs), notes = blobs_of([LAYER], {}), Notes()
    with a_registry(tmp_path) as registry:
        async with RegistryFront.serving(registry) as front:
            options, shop = pushing(name := f"{front.address}/shop:1"), f"/push/{front.address}/v2/shop"
            async with gateway(tmp_path, notes) as (pushes, engine):
                await pushes.expect(options)
                assert (await engine.head(f"{shop}/blobs/{LAYER.digest}")).status == 404
                for blob in blobs.values():
                    await engine.put((await engine.post(f"{shop}/blobs/uploads/")).headers["Location"], data=blob)
                for tag, status in (("1", 201), ("other", 400)):
                    answer = await engine.put(f"{shop}/manifests/{tag}", data=blobs[manifest["digest"]])
                    assert answer.status == status
            async with gateway(tmp_path, notes) as (pushes, engine):
                for statuses, expected in (([503] * 3, FailureClass.PULL), ([403], FailureClass.FAILURE)):
                    front.faults = {"PUT": statuses}
                    with pytest.raises(ExecutionError, match=f"could not be pushed: .* {statuses[0]}") as caught:
                        await pushes.upload(name, options)
                    assert caught.value.failure is expected
                front.faults = {"PUT": [503], "POST": [429]}
                await pushes.upload(name, options)
                tags = await engine.session.get(f"http://{registry}/v2/shop/tags/list")
                assert (await tags.json())["tags"] == ["1"]
                await pushes.expect(options)
                assert (await engine.head(f"{shop}/blobs/{LAYER.digest}")).status == 200
                assert (await engine.get(f"{shop}/blobs/{LAYER.digest}")).status == 404


async def test_other_pushes_are_redirected_to_the_registry_and_never_to_a_mirror(tmp_path: Path) -> None:
    mirrors = {"ghcr.io": "https://mirror.ci", "own.ci:5000": "http://own.ci:5000"}
    async with gateway(tmp_path, Notes(), is_trusted=False, **mirrors) as (pushes, engine):
        with pytest.raises(ExecutionError, match="an untrusted run cannot use"):
            await pushes.expect(pushing("localhost:5000/shop:1"))
        for path, location in {
            "/push/ghcr.io/v2/shop/manifests/1": "https://ghcr.io/v2/shop/manifests/1",
            "/push/own.ci:5000/v2/shop/blobs/uploads/": "http://own.ci:5000/v2/shop/blobs/uploads/",
            "/uploads/4f?_state=a%3D&ns=own.ci:5000": "http://own.ci:5000/uploads/4f?_state=a%3D",
        }.items():
            assert (await engine.put(path, allow_redirects=False)).headers["Location"] == location


async def test_a_registry_that_the_agent_cannot_reach_is_left_to_the_engine(tmp_path: Path) -> None:
    registry = f"127.0.0.2:{free_port()}"
    async with gateway(tmp_path, Notes()) as (pushes, engine):
        await pushes.expect(pushing(f"{registry}/shop:1"))
        assert not pushes.failures
        assert (await engine.post(f"/push/{registry}/v2/shop/blobs/uploads/", allow_redirects=False)).status == 307
        assert [str(one) for one in pushes.failures.values()] == [f"the agent cannot connect to {registry}"]


def test_only_loopback_registries_have_a_port() -> None:
    names = ("localhost:5000", "127.0.0.1:80", "localhost", "example.org:5000", "localhost:70000")
    assert [loopback_port(name) for name in names] == [5000, 80, 0, 0, 0]
