"""Tests that the image gateway saves and loads images with the real engine, whichever store that has."""

import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError, no_login
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.config.services import AgentConfig
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.fake_notes import Notes
from tests.support.engine import require_engine
from tests.support.image_archives import CONFIG, LAYER, MANIFEST
from tests.support.oci_images import Layer, entry

pytestmark = pytest.mark.engine


@pytest.fixture
async def resources(tmp_path: Path) -> AsyncIterator[DockerResources]:
    made = DockerResources(AgentConfig(data_dir=tmp_path, engine=require_engine()), lambda: "agent")
    await made.engine.connect()
    yield made
    await made.engine.close()


async def a_build(resources: DockerResources, layer: Layer) -> str:
    """Put the blobs of a built image on the agent's disk, and return its name."""
    blobs, architecture = [], resources.engine.architecture

    def stored(media_type: str, content: bytes) -> dict[str, object]:
        blobs.append(content)
        return {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}

    rootfs = {"type": "layers", "diff_ids": [layer.diff_id] * 2}
    config = stored(CONFIG, json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs}).encode())
    layers = [stored(f"{LAYER}+gzip", layer.blob)] * 2
    top = stored(MANIFEST, json.dumps({"schemaVersion": 2, "config": config, "layers": layers}).encode())
    for content in blobs:
        await resources.gateway.files.built_by("a").put(content)
    return f"pistage-build:a{str(top['digest'])[7:]}"


async def test_a_built_image_is_available_only_to_its_owner_and_not_by_id(resources: DockerResources) -> None:
    name = await a_build(resources, Layer.of(entry(secrets.token_hex(8))))

    async def pin(image: str, owner: str) -> str:
        assign = an_assign(task(script("true"), image=image), image_owner=owner)
        return await AttemptTags(resources.tags, assign, Notes(), no_login).pin(image, None)

    await resources.gateway.adopt(name)
    try:
        image_id = await pin(name, "a")
        for alias in (name, f"library/{name}", image_id, image_id[7:19]):
            with pytest.raises(ExecutionError, match="built without a push"):
                await pin(alias, "b")
    finally:
        await resources.engine.remove_image(name)


async def test_a_built_image_is_loaded_under_its_own_names_saved_and_evicted(resources: DockerResources) -> None:
    engine, gateway, layer = resources.engine, resources.gateway, Layer.of(entry(secrets.token_hex(8)))
    name, tag = await a_build(resources, layer), f"example.org:5000/{secrets.token_hex(8)}"
    busybox = await gateway.own.find_exportable("busybox")
    await gateway.adopt(name, [tag])
    try:
        image_id = await gateway.own.find_exportable(name)
        assert [await gateway.own.find_exportable(one) for one in (tag, "busybox")] == [image_id, busybox]
        [listed] = json.loads(await gateway.export(tag, image_id, blobs := gateway.files.scope(tag)))["manifests"]
        saved = await blobs.find_image(listed["digest"])
        assert saved is not None and [one.diff_id for one in saved.layers] == [layer.diff_id] * 2
        assert {one.digest for one in saved.layers} <= {layer.digest, layer.diff_id}
    finally:
        await engine.remove_image(tag)
        [unused] = await resources.own_images.list_unused(list, lambda: None)
        assert await unused.evict()
    assert await engine.image(name) is None
