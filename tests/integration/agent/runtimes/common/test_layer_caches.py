"""Tests of how an agent assigns its layer caches to attempts, and when it discards them."""

import asyncio
import os
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.layer_caches import DEBUGGED, LayerCaches
from pistage.core import limits
from pistage.wire import Assign
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.fake_notes import Notes


class Shelf:
    """The layer caches of an agent, with the names of those that it has removed."""

    def __init__(self, root: Path) -> None:
        self.removed: list[str] = []
        self.mounted: set[str] = set()
        self.caches = LayerCaches(root, self._remove)

    async def _remove(self, name: str) -> bool:
        self.removed += [] if name in self.mounted else [name]
        return name not in self.mounted

    async def use(self, owner: str = "main", name: str = "image", notes: Notes | None = None) -> str:
        assign = a_build(owner, name)
        found = await self.caches.acquire(assign, notes or Notes())
        self.caches.release(assign.attempt_id)
        return found


def a_build(owner: str = "main", name: str = "image") -> Assign:
    return an_assign(task(script("x"), name=name), layer_cache=owner)


async def test_cache_is_reused_only_by_its_owner(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    main, fork = await shelf.use("main"), await shelf.use("fork")
    assert main != fork
    assert [await shelf.use(owner) for owner in ("main", "fork", "", "../main")] == [main, fork, "", ""]


async def test_concurrent_tasks_get_separate_caches_and_find_them_again(tmp_path: Path) -> None:
    shelf, first = Shelf(tmp_path), a_build(name="api")
    api = await shelf.caches.acquire(first, Notes())
    web = await shelf.use(name="web")
    shelf.caches.release(first.attempt_id)
    assert api != web
    assert [await shelf.use(name=name) for name in ("web", "api")] == [web, api]


async def test_attempt_waits_for_a_cache_that_is_about_to_be_released(tmp_path: Path) -> None:
    shelf, first = Shelf(tmp_path), a_build()
    name = await shelf.caches.acquire(first, Notes())
    shelf.caches.expect_release(first.attempt_id)
    asyncio.get_running_loop().call_soon(shelf.caches.release, first.attempt_id)
    assert await shelf.use() == name


@pytest.mark.parametrize("why", ["debug shell", "reboot", "forgotten attempt"])
async def test_cache_of_doubtful_content_is_discarded(tmp_path: Path, why: str) -> None:
    shelf, assign, notes = Shelf(tmp_path), a_build(), Notes()
    name = await shelf.caches.acquire(assign, notes)
    notes.write(DEBUGGED, why == "debug shell")
    notes.is_of_this_boot = why != "reboot"
    if why != "forgotten attempt":
        shelf.caches.release(assign.attempt_id)
    shelf = Shelf(tmp_path)
    shelf.mounted = {name}
    assert await shelf.use() != name
    shelf.mounted = set()
    assert (await shelf.use() != name, shelf.removed) == (True, [name])


async def test_restarted_agent_keeps_the_cache_of_a_running_attempt(tmp_path: Path) -> None:
    assign, notes = a_build(), Notes()
    name = await Shelf(tmp_path).caches.acquire(assign, notes)
    shelf = Shelf(tmp_path)
    shelf.caches.resume(assign, notes)
    assert await shelf.caches.list_unused() == []
    assert await shelf.use() != name
    assert (await shelf.caches.acquire(assign, notes), shelf.removed) == (name, [])


async def test_cache_that_is_in_use_again_is_not_evicted(tmp_path: Path) -> None:
    shelf, assign = Shelf(tmp_path), a_build()
    name = await shelf.use()
    [item] = await shelf.caches.list_unused()
    await shelf.caches.acquire(assign, Notes())
    assert not await item.evict()
    shelf.caches.release(assign.attempt_id)
    assert (await item.evict(), shelf.removed, await shelf.caches.list_unused()) == (True, [name], [])


async def test_number_of_caches_is_bounded(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    for number in range(limits.LAYER_CACHES_MAX + 4):
        await shelf.use(f"owner{number}")
    assert len(shelf.removed) == 3


async def test_least_recently_used_caches_are_evicted_first(tmp_path: Path) -> None:
    shelf = Shelf(root := tmp_path / "agent" / "layers")
    builds = [a_build(f"owner{number}") for number in range(limits.LAYER_CACHES_MAX + 2)]
    names = [await shelf.caches.acquire(build, Notes()) for build in builds]
    for build in builds:
        shelf.caches.release(build.attempt_id)
    for used_s, name in enumerate([*names[1:], names[0]]):
        os.utime(root / name, (used_s, used_s))
    await shelf.use()
    assert sorted(shelf.removed) == names[1:3]


async def test_cache_whose_removal_failed_is_not_used_again(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    shelf.mounted = {name := await shelf.use()}
    [item] = await shelf.caches.list_unused()
    assert not await item.evict()
    assert await shelf.use() != name


async def test_restarted_agent_reserves_nothing_for_an_attempt_that_released_its_cache(tmp_path: Path) -> None:
    name = await Shelf(tmp_path).use(notes=(notes := Notes()))
    shelf, assign = Shelf(tmp_path), a_build()
    shelf.caches.resume(assign, notes)
    assert len(await shelf.caches.list_unused()) == 1
    assert await shelf.caches.acquire(assign, notes) == name


async def test_attempt_does_not_wait_for_the_cache_of_another_owner(tmp_path: Path) -> None:
    shelf, other, has_waited = Shelf(tmp_path), a_build("fork"), asyncio.Event()
    await shelf.caches.acquire(other, Notes())
    shelf.caches.expect_release(other.attempt_id)
    asyncio.get_running_loop().call_soon(has_waited.set)
    assert await shelf.use("main")
    assert not has_waited.is_set()
