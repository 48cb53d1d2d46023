"""Tests of how an agent uploads and downloads artifacts and caches, including network and disk failures.

A set of files (a bundle) is transferred as content-addressed blocks, which the agent also caches on its disk. The
masters are fake or real.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from yarl import URL

from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.requests import FileRequests, RefusedFilesError
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.runtimes.common.contract import ExecutionError, FileChangedError
from pistage.agent.runtimes.common.file_trees import ContentChunk, Contents
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.master_calls import MasterCalls
from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.errors import PistageError
from pistage.wire import new_id
from pistage.wire.bundles import BundleEntry, block_of
from pistage.wire.stored_files import CacheRequest, UploadRequest, pack_fields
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


async def two_agents(stack: AsyncExitStack, files: FakeFiles, tmp_path: Path) -> list[FileTransfers]:
    url = await stack.enter_async_context(served(files))
    return [transfers_by(await requests_to(stack, url), tmp_path / name) for name in ("kept", "other")]


async def send_random(transfers: FileTransfers, directory: Path, sizes: Sequence[int], **how: Any) -> StoredBundle:
    tree = tree_of(directory)
    for number, size in enumerate(sizes):
        (directory / str(number)).write_bytes(os.urandom(size))
    return await transfers.send(tree, (await tree.find(ALL)).entries, **how)


def contents_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def an_upload(size: int) -> UploadRequest:
    return UploadRequest(attempt_id=new_id(), fence=1, size=size, files=1, artifact="a")


async def test_small_artifact_is_uploaded_in_three_round_trips(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    transfers, _ = await two_agents(stack, files, tmp_path)
    files.delay_s = 10.0  # on the virtual clock
    began_s = time.monotonic()
    stored = await send_random(transfers, tmp_path / "one", [200_000], announcement=an_upload(200_000))
    assert (time.monotonic() - began_s) // files.delay_s == 3
    assert files.calls == {"upload": 1, "missing": 1, "put": 3}
    assert list(files.blocks)[-1] == stored.name


async def test_refused_upload_sends_no_block_and_frees_its_memory(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.files.transfers._SENT_BYTES_MAX", 1_000)
    transfers, _ = await two_agents(stack, files, tmp_path)
    files.size_max = 10
    with pytest.raises(RefusedFilesError, match="the run has too much"):
        await send_random(transfers, tmp_path / "one", [5_000_000], announcement=an_upload(11), is_spare=True)
    assert files.calls["put"] == 0
    assert not (tmp_path / "kept").exists()
    async with asyncio.timeout(60):
        stored = await send_random(transfers, tmp_path / "one", [5_000], announcement=an_upload(10))
    assert files.contents(stored.name) == contents_of(tmp_path / "one")


async def test_upload_fails_if_the_reader_notices_a_change_after_its_last_chunk(transfers: FileTransfers) -> None:
    async def read(lengths: Sequence[int]) -> Contents:
        yield bytes(lengths[0])
        raise FileChangedError("file")

    with pytest.raises(FileChangedError):
        await transfers.send_blocks(read, [10])


async def test_uploads_that_exceed_their_shared_memory_all_finish(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.files.transfers._SENT_BYTES_MAX", 30_000)
    transfers, _ = await two_agents(stack, files, tmp_path)
    directories = [tmp_path / str(number) for number in range(6)]
    async with asyncio.timeout(60):
        stored = await asyncio.gather(*(send_random(transfers, one, [10_000]) for one in directories))
    assert [files.contents(one.name) for one in stored] == [contents_of(one) for one in directories]


async def test_repeated_block_is_uploaded_once(tmp_path: Path, files: FakeFiles, stack: AsyncExitStack) -> None:
    transfers, _ = await two_agents(stack, files, tmp_path)
    tree = tree_of(tmp_path / "one")
    (tmp_path / "one/zeros").write_bytes(bytes(6 * limits.BLOCK_BYTES_MAX))
    stored = await transfers.send(tree, (await tree.find(ALL)).entries)
    assert files.calls["put"] == 3
    assert files.contents(stored.name) == contents_of(tmp_path / "one")


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize(
    ("sizes", "at_once"), [([140_000] * 60, 48), ([limits.BLOCK_BYTES_MAX] * 9, 8)], ids=["small", "large"]
)
async def test_window_of_a_download_counts_bytes(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, *, sizes: list[int], at_once: int, is_kept: bool
) -> None:
    sender, receiver = await two_agents(stack, files, tmp_path)
    stored = await send_random(sender, tmp_path / "one", sizes, is_cut_by_path=True)
    files.delay_s = 10.0
    await receiver.put(stored.name, tree_of(tmp_path / "two"), is_kept=is_kept)
    assert files.most_delayed["get"] == at_once
    assert contents_of(tmp_path / "two") == contents_of(tmp_path / "one")


@pytest.mark.parametrize(("delay_s", "at_once"), [(1.0, 32), (10.0, 12)], ids=["far", "slow"])
async def test_upload_uses_more_requests_on_a_far_link_unless_it_is_slow(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, delay_s: float, at_once: int
) -> None:
    transfers, _ = await two_agents(stack, files, tmp_path)
    files.delay_s = delay_s
    await send_random(transfers, tmp_path / "one", [140_000] * 60, is_cut_by_path=True)
    assert files.most_delayed["put"] == at_once


async def test_frozen_master_delays_only_the_downloads_that_it_has_received(
    files: FakeFiles, stack: AsyncExitStack
) -> None:
    is_asked = asyncio.Event()
    frozen = FakeFiles(delay_s=10_000.0, changed=is_asked.set)
    masters = [URL(await stack.enter_async_context(served(one))) for one in (frozen, files)]
    calls = await stack.enter_async_context(MasterCalls(lambda: list(masters), MasterAccess(token=TOKEN)))
    requests = FileRequests(calls, wait_s=30.0)
    name = block_of(b"data").name
    files.blocks[name] = b"data"
    async with asyncio.TaskGroup() as group:
        earlier = [group.create_task(requests.get(name)) for _ in range(20)]
        await is_asked.wait()
        masters.reverse()  # the agent has connected to the next leader
        assert await requests.get(name) == b"data"
        assert not any(one.done() for one in earlier)
    assert [one.result() for one in earlier] == [b"data"] * 20
    assert frozen.calls["get"] == 8


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("listed", [1, 2])
async def test_requests_are_sent_when_the_preferred_master_changes_with_every_lookup(
    files: FakeFiles, stack: AsyncExitStack, count: int, listed: int
) -> None:
    masters = [URL(await stack.enter_async_context(served(files))) for _ in range(count)]
    lookups = iter(range(1_000))  # so that an endless loop fails the test

    def in_turn() -> list[URL]:
        first = next(lookups)
        return [masters[(first + offset) % count] for offset in range(listed)]

    calls = await stack.enter_async_context(MasterCalls(in_turn, MasterAccess(token=TOKEN)))
    requests = FileRequests(calls, wait_s=30.0)
    name = block_of(b"data").name
    files.blocks[name] = b"data"
    assert await asyncio.gather(*(requests.get(name) for _ in range(20))) == [b"data"] * 20
    assert files.calls["get"] == 20


@pytest.mark.parametrize("count", [2, 3, 4])
async def test_request_gives_up_when_masters_that_are_listed_in_turn_are_all_down(count: int) -> None:
    masters = []
    for _ in range(count):
        async with served(FakeFiles()) as url:
            masters.append(URL(url))
    lookups = iter(range(1_000))  # so that an endless loop fails the test
    async with MasterCalls(lambda: [masters[next(lookups) % count]], MasterAccess(token=TOKEN)) as calls:
        with pytest.raises(PistageError, match="does not answer"):
            await calls.ask("GET", "/agent/v1/blocks/any", wait_s=1.0)


async def test_round_trip_time_follows_the_link_and_ignores_queues(files: FakeFiles, stack: AsyncExitStack) -> None:
    url = URL(await stack.enter_async_context(served(files)))
    calls = await stack.enter_async_context(MasterCalls(lambda: [url], MasterAccess(token=TOKEN)))

    async def estimate_after(delay_s: float, at_once: int = 1) -> float:
        files.delay_s = delay_s
        await asyncio.gather(
            *(calls.ask("POST", "/agent/v1/uploads", pack_fields(an_upload(1))) for _ in range(at_once))
        )
        return calls.round_trip_s // 3 * 3

    assert await estimate_after(9.0) == 9.0
    assert await estimate_after(3.0) == 3.0
    assert await estimate_after(12.0, at_once=5) == 3.0
    assert await estimate_after(3.0) == 3.0
    assert await estimate_after(6.0) == 3.0  # one slow answer
    assert await estimate_after(6.0) == 6.0  # a farther master, without a pause in the requests


async def test_several_small_artifacts_are_downloaded_in_two_round_trips(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    sender, receiver = await two_agents(stack, files, tmp_path)
    bundles = {name: (await send_random(sender, tmp_path / name, [200_000, 7])).name for name in "abcde"}
    files.delay_s = 10.0
    began_s = time.monotonic()
    await receiver.prefetch(bundles.values())
    for name, bundle in bundles.items():
        await receiver.put(bundle, tree_of(tmp_path / "in"), directory=name, is_kept=True)
        assert contents_of(tmp_path / "in" / name) == contents_of(tmp_path / name)
    assert (time.monotonic() - began_s) // files.delay_s == 2


async def test_prefetch_leaves_large_contents_and_lost_bundles_to_later_reads(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack
) -> None:
    sender, receiver = await two_agents(stack, files, tmp_path)
    stored = await send_random(sender, tmp_path / "one", [5_000_000])
    await receiver.prefetch([stored.name])
    assert files.calls["get"] == 2
    await receiver.prefetch([block_of(b"x").name, "../other"])


@pytest.mark.parametrize(("size", "is_downloaded"), [(90_000, False), (110_000, True)])
async def test_uploaded_artifact_is_kept_if_it_fits_into_a_tenth_of_the_cache(
    tmp_path: Path, files: FakeFiles, stack: AsyncExitStack, size: int, is_downloaded: bool
) -> None:
    requests = await requests_to(stack, await stack.enter_async_context(served(files)))
    transfers = transfers_by(requests, tmp_path / "kept", bytes_max=1_000_000)
    stored = await send_random(transfers, tmp_path / "one", [size], is_spare=True)
    await transfers.put(stored.name, tree_of(tmp_path / "two"), is_kept=True)
    assert contents_of(tmp_path / "two") == contents_of(tmp_path / "one")
    assert bool(files.calls["get"]) is is_downloaded


def test_spare_blocks_are_evicted_first_until_they_are_read(tmp_path: Path) -> None:
    kept = LocalBlockCache(tmp_path / "kept", bytes_max=100)
    used, read, *spare = [(block_of(data), data) for data in (bytes([number]) * 10 for number in range(40))]
    kept.keep(*used)
    kept.keep_all([used, read], is_spare=True)
    assert kept.read(read[0].name) == read[1]
    kept.keep_all(spare, is_spare=True)
    names = {path.name for path in (tmp_path / "kept").iterdir()}
    assert len(names) <= 10
    assert {used[0].name, read[0].name, spare[-1][0].name} <= names
