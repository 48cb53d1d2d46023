"""Tests of what keeps the images of a scratch registry private, with a real registry but no cluster."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import sentinel

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImagePlatform
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.kubernetes import scratch_registry
from pistage.config.services import AgentConfig
from tests.support.agent.runtimes.registries import PASSWORD, USER, a_registry, with_passwords
from tests.support.core.definition.documents import only_task
from tests.support.oci_images import Layer, blobs_of, entry

pytestmark = pytest.mark.engine  # scripts/engine installs the registry


@pytest.mark.parametrize("is_private", [True, False])
async def test_only_a_private_registry_receives_an_image(tmp_path: Path, is_private: bool) -> None:
    (login := tmp_path / "login").write_text(f"{USER}:{PASSWORD}")
    manifest, blobs = blobs_of([Layer.of(entry("file", b"secret"))], {})
    client, digest = RegistryClient(), manifest["digest"]
    with a_registry(tmp_path, **({"auth": with_passwords(tmp_path)} if is_private else {})) as host:
        settings = AgentConfig(
            data_dir=tmp_path, kubernetes_scratch_registry=f"{host}/s", kubernetes_scratch_login_file=login
        )
        files = ImageFiles(settings, lambda: ImagePlatform(architecture="amd64"))
        for blob in blobs.values():
            await files.built_by("a").put(blob)
        images = scratch_registry.ScratchImages(settings, files, client, sentinel.tags)
        stored = client.destination(parse_reference(f"{host}/s/a-images"), scratch_registry.scratch_login(settings))
        try:
            with nullcontext() if is_private else pytest.raises(ExecutionError, match="anyone can read"):
                await images.adopt(f"pistage-build:a{digest[7:]}", sentinel.contents, ())
            assert await stored.has_manifest(digest, digest) is is_private
        finally:
            await client.close()


def test_the_container_of_a_skipped_step_cannot_name_a_scratch_image() -> None:
    task = only_task("name: P\ntasks: {t: [{when: false, image: r.invalid/s/a-images, run: x}]}")
    with pytest.raises(ExecutionError, match="in the scratch registry"):
        scratch_registry.refuse_scratch_names(AgentConfig(kubernetes_scratch_registry="r.invalid/s"), task)
