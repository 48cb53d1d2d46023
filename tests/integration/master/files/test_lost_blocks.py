"""Tests of how masters detect the loss of artifact data, and when they delete that data on purpose.

Artifacts are stored as blocks. A lost block is reported immediately, and the archive (an object store) holds copies. A
periodic sweep checks artifacts and frees the blocks of removed ones, also when disk space is low.
"""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from pistage import wire
from pistage.client import Client
from pistage.core.features import Feature
from pistage.errors import Code, PistageError
from tests.support.master.backup.clusters import a_build, an_archive, context_of, printed, read
from tests.support.master.fakes import HELLO_YAML, TOKEN, a_master, an_agent
from tests.support.master.files.bundles import a_run_with, put, store_bundle
from tests.support.master.files.stores import a_store_group, some_blocks
from tests.support.waiting import until


def block_with(directory: Path, end: bytes) -> Path:
    return next(path for path in directory.glob("files/*/*") if path.read_bytes().endswith(end))


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"damaged")], ids=["gone", "damaged"])
async def test_lost_block_fails_only_the_files_that_need_it(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    async with a_master(tmp_path / "m") as api, Client([api.url], TOKEN, patience_s=3600) as client:
        run = await a_run_with(api, {"out": await store_bundle(api, {"whole": b"1234", "half": b"abcdefgh"}, 4)})
        damage(block_with(tmp_path / "m", b"efgh"))
        with pytest.raises(PistageError, match="stored files are lost"):
            await client.save_artifact(run, "main", "out", tmp_path / "got")
        for path in ("/half", "?as=tar", "?as=content", "/half?view=1"):
            status, said = await api.call("GET", f"/api/v1/runs/{run}/artifacts/main/out{path}")
            assert (status, "are lost" in said["detail"]) == (404, True)
        assert await api.call("GET", f"/api/v1/runs/{run}/artifacts/main/out/whole") == (200, "1234")


async def test_block_on_an_unreachable_master_is_not_reported_as_lost(tmp_path: Path) -> None:
    [(block, data)] = some_blocks(1).items()
    with a_store_group(tmp_path) as group:
        await group["m2"].put_here(block.digest, data)
        await group["m1"].refuse_unless_there([block.digest])
        group.network.away.add("m2")
        with pytest.raises(PistageError, match="m2 is away") as caught:
            await group["m1"].refuse_unless_there([block.digest])
        assert caught.value.code is Code.UNAVAILABLE


async def test_sweep_logs_every_incomplete_artifact(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with a_master(tmp_path) as api:
        shared = await store_bundle(api, {"file": b"content"})
        await a_run_with(api, {f"a{number}": shared for number in range(25)})
        block_with(tmp_path, b"content").unlink()
        assert not await context_of(api).files.sweeper.sweep()
    assert all(f"'Hello#1' main/a{number}" in caplog.text for number in range(25))


async def test_archive_holds_blocks_while_their_artifacts_are_retained(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m", archive=an_archive(tmp_path), archive_after="1h") as api:
        archiver = context_of(api).files.archiver
        kept, removed = await a_build(api, "kept"), await a_build(api, "gone")
        await put(api, b"of no artifact")
        await archiver.store_new()
        stored = set(tmp_path.glob("archive/*/blocks/*"))
        assert len(stored) == 7  # both artifacts share one entries block
        await api.call("DELETE", f"/api/v1/runs/{removed}")
        next(path for path in stored if path.read_bytes().startswith(b"kept")).unlink()
        await archiver.compare()
        assert set(tmp_path.glob("archive/*/blocks/*")) == stored
        for path in stored:
            os.utime(path, (0, 0))
        await archiver.compare()
        assert len(list(tmp_path.glob("archive/*/blocks/*"))) == 4
        for path in tmp_path.glob("m/files/*/*"):
            path.unlink()
        assert (await read(api, kept))[1] == printed("kept")


def let_pass(directory: Path, seconds: float) -> None:
    for path in directory.glob("files/*/*"):
        os.utime(path, (path.stat().st_atime - seconds, path.stat().st_mtime - seconds))


async def test_low_disk_sweep_spares_uploads_in_progress(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        sweeper = context_of(api).files.sweeper
        removed = await a_build(api, "gone")
        let_pass(tmp_path, 600)
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            await api.submit(HELLO_YAML + "artifacts: {out: out}\n")
            assign = await agent.receive(wire.Assign)
            await put(api, b"under way")
            await sweeper.sweep()
            await api.call("DELETE", f"/api/v1/runs/{removed}/artifacts/main/out")
            let_pass(tmp_path, 10)
            await sweeper.sweep()
            assert len(list(tmp_path.glob("files/*/*"))) == 5
            sweeper._is_short = lambda: True
            await sweeper.sweep()
            assert [path.read_bytes() for path in tmp_path.glob("files/*/*")] == [b"under way"]
            let_pass(tmp_path, 10)
            await agent.accept(assign)
            await agent.finish(assign)
        await until(lambda: not any(tmp_path.glob("files/*/*")))


@pytest.mark.real_clock("compares file times with the clock")
async def test_removed_artifact_is_deleted_after_the_upload_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.files.sweeper._SOON_S", 0.05)
    async with a_master(tmp_path, upload_grace="1s") as api:
        removed = await a_build(api, "gone")
        await api.call("DELETE", f"/api/v1/runs/{removed}")
        await until(lambda: not any(tmp_path.glob("files/*/*")))
