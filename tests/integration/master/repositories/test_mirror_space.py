"""Tests of how a master frees disk space by deleting (evicting) its mirrors, the local copies of Git repositories.

Only idle mirrors are evicted, to make space for other mirrors and for the master's other data. The tests use a real
small file system.
"""

import asyncio
import os
import random
import shutil
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import pytest

from pistage.background import run_concurrently
from pistage.core.limits import GIB, MIB
from pistage.errors import PistageError
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.wire.git import GitRemote
from tests.support.chaos.disks import fill
from tests.support.git.server import a_git_server
from tests.support.git.watched import a_watched
from tests.support.master.fakes import HELLO_YAML, a_master
from tests.support.small_disks import a_small_disk, leave_free
from tests.support.waiting import until

pytestmark = pytest.mark.root


def plant(disk: Path, *names: str) -> None:
    """Create a 2 MiB mirror for each name, the oldest first."""
    for used, name in enumerate(names):
        (disk / name).mkdir()
        (disk / name / "pack").write_bytes(bytes(2 * MIB))
        os.utime(disk / name, (used, used))


async def test_only_idle_mirrors_are_evicted_oldest_first(tmp_path: Path) -> None:
    with a_small_disk(tmp_path / "mirrors", "10m") as disk:
        plant(disk, "locked", "read", "old", "new")
        space = MirrorSpace(disk, 3 * MIB, locks := defaultdict(asyncio.Lock))
        async with locks["locked"]:
            with space.reading("read"):
                await space.make_room()
                assert {one.name for one in disk.iterdir()} == {"locked", "read", "new"}
                leave_free(tmp_path / "mirrors/locked", 0)
                await space.make_room()
                assert {one.name for one in disk.iterdir()} == {"locked", "read"}


async def test_eviction_does_not_deadlock_with_a_waiting_fetch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch() -> None:
        async with lock:
            await space.make_room()

    async def release_while_listing(listed: Callable[[], list[Path]]) -> list[Path]:
        monkeypatch.undo()
        lock.release()  # the lock's next holder has not woken up yet
        return listed()

    with a_small_disk(tmp_path / "mirrors", "3m") as disk:
        plant(disk, "busy")
        space = MirrorSpace(disk, 2 * MIB, {"busy": (lock := asyncio.Lock())})
        monkeypatch.setattr("pistage.master.repositories.mirror_space.run_in_thread", release_while_listing)
        await lock.acquire()
        async with asyncio.timeout(30):
            await run_concurrently(fetch(), space.make_room())
        assert (disk / "busy").exists()


async def test_eviction_is_counted_even_if_it_is_cancelled_during_the_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel() -> None:
        eviction.cancel()

    def cancel_while_removing(mirror: Path) -> None:
        monkeypatch.undo()
        # Without this wait, the thread and the eviction could both finish before the event loop runs `cancel`.
        asyncio.run_coroutine_threadsafe(cancel(), eviction.get_loop()).result(timeout=30)
        shutil.rmtree(mirror)

    with a_small_disk(tmp_path / "mirrors", "3m") as disk:
        plant(disk, "idle")
        space = MirrorSpace(disk, 2 * MIB, defaultdict(asyncio.Lock))
        monkeypatch.setattr(shutil, "rmtree", cancel_while_removing)
        async with asyncio.TaskGroup() as group:
            eviction = group.create_task(space.make_room())
        assert (eviction.cancelled(), list(disk.iterdir()), space.evictions) == (True, [], 1)


async def test_fetch_on_a_full_disk_is_retried_while_mirrors_can_be_evicted(tmp_path: Path) -> None:
    with a_small_disk(tmp_path / "mirrors", "10m") as disk:
        plant(disk, "a", "b", "c", "d")
        async with a_git_server(tmp_path / "git") as server:
            tree, space = server.repository("r"), MirrorSpace(disk, MIB, defaultdict(asyncio.Lock))
            mirror = MasterMirror(disk / "r", GitRemote(url=f"{server.url}/r"), GIB, MIB, space)
            commit = tree.commit({"big": random.randbytes(6 * MIB)})
            await mirror.fetch("refs/heads/main")
            assert await mirror.has(commit) and {one.name for one in disk.iterdir()} == {"d", "r"}
            tree.commit({"big": random.randbytes(5 * MIB)})
            with pytest.raises(PistageError):
                await mirror.fetch("refs/heads/main")


async def test_mirror_evicted_for_disk_space_is_fetched_again(tmp_path: Path) -> None:
    with a_small_disk(tmp_path / "master", "64m") as disk:
        async with a_watched(tmp_path, disk_free_min=4 * MIB) as watched:
            watched.tree.commit({"big": random.randbytes(4 * MIB)})
            await watched.look()
            filler = leave_free(disk, 3)
            await until(lambda: not any(disk.glob("mirrors/*")))
            await watched.api.submit()
            filler.unlink()
            commit = watched.tree.commit()
            assert [plan.git.commit for plan in await watched.look() if plan.git] == [commit]


async def test_single_master_with_a_full_disk_returns_507_to_readers(tmp_path: Path) -> None:
    with a_small_disk(tmp_path / "master", "32m") as disk:
        async with a_master(disk) as api, asyncio.timeout(120):
            fill(disk / "filler")
            while api.master.context.replica.is_leading:
                await api.call("POST", "/api/v1/runs", data=HELLO_YAML.encode())
            status, problem = await api.call("GET", "/api/v1/runs")
            (disk / "filler").unlink()
    assert status == 507 and "disk is full" in problem["detail"]


async def test_ancestry_is_correct_during_a_concurrent_fetch(tmp_path: Path) -> None:
    class Overtaken(MasterMirror):
        async def _git(self, *words: str, **given: object) -> bytes:
            answer = await super()._git(*words, **given)
            await fetcher.fetch("refs/heads/main")
            return answer

    async with a_git_server(tmp_path / "git") as server:
        tree, about = server.repository("r"), (tmp_path / "r", GitRemote(url=f"{server.url}/r"), GIB, 0)
        tree.commit()
        await (fetcher := MasterMirror(*about)).fetch("refs/heads/main")
        older, newer = tree.commit(), tree.commit()
        assert await Overtaken(*about).is_ancestor(older, newer)
