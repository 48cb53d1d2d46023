"""Tests of how a real master expires artifacts and caches and frees their disk space.

Files are stored as blocks, which an index lists for each artifact or cache. A sweep retains referenced blocks, and
removes all others after a grace period.
"""

import asyncio
import os
import time
from pathlib import Path
from typing import Any

import pytest

from pistage import raft, wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.master.files.sweeper import BlockSweeper
from pistage.wire.bundles import BundleRoot, block_of
from tests.support.live_files import files_in
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _sweeps_only_when_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable background sweeps.

    The startup sweep could otherwise see blocks that a test aged by two days after the sweep collected the references.
    """

    async def wait(_: BlockSweeper) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(BlockSweeper, "serve", wait)


async def put(api: Api, data: bytes) -> str:
    block = block_of(data)
    async with api.session.put(f"{api.url}/agent/v1/blocks/{block.name}", data=data) as answer:
        assert answer.status == 204
    return block.name


async def put_bundle(api: Api, data: bytes) -> str:
    """Upload a complete bundle with the content `data`, and return the name of its root block."""
    await put(api, data)
    await put(api, b"entries of " + data)
    root = BundleRoot(contents=(block_of(data),), entries=(block_of(b"entries of " + data),), files=1, size=len(data))
    return await put(api, root.pack())


def stored(directory: Path) -> set[str]:
    return {path.name for path in files_in(directory / "files")}


def age(directory: Path) -> None:
    """Make all blocks two days old."""
    for path in (directory / "files").rglob("*"):
        if path.is_file():
            os.utime(path, (0, time.time() - 2 * 86_400))


async def store(api: Api, **artifacts: tuple[str, int | None]) -> str:
    """Create a finished run with `artifacts`, and return its ID.

    Each artifact is a bundle and its retention in milliseconds.
    """
    async with an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        key: dict[str, Any] = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        for name, (bundle, keep_ms) in artifacts.items():
            await agent.report(c.ArtifactStored(**key, name=name, bundle=bundle, files=1, size=4, keep_ms=keep_ms))
        await agent.report(c.CacheStored(**key, key="k", files_hash="", bundle=bundle, files=1, size=4))
        await agent.finish(assign)
        return str(run["id"])


async def test_sweep_removes_only_old_unreferenced_blocks(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        bundle = await put_bundle(api, b"kept")
        await store(api, report=(bundle, None))
        kept = stored(tmp_path)
        assert len(kept) == 3
        await put(api, b"of no artifact")
        asked = await put(api, b"of an upload under way")
        sweeper = api.master.context.files.sweeper  # type: ignore[attr-defined]
        assert await sweeper.sweep()
        assert len(stored(tmp_path)) == 5
        age(tmp_path)
        async with api.session.post(
            f"{api.url}/agent/v1/blocks/missing", data=wire.pack_value([bytes.fromhex(asked)])
        ) as answer:
            assert wire.unpack_value(await answer.read()) == []
        assert await sweeper.sweep()
        assert stored(tmp_path) == kept | {asked}


async def test_sweep_removes_nothing_while_an_index_is_unreadable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_master(tmp_path) as api:
        bundle = await put_bundle(api, b"kept")
        await store(api, report=(bundle, None))
        (tmp_path / "files" / bundle[:2] / bundle).write_bytes(b"damaged")
        await put(api, b"of no artifact")
        age(tmp_path)
        for _ in range(2):
            assert not await api.master.context.files.sweeper.sweep()  # type: ignore[attr-defined]
        assert len(stored(tmp_path)) == 3
        assert caplog.text.count("artifacts whose files are lost: 'Hello#1' main/report (") == 1


async def test_cache_with_lost_blocks_does_not_stop_the_removal_of_unused_blocks(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        kept = await put_bundle(api, b"kept")
        await store(api, report=(kept, None))
        bundle = await put_bundle(api, b"cached")
        run_id = await store(api, report=(bundle, None))
        status, _ = await api.call("DELETE", f"/api/v1/runs/{run_id}/artifacts/main/report")
        assert status == 204, "the cache is left"
        (tmp_path / "files" / bundle[:2] / bundle).unlink()
        await put(api, b"of no artifact")
        age(tmp_path)
        assert await api.master.context.files.sweeper.sweep()  # type: ignore[attr-defined]
        assert len(stored(tmp_path)) == 3 and kept in stored(tmp_path)


async def test_master_outside_the_cluster_removes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path) as api:
        await put(api, b"of no artifact")
        age(tmp_path)
        context = api.master.context  # type: ignore[attr-defined]
        with monkeypatch.context() as patched:
            patched.setattr(type(context.replica), "membership", raft.Membership())
            assert not await context.files.sweeper.sweep()
        assert len(stored(tmp_path)) == 1


async def test_expired_artifacts_are_removed_unless_the_run_is_pinned(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        retention = api.master.context.files.retention  # type: ignore[attr-defined]

        async def names() -> set[str]:
            async with api.master.context.replica.reader.single() as snapshot:  # type: ignore[attr-defined]
                return {row["name"] for row in await snapshot.rows("SELECT name FROM artifact")}

        run_id = await store(api, short=("a" * 64, 0), long=("b" * 64, 10**9), plain=("c" * 64, None))
        await api.call("POST", f"/api/v1/runs/{run_id}/pin")
        await until_past(api)
        await retention.check()
        assert await names() == {"short", "long", "plain"}
        await api.call("POST", f"/api/v1/runs/{run_id}/unpin")
        await retention.check()
        assert await names() == {"long", "plain"}


async def until_past(api: Api) -> None:
    """Wait until the master's clock is certainly past the current time."""
    now = wire.now_ms()
    await until(lambda: api.master.context.clock.earliest_ms() > now)  # type: ignore[attr-defined]


async def test_least_recently_used_caches_are_evicted_over_the_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        files = api.master.context.files  # type: ignore[attr-defined]
        most = files.quotas.cache_bytes_max()
        await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        key: dict[str, Any] = {"attempt_id": assign.attempt_id, "fence": assign.fence}
        for name in "abc":
            event = c.CacheStored(
                **key, at=wire.now_ms(), key=name, files_hash="", bundle=name, files=1, size=most // 3
            )
            await agent.report(event)
        used = c.CacheKey(project="default", pipeline="Hello", is_untrusted=False, key="a", files_hash="")
        await until_past(api)
        await api.master.context.replica.propose(c.UseCaches(keys=(used,)))  # type: ignore[attr-defined]
        await files.retention.check()

        async def keys() -> set[str]:
            async with api.master.context.replica.reader.single() as snapshot:  # type: ignore[attr-defined]
                return {row["key"] for row in await snapshot.rows("SELECT key FROM cache")}

        assert await keys() == {"a", "b", "c"}
        await agent.report(
            c.CacheStored(**key, at=wire.now_ms(), key="d", files_hash="", bundle="d", files=1, size=most // 3)
        )
        await files.retention.check()
        assert await keys() == {"a", "c", "d"}
        monkeypatch.setattr(limits, "CACHES_MAX", 2)
        await files.retention.check()
        assert await keys() == {"a", "d"}
        monkeypatch.setattr(limits, "CACHE_UNUSED_MS", -10_000)
        await files.retention.check()
        assert await keys() == set()
