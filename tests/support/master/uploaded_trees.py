"""Builds the bundle and the request of a remote run without Git, as a client of the API would."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pistage.wire.bundles import BundleEntry, BundleRoot, block_of, pack_entries
from pistage.wire.uploaded_tree import (
    FILES,
    LISTING,
    MANIFEST,
    TreeManifest,
    UploadedHistory,
    UploadedRepository,
    git_file,
)
from tests.support.master.fakes import Api

FILE = ".pistage/ci.yaml"


@dataclass(frozen=True)
class TreeBundle:
    """The blocks of a working tree by their digests. Each file has a block of its own."""

    name: str
    blocks: dict[str, bytes]


def bundle_of(texts: Mapping[str, str]) -> TreeBundle:
    files = {path: text.encode() for path, text in sorted(texts.items())}
    listing = "".join(f"100644 blob {_blob_id(content)}\t{path}\0" for path, content in files.items())
    repository = UploadedRepository(prefix=b"", commit="", is_sha256=False, histories=(UploadedHistory(depth=1),))
    contents = {LISTING: listing.encode(), MANIFEST: TreeManifest(repositories=(repository,)).pack()}
    contents |= {git_file(0, name): b"" for name in ("committed", "lfs", "refs-1")}  # it has no commit yet
    contents |= {FILES + path: content for path, content in files.items()}
    index = list(pack_entries([BundleEntry(path=path, size=len(content)) for path, content in contents.items()]))
    filled = [content for content in contents.values() if content]
    root = BundleRoot(
        contents=tuple(map(block_of, filled)),
        entries=tuple(map(block_of, index)),
        files=len(contents),
        size=sum(map(len, contents.values())),
    ).pack()
    return TreeBundle(block_of(root).name, {block_of(one).name: one for one in (*filled, *index, root)})


def submission_of(texts: Mapping[str, str], repository: str, bundle: str, **facts: str) -> dict[str, Any]:
    """Return the body of `POST runs`. `facts` may have the `branch`, the `commit` and the `simulated` event."""
    tree = {"file": FILE, "remote": {"repository": repository, "bundle": bundle}, "default_branch": "main"}
    return {"definition": texts[FILE], "working_tree": tree | facts}


async def submit_tree(api: Api, texts: Mapping[str, str], repository: str, **facts: str) -> dict[str, Any]:
    """Upload a working tree, and return its remote run."""
    bundle = bundle_of(texts)
    for digest, block in bundle.blocks.items():
        status, answer = await api.call("PUT", f"/api/v1/trees/blocks/{digest}", data=block)
        assert status == 204, answer
    status, run = await api.call("POST", "/api/v1/runs", json=submission_of(texts, repository, bundle.name, **facts))
    assert status == 201, run
    return dict(run)


def _blob_id(content: bytes) -> str:
    return hashlib.sha1(b"blob %d\0%b" % (len(content), content)).hexdigest()
