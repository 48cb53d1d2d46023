"""Uploads working trees to blocks in memory, and checks them out as an agent does for a remote run."""

import asyncio
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

from pistage.agent.checkout.checkouts import Checkouts, WrittenCheckout
from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.chunking import index_by_path, lengths_by_path
from pistage.agent.files.requests import FileRequests
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.cli.local.packed_tree import PackedTree, pack_tree
from pistage.cli.local.working_tree import with_tree_commit
from pistage.config.services import AgentConfig
from pistage.core.plans.git import Checkout, GitEvent, GitFacts, RemoteTree
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.repositories.commits import Commit
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, BundleRoot, FileBlock, block_of
from tests.support.agent.checkouts import Workspace
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.git.server import WorkingTree

#: The entries of a bundle in their order, each with its content.
BundleContents = dict[str, tuple[BundleEntry, bytes]]


def facts_of(tree: WorkingTree) -> GitFacts:
    """Return the Git context of a local run of `tree`."""
    return GitFacts(
        repository="",
        event=GitEvent.LOCAL,
        commit=tree.git("rev-parse", "--revs-only", "HEAD"),
        branch=tree.git("branch", "--show-current"),
        default_branch="main",
        directory=str(tree.directory),
    )


async def local_facts_of(tree: WorkingTree) -> GitFacts:
    """Like `facts_of`, with the commit of the edits that `pistage run` adds."""
    return (await asyncio.to_thread(with_tree_commit, Commit(git=facts_of(tree), files={}))).git


async def contents_of(packed: PackedTree) -> BundleContents:
    chunks = [bytes(chunk) async for chunk in packed.read(packed.entries, [one.size for one in packed.entries])]
    return {entry.path: (entry, chunk) for entry, chunk in zip(packed.entries, chunks, strict=True)}


class StoredBlocks(FileRequests):
    """The masters' blocks. `sent` and `fetched` count the bytes of new and of downloaded blocks."""

    def __init__(self) -> None:
        super().__init__(AsyncMock(), wait_s=1)
        self.blocks: dict[str, bytes] = {}
        self.sent = 0
        self.fetched = 0

    def store(self, data: bytes) -> FileBlock:
        if (block := block_of(data)).name not in self.blocks:
            self.blocks[block.name] = data
            self.sent += len(data)
        return block

    async def get(self, name: str) -> bytes:
        if name not in self.blocks:
            raise ExecutionError(FailureClass.FAILURE, "no master has these files any more")
        self.fetched += len(self.blocks[name])
        return self.blocks[name]


class RemoteCheckouts:
    """One user's uploads, and one agent's checkouts of them. The agent fails the test if it asks for Git access."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.masters = StoredBlocks()
        self.warnings: tuple[str, ...] = ()  # of the last upload
        self.contents: BundleContents = {}  # of the last upload
        self.written: WrittenCheckout | None = None
        config = AgentConfig.model_validate({"data_dir": directory / "remote-agent"} | settings)
        config.data_dir.mkdir(parents=True)
        transfers = FileTransfers(self.masters, LocalBlockCache(config.data_dir / "files", bytes_max=config.cache_max))
        self._checkouts = Checkouts(config, AsyncMock(side_effect=AssertionError("used Git")), transfers)

    async def upload(self, tree: WorkingTree, checkouts: Collection[Checkout] = (), remote: str = "origin") -> GitFacts:
        """Upload `tree`, and return the Git context of its run."""
        facts = facts_of(tree)
        async with pack_tree(tree.directory, facts, checkouts, remote) as packed:
            blocks = [self.masters.store(bytes(chunk)) async for chunk in packed.read(packed.entries, packed.lengths)]
            self.contents = await contents_of(packed)
        self.warnings = packed.warnings
        return self._with_bundle(replace(facts, tree_commit=packed.commit), packed.entries, blocks)

    def upload_contents(self, facts: GitFacts, contents: BundleContents) -> GitFacts:
        """Store a bundle that `pack_tree` did not make."""
        entries = [replace(entry, size=len(content)) for entry, content in contents.values()]
        rest = memoryview(b"".join(content for _, content in contents.values()))
        blocks = []
        for length in lengths_by_path(entries):
            blocks.append(self.masters.store(bytes(rest[:length])))
            rest = rest[length:]
        return self._with_bundle(facts, entries, blocks)

    async def check_out(self, facts: GitFacts, work: Task | None = None, **asked: Any) -> Workspace:
        assign = an_assign(work or task(script("true")), git=facts)
        (directory := self.directory / assign.attempt_id).mkdir()
        tree = DirectoryTree([MappedDirectory(directory=directory)], names=(), home="/")
        self.written = await self._checkouts.put(assign, facts, Checkout(**asked), tree)
        return Workspace(directory, self.written.remarks)

    async def __call__(self, tree: WorkingTree, work: Task | None = None, **asked: Any) -> Workspace:
        """Upload `tree` for one task, and check it out."""
        return await self.check_out(await self.upload(tree, [Checkout(**asked)]), work, **asked)

    def _with_bundle(self, facts: GitFacts, entries: Sequence[BundleEntry], blocks: Sequence[FileBlock]) -> GitFacts:
        index = tuple(map(self.masters.store, index_by_path(entries)))
        size = sum(entry.size for entry in entries)
        root = self.masters.store(
            BundleRoot(contents=tuple(blocks), entries=index, files=len(entries), size=size).pack()
        )
        remote = RemoteTree(repository="prices", repository_id="1", user="ada", bundle=root.name)
        return replace(facts, directory="", remote=remote)
