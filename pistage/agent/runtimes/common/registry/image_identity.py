"""Tells whether two builds have made the same image, although their digests differ.

An image's configuration has a history, with a creation time and a description for each layer. BuildKit's exported
cache loses some of that history. It keeps no descriptions, and only one creation time for layers with equal contents,
such as empty layers. An image that is rebuilt from the cache can therefore have the same files as the original image,
but a different history and a different digest.
"""

from __future__ import annotations

from typing import Any, Final

from pistage.agent.runtimes.common.registry.documents import FetchBlob, ImageManifest, RegistryError, read_document
from pistage.core.values.json_depth import bounded_loads

#: Marks the history entries that BuildKit invents if the base image has fewer entries than layers.
_INVENTED: Final = "buildkit.exporter.image.v0"
_PLATFORMS_MAX: Final = 64


async def read_documents(read: FetchBlob, digest: str) -> dict[str, bytes]:
    """Return the index, manifests and configurations of a built image by digest. Raises RegistryError."""
    documents = {digest: await read(digest)}
    listed = read_document(ImageManifest, "its manifest", documents[digest]).manifests or ()
    if len(listed) > _PLATFORMS_MAX:
        raise RegistryError(f"it has more than {_PLATFORMS_MAX} platforms")
    manifest_digests = [entry.digest for entry in listed] if listed else [digest]  # an image may have no index
    for one in manifest_digests:
        documents[one] = await read(one)
        configuration = read_document(ImageManifest, "its manifest", documents[one]).configuration().digest
        documents[configuration] = await read(configuration)
    return documents


def is_same_image(one: dict[str, bytes], other: dict[str, bytes]) -> bool:
    """Return whether two results of `read_documents` differ at most in what BuildKit's cache loses."""
    try:
        return [*map(_comparable, one.values())] == [*map(_comparable, other.values())]
    except ValueError, TypeError, AttributeError:  # the engine is not trusted
        return False


def _comparable(content: bytes) -> Any:
    """Parse an index, manifest or configuration, and blank the fields that may differ between equal images."""
    document = bounded_loads(content)
    for descriptor in (document.get("config", {}), *document.get("manifests", ())):
        descriptor.update(digest="", size=0)  # the document that it refers to is compared separately
    for entry in (document, *document.get("history", ())):
        entry.update(created="")
        if entry.get("comment") == _INVENTED:
            entry.update(created_by="")
    return document
