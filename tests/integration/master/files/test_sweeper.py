"""Tests that garbage collection, repair and archiving of blocks look only at what has changed, and lose nothing."""

import asyncio
import os
import shutil
from collections.abc import Collection
from pathlib import Path

import pytest

from pistage.errors import PistageError
from pistage.master.files import bundle_tracker, sweeper
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.sweeper import BlockSweeper
from pistage.master.state.queries import file_queries
from tests.support.master.backup.clusters import an_archive, context_of
from tests.support.master.fakes import Api, a_master
from tests.support.master.files.bundles import a_run_with, put, store_bundle
from tests.support.waiting import until


@pytest.fixture
def no_background(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait(_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(BlockSweeper, "serve", wait)
    monkeypatch.setattr("pistage.master.files.block_archiver.BlockArchiver.lead", wait)


@pytest.fixture
def touched(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """Collect the digests of the blocks whose files are accessed."""
    seen: set[bytes] = set()
    path_of = BlockFiles._path
    monkeypatch.setattr(BlockFiles, "_path", lambda files, digest: seen.add(digest) or path_of(files, digest))
    return seen


async def store(api: Api, contents: Collection[bytes]) -> str:
    """Create a run with one artifact for each of the contents, in blocks of four bytes."""
    return await a_run_with(api, {one.decode(): await store_bundle(api, {"f": one}, 4) for one in contents})


def numbered(count: int) -> list[bytes]:
    return [b"a%03d" % number for number in range(count)]


def data_in(directory: Path, pattern: str = "files/??/*") -> set[bytes]:
    return {data for path in directory.glob(pattern) if len(data := path.read_bytes()) == 4}


async def collect(api: Api) -> None:
    """Run a routine round in which the grace period of every block is over."""
    found = context_of(api).files.sweeper
    await found._tracker.catch_up()
    found.queue_written()
    found._grace_s = -3600.0
    await found._remove_unneeded()


@pytest.mark.usefixtures("no_background")
async def test_routine_round_touches_only_the_blocks_of_changed_artifacts(tmp_path: Path, touched: set[bytes]) -> None:
    async with a_master(tmp_path / "m", archive=an_archive(tmp_path), archive_after="1ms") as api:
        files = context_of(api).files
        run = await store(api, numbered(12))
        await files.sweeper.sweep()
        await files.archiver.store_new()
        await collect(api)
        for path in tmp_path.glob("archive/*/blocks/*"):
            os.utime(path, (0, 0))
        touched.clear()
        await api.call("DELETE", f"/api/v1/runs/{run}/artifacts/main/a000")
        await store(api, [b"news"])
        await collect(api)
        await files.archiver.store_new()
        await files.archiver._delete_released()
        assert len(touched) == 5  # two roots, two data blocks, and the file list that all artifacts share
        expected = {*numbered(12)[1:], b"news"}
        assert data_in(tmp_path / "m") == data_in(tmp_path, "archive/*/blocks/*") == expected


@pytest.mark.usefixtures("no_background")
async def test_shared_block_is_deleted_with_its_last_reference(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        runs = [await store(api, [one]) for one in (b"bothmine", b"bothours", b"bothours")]
        await put(api, b"junk")
        await context_of(api).files.sweeper._tracker.compare_all()
        for run, left in zip(runs, ({b"both", b"ours"}, {b"both", b"ours"}, set()), strict=True):
            await api.call("DELETE", f"/api/v1/runs/{run}")
            await collect(api)
            assert data_in(tmp_path) == left
        assert not any(tmp_path.glob("files/??/*"))


@pytest.mark.usefixtures("no_background")
async def test_released_block_stays_for_the_grace_period(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        found, run = context_of(api).files.sweeper, await store(api, [b"read"])
        await found.sweep()
        for path in tmp_path.glob("files/??/*"):
            os.utime(path, (0, 0))
        await api.call("DELETE", f"/api/v1/runs/{run}")
        await found._remove_unneeded()
        assert data_in(tmp_path) == {b"read"}  # a download or a backup may still be reading it


@pytest.mark.usefixtures("no_background")
@pytest.mark.parametrize("index", ["outdated", "missing", "damaged"])
async def test_nothing_is_deleted_until_the_index_matches_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index: str
) -> None:
    monkeypatch.setattr(bundle_tracker, "PAGE", 2)
    async with a_master(tmp_path) as api:
        run = await store(api, [b"gone"])
        await context_of(api).files.sweeper.sweep()
        await store(api, numbered(5))  # the master stops before it handles these changes
        await api.call("DELETE", f"/api/v1/runs/{run}")
    if index == "missing":
        shutil.rmtree(tmp_path / "checks")
    elif index == "damaged":
        (tmp_path / "checks" / "block-index.db").write_bytes(b"damaged" * 1000)
    async with a_master(tmp_path) as api:
        found = context_of(api).files.sweeper
        if index == "damaged":
            with pytest.raises(PistageError, match="block index"):
                await found._tracker.compare()
        await found._tracker.compare()
        await collect(api)
        assert data_in(tmp_path) == {b"gone", *numbered(5)}
        assert await found.sweep()
        assert data_in(tmp_path) == set(numbered(5))


@pytest.mark.usefixtures("no_background")
async def test_restart_checks_only_a_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, touched: set[bytes]
) -> None:
    async def until_idle(api: Api) -> None:
        found = context_of(api).files.sweeper
        for _ in range(4):  # the comparison, both checks, and a routine round
            found._step_at_s = 0.0
            await found._work()

    monkeypatch.setattr(sweeper, "SAMPLE", 2)
    async with a_master(tmp_path) as api:
        await store(api, numbered(12))
        await until_idle(api)
    async with a_master(tmp_path) as api:
        await context_of(api).files.sweeper._tracker.catch_up()
        touched.clear()
        await until_idle(api)
        assert len(touched) == 5


async def test_master_that_lost_its_blocks_fetches_all_without_pauses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeper, "SAMPLE", 2)
    monkeypatch.setattr(bundle_tracker, "PAGE", 2)
    settings = {"archive": an_archive(tmp_path)}
    async with a_master(tmp_path / "m", **settings) as api:
        await store(api, numbered(7))
        await context_of(api).files.archiver.store_new()
        await context_of(api).files.sweeper.sweep()
        await until(lambda: context_of(api).files.sweeper._bundle_check.due_in_s)
    shutil.rmtree(tmp_path / "m" / "files")
    monkeypatch.setattr(sweeper, "_IDLE_SHARE", 1e-9)
    async with a_master(tmp_path / "m", **settings):
        await until(lambda: data_in(tmp_path / "m") == set(numbered(7)))


async def test_new_archive_receives_old_artifacts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundle_tracker, "ARCHIVE_WORK_KEPT_S", -3600.0)
    monkeypatch.setattr("pistage.master.files.block_archiver.SAMPLE", 2)
    monkeypatch.setattr("pistage.master.files.block_archiver.PAGE", 2)
    monkeypatch.setattr("pistage.master.files.block_archiver._EVERY_S", 0.05)
    monkeypatch.setattr("pistage.master.state.full_checks._PAUSE_MAX_S", 0.0)
    async with a_master(tmp_path / "m") as api:
        await store(api, numbered(7))
    async with a_master(tmp_path / "m", archive=an_archive(tmp_path)):
        await until(lambda: data_in(tmp_path, "archive/*/blocks/" + "?" * 64) == set(numbered(7)))


@pytest.mark.usefixtures("no_background")
async def test_bundle_of_a_lost_cache_is_indexed_once_it_is_stored_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def as_cache(_: object, names: Collection[str]) -> dict[str, None]:
        return dict.fromkeys(names)

    async with a_master(tmp_path) as api:
        bundle, *_ = await store_bundle(api, {"f": b"back"}, 4)
        (tmp_path / "files" / bundle[:2] / bundle).unlink()
        with monkeypatch.context() as patch:
            patch.setattr(file_queries, "stored_bundles", as_cache)
            await context_of(api).files.sweeper._tracker._update([bundle])
        await store(api, [b"back"])  # the master stops before it handles this change
    async with a_master(tmp_path) as api:
        tracker = context_of(api).files.sweeper._tracker
        await tracker.compare_all()
        await collect(api)
        assert data_in(tmp_path) == {b"back"}


@pytest.mark.usefixtures("no_background")
async def test_damaged_block_that_another_master_asked_for_is_replaced_in_the_next_round(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m", archive=an_archive(tmp_path)) as api:
        files = context_of(api).files
        await store(api, [b"good"])
        await files.archiver.store_new()
        [path] = (path for path in tmp_path.glob("m/files/??/*") if path.read_bytes() == b"good")
        path.write_bytes(b"evil")
        assert await files.blocks.get_here(bytes.fromhex(path.name)) is None
        await files.sweeper._tracker.retry(is_unread=False)
        assert data_in(tmp_path / "m") == {b"good"}


@pytest.mark.usefixtures("no_background")
async def test_interrupted_repair_continues_without_pauses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "SAMPLE", 2)
    monkeypatch.setattr(bundle_tracker, "PAGE", 2)
    settings = {"archive": an_archive(tmp_path)}
    async with a_master(tmp_path / "m", **settings) as api:
        await store(api, numbered(9))
        await context_of(api).files.archiver.store_new()
        for path in tmp_path.glob("m/files/??/*"):
            path.unlink()
        found = context_of(api).files.sweeper
        await found._bundle_check.advance(found._tracker.check)
    async with a_master(tmp_path / "m", **settings) as api:
        found = context_of(api).files.sweeper
        await found._work()
        while found._bundle_check.position:
            assert found._step_at_s == 0.0
            await found._work()
        assert data_in(tmp_path / "m") == set(numbered(9))
