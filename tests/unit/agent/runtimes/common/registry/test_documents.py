"""Tests of parsing image manifests and configurations from a container registry.

They cover choosing the platform from a manifest list, and malformed documents.
"""

import contextlib
import json
import random
from typing import Any

import pytest

from pistage.agent.runtimes.common.registry.documents import (
    ImageConfiguration,
    ImageManifest,
    ImagePlatform,
    RegistryError,
    digest_of,
    read_configuration,
    read_document,
    resolve_manifest,
)


def platform(text: str) -> dict[str, str]:
    return dict(zip(("os", "architecture", "variant"), text.split("/"), strict=False))


def chosen(wanted: str, *listed: str) -> str:
    entries = [{"digest": f"sha256:{at:064}", "size": at, "platform": platform(one)} for at, one in enumerate(listed)]
    manifest = read_document(ImageManifest, "it", json.dumps({"manifests": entries}).encode())
    return listed[manifest.manifest_for(ImagePlatform(**platform(wanted))).size]


def test_default_cpu_variant_is_preferred_but_a_requested_variant_must_exist() -> None:
    assert chosen("linux/amd64", "windows/amd64", "linux/amd64/v3", "linux/amd64") == "linux/amd64"
    assert chosen("linux/arm64", "linux/amd64", "linux/arm64/v8") == "linux/arm64/v8"
    assert chosen("linux/arm", "linux/arm/v6", "linux/arm/v7") == "linux/arm/v7"
    assert chosen("linux/arm", "linux/arm/v6") == "linux/arm/v6"
    with pytest.raises(RegistryError, match=r"not built for linux/arm/v6, only for linux/arm/v7$"):
        chosen("linux/arm/v6", "linux/arm/v7", "unknown/unknown")


def test_older_compatible_architecture_is_the_last_choice() -> None:
    assert chosen("linux/amd64", "windows/amd64", "linux/i386") == "linux/i386"
    assert chosen("linux/arm64", "linux/arm/v6", "linux/armhf", "linux/amd64") == "linux/armhf"
    assert chosen("linux/arm64", "linux/arm/v7", "Linux/aarch64/8") == "Linux/aarch64/8"


async def test_missing_platform_is_read_from_the_image_configuration() -> None:
    blobs: dict[str, bytes] = {}

    def put(**document: Any) -> dict[str, str]:
        content = json.dumps(document).encode()
        blobs[digest_of(content)] = content
        return {"digest": digest_of(content)}

    async def fetch(digest: str) -> bytes:
        return blobs[digest]

    async def taken(*entries: dict[str, str]) -> str:
        index = blobs[put(manifests=entries)["digest"]]
        manifest = await resolve_manifest(index, ImagePlatform(architecture="amd64"), fetch)
        return str(json.loads(blobs[manifest.configuration().digest])["architecture"])

    other, right = (put(config=put(os="linux", architecture=name)) for name in ("s390x", "amd64"))
    signature = put(config=put() | {"mediaType": "application/vnd.oci.empty.v1+json"})
    assert await taken(signature, other, put(manifests=[other]), put(manifests=[right])) == "amd64"
    with pytest.raises(RegistryError, match=r"not built for linux/amd64, only for linux/s390x$"):
        await taken(other)
    with pytest.raises(RegistryError, match="none of its first 16 manifests"):
        await taken(*[other] * 1000)
    with pytest.raises(RegistryError, match="both an image and a list"):
        await taken(put(manifests=[right], layers=[right]))


@pytest.mark.parametrize(
    "config", [None, {}, {"Cmd": None, "Env": None, "User": None}, {"Healthcheck": {"Test": ["NONE"]}}]
)
def test_image_configuration_may_be_empty(config: Any) -> None:
    assert read_configuration(json.dumps({"config": config}).encode(), "d") == ImageConfiguration(digest="d")


def test_random_json_is_parsed_or_cleanly_rejected() -> None:
    rng, read = random.Random(2), 0
    keys = [
        "config",
        "manifests",
        "digest",
        "size",
        "platform",
        "architecture",
        "Env",
        "Healthcheck",
        "Test",
        "Interval",
    ]

    def value(depth: int) -> Any:
        if depth and rng.random() < 0.7:
            inner = [value(depth - 1) for _ in range(rng.randrange(4))]
            return inner if rng.random() < 0.3 else {rng.choice(keys): one for one in inner}
        return rng.choice([None, -1, 10**400, 1.5, "", "a=b", "\ud800", f"sha256:{0:064}", True])

    for _ in range(3000):
        content = json.dumps({rng.choice(keys[:2]): value(3)}).encode()
        with contextlib.suppress(RegistryError):
            read += read_configuration(content, "d").digest == "d"
        with contextlib.suppress(RegistryError):
            read_document(ImageManifest, "it", content).manifest_for(ImagePlatform(architecture="amd64"))
    assert 300 < read < 3000
