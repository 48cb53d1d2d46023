"""Which differences between two built images let the second keep the digest of the first."""

import json
from typing import Any

import pytest

from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.common.registry.image_identity import is_same_image, read_documents


async def an_image(*, layer: bytes = b"a", platform: str = "arm64", **configuration: Any) -> dict[str, bytes]:
    """Return the documents of an image for two platforms. The arguments apply to the second."""
    blobs = {}

    def stored(document: Any) -> dict[str, Any]:
        content = json.dumps(document).encode()
        blobs[digest := digest_of(content)] = content
        return {"digest": digest, "size": len(content)}

    def variant(name: str, content: bytes, more: dict[str, Any]) -> dict[str, Any]:
        usual = {"architecture": name, "created": "1", "history": [{"created": "1", "created_by": "RUN a"}]}
        manifest = {"config": stored(usual | more), "layers": [{"digest": digest_of(content), "size": 1}]}
        return stored(manifest) | {"platform": {"architecture": name}}

    async def read(digest: str) -> bytes:
        return blobs[digest]

    index = stored({"manifests": [variant("amd64", b"a", {}), variant(platform, layer, configuration)]})
    return await read_documents(read, index["digest"])


async def test_other_times_are_the_same_image() -> None:
    later = await an_image(created="22", history=[{"created": "22", "created_by": "RUN a"}])
    assert is_same_image(await an_image(), later)


@pytest.mark.parametrize(
    "change",
    [
        {"layer": b"b"},
        {"platform": "s390x"},
        {"config": {"Labels": {"created": "2"}}},
        {"history": [{"created": "1", "created_by": "RUN b"}]},
        {"history": ["malformed"]},
    ],
)
async def test_any_other_difference_is_another_image(change: dict[str, Any]) -> None:
    assert not is_same_image(await an_image(), await an_image(**change))
