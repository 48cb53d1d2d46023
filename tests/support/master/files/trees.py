"""Builds small working trees and uploads them through the editors' routes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from io import BytesIO

from pistage.value import Frozen, replace
from pistage.wire.bundles import BundleRoot, FileBlock, block_of, pack_entries
from pistage.wire.uploaded_tree import FILES, LISTING, MANIFEST
from tests.support.master.fakes import Api
from tests.support.master.files.bundles import entries_of


class SmallTree(Frozen):
    """A bundle with the layout of a working tree, in which each file has a block of its own."""

    root: BundleRoot
    parts: Sequence[bytes]  # the blocks other than the root

    @property
    def bundle(self) -> str:
        return block_of(self.root.pack()).name

    @property
    def blocks(self) -> list[bytes]:
        return [*self.parts, self.root.pack()]

    def with_root(self, **changes: object) -> SmallTree:
        return replace(self, root=replace(self.root, **changes))


def small_tree(files: Mapping[str, bytes]) -> SmallTree:
    return small_bundle({LISTING: b"", MANIFEST: b"a manifest"} | {FILES + path: data for path, data in files.items()})


def small_bundle(files: Mapping[str, bytes]) -> SmallTree:
    contents = [data for data in files.values() if data]
    entries = list(pack_entries(entries_of(files)))
    root = BundleRoot(
        contents=tuple(map(block_of, contents)),
        entries=tuple(map(block_of, entries)),
        files=len(files),
        size=sum(map(len, contents)),
    )
    return SmallTree(root=root, parts=[*contents, *entries])


async def put_block(api: Api, data: bytes, project: str = "default") -> int:
    """Upload one block, and return the HTTP status."""
    path = f"/api/v1/trees/blocks/{block_of(data).name}?project={project}"
    status, _ = await api.call("PUT", path, data=BytesIO(data))
    return status


async def upload_blocks(api: Api, blocks: Sequence[bytes], project: str = "default") -> None:
    for data in blocks:
        assert await put_block(api, data, project) == 204


async def missing_blocks(api: Api, blocks: Sequence[FileBlock], project: str = "default") -> list[str]:
    asked = [{"digest": block.name, "length": block.length} for block in blocks]
    status, answer = await api.call("POST", f"/api/v1/trees/blocks/missing?project={project}", json={"blocks": asked})
    assert status == 200, answer
    return list(answer["missing"])
