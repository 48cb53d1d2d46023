"""Tests of how an agent uploads and downloads artifacts and caches, including network and disk failures.

A set of files (a bundle) is transferred as content-addressed blocks, which the agent also caches on its disk. The
masters are fake or real.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.requests import FileRequests, RefusedFilesError
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.master_calls import MasterCalls
from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.wire import new_id
from pistage.wire.bundles import BundleEntry, block_of
from pistage.wire.stored_files import CacheRequest, UploadRequest
from tests.support.agent.fake_files import FakeFiles
from tests.support.master.fakes import TOKEN, a_master

ALL = Selection(["."])


@asynccontextmanager
async def served(files: FakeFiles) -> AsyncIterator[str]:
    app = web.Application(client_max_size=limits.BLOCK_BYTES_MAX + 1)
    app.add_routes(files.routes())
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@pytest.fixture
def files() -> FakeFiles:
    return FakeFiles()


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def requests_to(stack: AsyncExitStack, *urls: str, wait_s: float = 30.0) -> FileRequests:
    calls = MasterCalls(lambda: [URL(url) for url in urls], MasterAccess(token=TOKEN))
    return FileRequests(await stack.enter_async_context(calls), wait_s=wait_s)


def transfers_by(requests: FileRequests, directory: Path, *, bytes_max: int = 1 << 30) -> FileTransfers:
    return FileTransfers(requests, LocalBlockCache(directory, bytes_max=bytes_max))


@pytest.fixture(params=["fake", "master"])
async def transfers(
    request: pytest.FixtureRequest, tmp_path: Path, stack: AsyncExitStack, files: FakeFiles
) -> FileTransfers:
    if request.param == "fake":
        url = await stack.enter_async_context(served(files))
    else:
        url = (await stack.enter_async_context(a_master(tmp_path / "master"))).url
    return transfers_by(await requests_to(stack, url), tmp_path / "kept")


def tree_of(directory: Path) -> DirectoryTree:
    directory.mkdir(exist_ok=True)
    return DirectoryTree([MappedDirectory(directory=directory)], names=("/workspace",), home="/")


def fill(directory: Path) -> None:
    (directory / "a/b").mkdir(parents=True)
    (directory / "a/large").write_bytes(os.urandom(10_000_000))
    for number in range(300):
        (directory / f"a/b/{number}").write_bytes(os.urandom(number))
    (directory / "a/link").symlink_to("b/7")
    (directory / "a/b/7").chmod(0o751)


async def test_files_survive_a_round_trip_unchanged(transfers: FileTransfers, tmp_path: Path) -> None:
    tree, other = tree_of(tmp_path / "one"), tree_of(tmp_path / "two")
    fill(tmp_path / "one")
    found = (await tree.find(ALL)).entries
    stored = await transfers.send(tree, found)
    assert (stored.files, stored.size) == (302, 10_000_000 + sum(range(300)))
    await transfers.put(stored.name, other, directory="in/it")
    assert (await other.find(Selection(["in/it/a"]))).entries[0].mtime_ns == found[0].mtime_ns
    for entry in found:
        assert (tmp_path / "two/in/it" / entry.path).lstat().st_mode == (tmp_path / "one" / entry.path).lstat().st_mode
        if entry.size:
            assert (tmp_path / "two/in/it" / entry.path).read_bytes() == (tmp_path / "one" / entry.path).read_bytes()


async def test_empty_file_list_can_be_stored(transfers: FileTransfers, tmp_path: Path) -> None:
    stored = await transfers.send(tree_of(tmp_path / "one"), [])
    assert await transfers.put(stored.name, tree_of(tmp_path / "two")) == stored
    assert not list((tmp_path / "two").iterdir())


async def test_files_that_no_master_has_are_an_error(transfers: FileTransfers, tmp_path: Path) -> None:
    with pytest.raises(ExecutionError, match="no master has these files any more"):
        await transfers.put(block_of(b"x").name, tree_of(tmp_path / "two"))


async def test_only_changed_blocks_are_uploaded_again(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    transfers = transfers_by(
        await requests_to(stack, await stack.enter_async_context(served(files))), tmp_path / "kept"
    )
    tree = tree_of(tmp_path / "one")
    fill(tmp_path / "one")
    await transfers.send(tree, (await tree.find(ALL)).entries)
    before = files.calls["put"]
    (tmp_path / "one/a/b/7").write_bytes(b"other")
    await transfers.send(tree, (await tree.find(ALL)).entries)
    assert files.calls["put"] - before == 3, "the small files, their index and the root"


async def test_upload_survives_a_dead_master_and_a_temporarily_full_disk(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    gone = FakeFiles()
    async with served(gone) as away:
        pass
    full = asyncio.Event()
    files.is_full, files.changed = True, lambda: full.set() if files.calls["put"] > 1 else None
    urls = [away, await stack.enter_async_context(served(files))]
    transfers = transfers_by(await requests_to(stack, *urls), tmp_path / "kept")
    (tmp_path / "one").mkdir()
    (tmp_path / "one/file").write_bytes(b"text")
    tree = tree_of(tmp_path / "one")
    async with asyncio.TaskGroup() as group:
        sending = group.create_task(transfers.send(tree, (await tree.find(ALL)).entries))
        await full.wait()
        files.is_full = False
    assert files.contents(sending.result().name) == {"file": b"text"}


async def test_transfer_timeout_reports_the_cause(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    files.is_full = True
    requests = await requests_to(stack, await stack.enter_async_context(served(files)), wait_s=0.3)
    with pytest.raises(ExecutionError, match=r"no master responded to a file transfer for 0\.3 s: the disk is full"):
        await requests.put(block_of(b"x"), b"x")


async def test_quota_error_carries_the_message_of_the_master(files: FakeFiles, stack: AsyncExitStack) -> None:
    files.size_max = 10
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    upload = UploadRequest(attempt_id=new_id(), fence=1, size=11, files=1, artifact="a")
    with pytest.raises(RefusedFilesError, match="the run has too much"):
        await requests.announce(upload)
    assert await requests.cache(CacheRequest(attempt_id=new_id(), fence=1, key="k", files_hash="")) is None


async def test_upload_fails_if_the_file_routes_are_missing(tmp_path: Path, stack: AsyncExitStack) -> None:
    class NoFiles(FakeFiles):
        def routes(self) -> list[web.RouteDef]:
            return []  # like a proxy that forwards only the other routes

    requests = await requests_to(stack, await stack.enter_async_context(served(NoFiles())))
    (tmp_path / "one").mkdir()
    (tmp_path / "one/file").write_bytes(b"text")
    tree = tree_of(tmp_path / "one")
    with pytest.raises(RefusedFilesError, match="Not Found"):
        await requests.announce(UploadRequest(attempt_id=new_id(), fence=1, size=4, files=1, artifact="a"))
    with pytest.raises(RefusedFilesError, match="Not Found"):
        await transfers_by(requests, tmp_path / "kept").send(tree, (await tree.find(ALL)).entries)


async def test_a_damaged_block_is_not_written(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    files.blocks[block_of(b"x").name] = b"y"
    with pytest.raises(ExecutionError, match="damaged"):
        await requests.get(block_of(b"x").name)


async def test_locally_cached_blocks_are_restored_without_a_master(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    transfers = transfers_by(requests, tmp_path / "kept")
    tree = tree_of(tmp_path / "one")
    fill(tmp_path / "one")
    stored = await transfers.send(tree, (await tree.find(ALL)).entries, is_kept=True)
    files.blocks.clear()
    assert await transfers.put(stored.name, tree_of(tmp_path / "two"), is_kept=True) == stored
    assert (tmp_path / "two/a/large").read_bytes() == (tmp_path / "one/a/large").read_bytes()
    next_agent = transfers_by(requests, tmp_path / "kept")
    await next_agent.put(stored.name, tree_of(tmp_path / "three"), is_kept=True)
    assert files.calls["get"] == 0


async def test_incomplete_cache_writes_no_files(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    tree = tree_of(tmp_path / "one")
    fill(tmp_path / "one")
    stored = await transfers_by(requests, tmp_path / "kept").send(tree, (await tree.find(ALL)).entries)
    root, _ = files.read(stored.name)
    del files.blocks[root.contents[-1].name]
    with pytest.raises(ExecutionError, match="no master has these files any more"):
        await transfers_by(requests, tmp_path / "other").put(stored.name, tree_of(tmp_path / "two"), is_kept=True)
    assert not list((tmp_path / "two").iterdir())


async def test_bundle_name_is_never_treated_as_a_path(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    transfers = transfers_by(
        await requests_to(stack, await stack.enter_async_context(served(files))), tmp_path / "kept"
    )
    (tmp_path / "kept").mkdir()
    (tmp_path / "other").write_bytes(b"text")
    with pytest.raises(ExecutionError, match="damaged"):
        await transfers.put("../other", tree_of(tmp_path / "two"), is_kept=True)
    assert (tmp_path / "other").read_bytes() == b"text"


async def test_block_evicted_during_a_restore_is_fetched_again(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    class CrowdedTree(DirectoryTree):
        async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
            for block in (tmp_path / "kept").iterdir():
                block.unlink()
            await super().write(entries, contents)

    transfers = transfers_by(
        await requests_to(stack, await stack.enter_async_context(served(files))), tmp_path / "kept"
    )
    tree = tree_of(tmp_path / "one")
    fill(tmp_path / "one")
    stored = await transfers.send(tree, (await tree.find(ALL)).entries, is_kept=True)
    (tmp_path / "two").mkdir()
    crowded = CrowdedTree([MappedDirectory(directory=tmp_path / "two")], names=("/workspace",), home="/")
    await transfers.put(stored.name, crowded, is_kept=True)
    assert (tmp_path / "two/a/large").read_bytes() == (tmp_path / "one/a/large").read_bytes()


def test_block_cache_evicts_least_recently_used_and_damaged_blocks(tmp_path: Path) -> None:
    kept = LocalBlockCache(tmp_path / "kept", bytes_max=100)
    blocks = [(block_of(data), data) for data in (bytes([number]) * 40 for number in range(3))]
    for at, (block, data) in enumerate(blocks[:2]):
        kept.keep(block, data)
        os.utime(tmp_path / "kept" / block.name, (at, at))
    assert kept.find(blocks[0][0].name) is not None
    kept.keep(*blocks[2])
    assert [kept.find(block.name) is not None for block, _ in blocks] == [True, False, True]
    (tmp_path / "kept" / blocks[0][0].name).write_bytes(b"damaged")
    later = LocalBlockCache(tmp_path / "kept", bytes_max=100)
    assert [later.find(block.name) is not None for block, _ in blocks] == [False, False, True]


@pytest.mark.parametrize("is_older", [False, True])
async def test_blocks_are_sent_compressed_unless_the_master_is_older(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, is_older: bool
) -> None:
    files.is_older = is_older
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    texts = [b"%d" % number * 10_000 for number in range(5)]
    for text in texts:
        await requests.put(block_of(text), text)
    assert list(files.blocks.values()) == texts
    assert files.calls["put"] == len(texts) + is_older
    assert (files.received_bytes < 1_000) is not is_older


async def test_cache_of_many_blocks_is_restored_on_another_agent(transfers: FileTransfers, tmp_path: Path) -> None:
    tree = tree_of(tmp_path / "one")
    texts = {f"{number}.js": b"line %d\n" % number * (number % 50 * 20) for number in range(1_200)}
    for name, text in texts.items():
        (tmp_path / "one" / name).write_bytes(text)
    stored = await transfers.send(tree, (await tree.find(ALL)).entries, is_cut_by_path=True)
    await transfers.put(stored.name, other := tree_of(tmp_path / "two"), is_kept=True)
    assert {path.name: path.read_bytes() for path in (tmp_path / "two").iterdir()} == texts
    assert (await other.find(ALL)).entries == (await tree.find(ALL)).entries
    assert len(list((tmp_path / "kept").iterdir())) > 16
