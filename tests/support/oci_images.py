"""Images for tests of the `oci` runtime: exported from the Docker engine, or built by the test in an archive or a fake
registry.
"""

import fcntl
import gzip
import hashlib
import io
import json
import os
import subprocess
import tarfile
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.oci.tools import find_tool
from tests.support.agent.runtimes.registries import BASIC
from tests.support.engine import REAL, require_engine
from tests.support.image_archives import CONFIG, LAYER, MANIFEST

SMALL_IMAGES = ("busybox", "alpine", "alpine:3", "noshell:1", "java-pipeline:1.0.1", "nonroot:1")

Entry = tuple[tarfile.TarInfo, bytes]


@cache
def engine_images(*more: str) -> dict[str, Any]:
    """Return the agent settings that provide the engine's small images and `more`. Skip the test if there is no engine.

    Each image is saved once and unpacked on first use, for all workers and later runs. Every user can read the
    archives, but an agent of another user needs its own `images_dir`.
    """
    require_engine(*more)
    home = Path(tempfile.gettempdir(), f"pistage-test-images-{os.geteuid()}")
    home.mkdir(exist_ok=True)
    assert home.lstat().st_uid == os.geteuid(), f"{home} belongs to another user"
    described = subprocess.run(
        ["docker", "image", "inspect", *SMALL_IMAGES, *more], capture_output=True, check=True
    ).stdout
    # Ignore the temporary tags under which other tests push these images to their own registries.
    images = [
        image | {"RepoTags": [name for name in image["RepoTags"] if not name.startswith(("127.", "localhost"))]}
        for image in json.loads(described)
    ]
    real = [image for image in images if image["RepoTags"][0] in REAL]  # they share their large layer
    with (home / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        archives = [_saved([image], home) for image in images if image not in real]
        archives += [_saved(real, home)] if real else []
    return {"images_dir": str(home / "store"), "image_archives": list(dict.fromkeys(archives))}


def _saved(images: Sequence[Mapping[str, Any]], home: Path) -> str:
    names = sorted(name for image in images for name in image["RepoTags"])
    identity = repr((*(image["Id"] for image in images), names))
    archive = home / f"{hashlib.sha256(identity.encode()).hexdigest()[:16]}.tar"
    if not archive.exists():
        with (home / "draft").open("wb") as draft:
            subprocess.run(["docker", "save", *names], stdout=draft, check=True)
        (home / "draft").rename(archive)
    return str(archive)


def entry(name: str, content: bytes = b"", kind: bytes = tarfile.REGTYPE, **header: Any) -> Entry:
    """Build a layer entry; a name that ends in a slash is a directory. `header` sets attributes of `TarInfo`."""
    member = tarfile.TarInfo(name)
    member.type, member.mode = (tarfile.DIRTYPE, 0o755) if name.endswith("/") else (kind, 0o644)
    member.size = len(content)
    for key, value in header.items():
        setattr(member, key, value)
    return member, content


def tar_of(*entries: Entry) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for member, content in entries:
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


@dataclass(frozen=True)
class Layer:
    """An image layer: its blob, and the digests by which the image refers to it."""

    blob: bytes
    digest: str
    diff_id: str

    @classmethod
    def of(cls, *entries: Entry, pack: Callable[[bytes], bytes] = lambda tar: gzip.compress(tar, 1, mtime=0)) -> Layer:
        tar = tar_of(*entries)
        blob = pack(tar)
        return cls(blob, digest_of(blob), digest_of(tar))


def a_layer_with_a_shell(ballast_bytes: int) -> Layer:
    """Build a layer with BusyBox and a random file `/ballast` that makes it unique."""
    shell = entry("bin/busybox", Path(str(find_tool("busybox"))).read_bytes(), mode=0o755)
    link = entry("bin/sh", kind=tarfile.SYMTYPE, linkname="busybox")
    return Layer.of(shell, link, entry("ballast", os.urandom(ballast_bytes)), pack=bytes)


def blobs_of(layers: Sequence[Layer], config: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Return the descriptor of an image's manifest, and all its blobs by digest."""
    blobs = {layer.digest: layer.blob for layer in layers}

    def stored(media_type: str, document: object) -> dict[str, Any]:
        content = json.dumps(document).encode()
        blobs[digest_of(content)] = content
        return {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}

    rootfs = {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]}
    manifest = {
        "schemaVersion": 2,
        "config": stored(CONFIG, {"config": config, "rootfs": rootfs}),
        "layers": [{"mediaType": LAYER, "digest": layer.digest, "size": len(layer.blob)} for layer in layers],
    }
    return stored(MANIFEST, manifest), blobs


def write_archive(path: Path, name: str, layers: Sequence[Layer], **config: Any) -> Path:
    """Write an OCI layout with one image: a tar file if the path ends in `.tar`, otherwise a directory."""
    descriptor, blobs = blobs_of(layers, config)
    index = {"manifests": [descriptor | {"annotations": {"org.opencontainers.image.ref.name": name}}]}
    files = {f"blobs/{digest.replace(':', '/')}": blob for digest, blob in blobs.items()}
    files["index.json"] = json.dumps(index).encode()
    if path.suffix == ".tar":
        path.write_bytes(tar_of(*(entry(member, content) for member, content in files.items())))
    else:
        for member, content in files.items():
            (path / member).parent.mkdir(parents=True, exist_ok=True)
            (path / member).write_bytes(content)
    return path


@dataclass
class FakeRegistry:
    """A registry that can serve content that a real one would reject.

    Repositories under `private/` need the login `BASIC`.

    `asked` records the method and last path segment of each request. `instead` can override the response for a tag or
    digest.
    """

    address: str = ""
    asked: list[tuple[str, str]] = field(default_factory=list)
    instead: dict[str, Callable[[web.BaseRequest], Awaitable[web.StreamResponse | None]]] = field(default_factory=dict)
    contents: dict[tuple[str, str], bytes] = field(default_factory=dict)

    @classmethod
    @asynccontextmanager
    async def serving(cls) -> AsyncIterator[FakeRegistry]:
        registry = cls()
        async with RawTestServer(registry.answer) as server:
            registry.address = f"127.0.0.1:{server.port}"
            yield registry

    def push(self, repository: str, layers: Sequence[Layer], **config: Any) -> str:
        """Store an image under the tag `latest` and return its name."""
        descriptor, blobs = blobs_of(layers, config)
        self.contents |= {(repository, digest): blob for digest, blob in blobs.items()}
        self.contents[repository, "latest"] = blobs[descriptor["digest"]]
        return f"{self.address}/{repository}"

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/v2/":  # an engine's first request
            return web.Response()
        repository, _, last = request.path.removeprefix("/v2/").rsplit("/", 2)
        if repository.startswith("private/") and request.headers.get("Authorization") != BASIC:
            return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})
        self.asked.append((request.method, last))
        if last in self.instead and (answer := await self.instead[last](request)) is not None:
            return answer
        if (content := self.contents.get((repository, last))) is None:
            return web.Response(status=404)
        if start := request.http_range.start:
            part = f"bytes {start}-{len(content) - 1}/{len(content)}"
            return web.Response(status=206, body=content[start:], headers={"Content-Range": part})
        return web.Response(body=content, content_type=MANIFEST if "/manifests/" in request.path else None)
