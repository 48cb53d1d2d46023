"""The digest of an artifact in a reuse key."""

from typing import Any

from pistage.master.files.bundle_reader import BundleReader
from pistage.master.reuse.contents import ContentDigests
from pistage.wire.bundles import BundleEntry, BundleRoot, FileKind, block_of, pack_outer_links


class OneBlock:
    def __init__(self, block: bytes) -> None:
        self._block = block

    async def get(self, digest: bytes) -> bytes:
        return self._block

    async def run(self, function: Any, *arguments: Any) -> Any:
        return function(*arguments)


async def digest_of(target: str, mtime_ns: int, *, keeps_times: bool = False) -> str:
    links = pack_outer_links([BundleEntry(path="ui", kind=FileKind.LINK, target=target, mtime_ns=mtime_ns)])
    root = BundleRoot(contents=(), entries=(), files=1, size=0, outer_links=links, keeps_times=keeps_times).pack()
    return await ContentDigests(BundleReader(OneBlock(root)), None).of_bundle(block_of(root).name)


async def test_digest_covers_the_targets_of_outer_links_but_not_their_times() -> None:
    assert await digest_of("../a", 1) == await digest_of("../a", 2) != await digest_of("../b", 1)


async def test_digest_covers_whether_files_keep_their_times() -> None:
    assert await digest_of("../a", 1) != await digest_of("../a", 1, keeps_times=True)
