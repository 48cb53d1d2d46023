"""The block stores of an in-process cluster, with real files and a network that can fail."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pistage import raft
from pistage.errors import Code, PistageError
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.store import BlockStore
from pistage.wire.bundles import FileBlock, block_of


@dataclass
class Member:
    """A block store's view of its cluster."""

    node_id: str
    membership: raft.Membership


class Network:
    """Delivers requests between stores, except for masters that are `away`. Masters in `damaging` corrupt data."""

    def __init__(self) -> None:
        self.stores: dict[str, BlockStore] = {}
        self.away: set[str] = set()
        self.damaging: set[str] = set()
        self.unanswered = 0

    def _at(self, node_id: str) -> BlockStore:
        if node_id in self.away:
            self.unanswered += 1
            raise PistageError(Code.UNAVAILABLE, f"{node_id} is away")
        return self.stores[node_id]

    async def put(self, node_id: str, digest: bytes, data: bytes) -> None:
        await self._at(node_id).put_here(digest, data)

    async def get(self, node_id: str, digest: bytes) -> bytes | None:
        return b"damaged" if node_id in self.damaging else await self._at(node_id).get_here(digest)

    async def held(self, node_id: str, digests: Sequence[bytes]) -> Collection[bytes]:
        return await self._at(node_id).held_here(digests)


class StoreGroup:
    """The block stores of the masters m1, m2, …"""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory, self.network = directory, Network()
        self.full: set[str] = set()
        names = tuple(f"m{number + 1}" for number in range(count))
        for name in names:
            files = BlockFiles(directory / name, lambda name=name: self._refuse_if_full(name))  # type: ignore[misc]
            files.open()
            self.network.stores[name] = BlockStore(Member(name, raft.Membership(voters=names)), files, self.network)

    def _refuse_if_full(self, name: str) -> None:
        if name in self.full:
            raise PistageError(Code.STORAGE, "full")

    def __getitem__(self, name: str) -> BlockStore:
        return self.network.stores[name]

    def file_of(self, name: str, block: FileBlock) -> Path:
        return self.directory / name / block.name[:2] / block.name

    def holders(self, block: FileBlock) -> set[str]:
        return {name for name in self.network.stores if self.file_of(name, block).exists()}


@contextmanager
def a_store_group(directory: Path, count: int = 3) -> Iterator[StoreGroup]:
    group = StoreGroup(directory, count)
    try:
        yield group
    finally:
        for store in group.network.stores.values():
            store.close()


def some_blocks(count: int) -> dict[FileBlock, bytes]:
    return {block_of(data): data for data in (f"block {number}".encode() for number in range(count))}
