"""Pushes a `docker save` archive to a registry that needs no login: `python3 image_archives.py ARCHIVE HOST:PORT`.

Each layer is uploaded once and uncompressed. `docker push` would spend a minute compressing the test images.
"""

import hashlib
import json
import sys
import tarfile
from http.client import HTTPConnection, HTTPResponse
from typing import Any

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"


class Pusher:
    """A minimal client for pushing to a registry."""

    def __init__(self, address: str) -> None:
        self._address = address

    def blob(self, repository: str, content: bytes, media_type: str) -> dict[str, Any]:
        """Upload a blob and return its descriptor."""
        descriptor = _descriptor_of(content, media_type)
        place = self._ask("POST", f"/v2/{repository}/blobs/uploads/").headers["Location"]
        self._ask("PUT", f"{place}&digest={descriptor['digest']}", content, "application/octet-stream")
        return descriptor

    def mount(self, repository: str, digest: str, source: str) -> None:
        self._ask("POST", f"/v2/{repository}/blobs/uploads/?mount={digest}&from={source}")

    def manifest(self, repository: str, tag: str, media_type: str = MANIFEST, **fields: Any) -> dict[str, Any]:
        """Upload a manifest or manifest list and return its descriptor."""
        content = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        self._ask("PUT", f"/v2/{repository}/manifests/{tag}", content, media_type)
        return _descriptor_of(content, media_type)

    def _ask(self, method: str, path: str, body: bytes = b"", media_type: str = "") -> HTTPResponse:
        connection = HTTPConnection(self._address, timeout=300)
        try:
            connection.request(method, path, body, {"Content-Type": media_type} if media_type else {})
            answer = connection.getresponse()
            text = answer.read()
        finally:
            connection.close()
        assert answer.status < 300, f"{method} {path}: {answer.status} {text!r}"
        return answer


def push_archive(archive: tarfile.TarFile, pusher: Pusher) -> None:
    """Push each image under its names without the registry host, as clients request them from a mirror."""
    stored: dict[str, tuple[str, dict[str, Any]]] = {}

    def read(member: str) -> bytes:
        file = archive.extractfile(member)
        assert file is not None, member
        return file.read()

    def store(repository: str, member: str, media_type: str) -> dict[str, Any]:
        if member in stored:
            pusher.mount(repository, stored[member][1]["digest"], stored[member][0])
        else:
            stored[member] = repository, pusher.blob(repository, read(member), media_type)
        return stored[member][1]

    for image in json.loads(read("manifest.json")):
        for name in image["RepoTags"]:
            path, _, tag = name.rpartition(":")
            first, slash, rest = path.partition("/")
            repository = f"library/{path}" if not slash else rest if "." in first or ":" in first else path
            layers = [store(repository, layer, LAYER) for layer in image["Layers"]]
            pusher.manifest(repository, tag, config=store(repository, image["Config"], CONFIG), layers=layers)


def _descriptor_of(content: bytes, media_type: str) -> dict[str, Any]:
    return {"mediaType": media_type, "size": len(content), "digest": f"sha256:{hashlib.sha256(content).hexdigest()}"}


if __name__ == "__main__":
    with tarfile.open(sys.argv[1]) as saved:
        push_archive(saved, Pusher(sys.argv[2]))
