"""The agent unpacks a tree once, and removes it only while no attempt holds it."""

import asyncio
from pathlib import Path

import pytest

from pistage.agent.disk_space import DiskSpace
from pistage.agent.files.unpacked_trees import UnmountableError, UnpackedTree, UnpackedTrees


@pytest.fixture
def trees(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> UnpackedTrees:
    set_free_space(monkeypatch, 10**10)
    (tmp_path / "lower").mkdir()
    return UnpackedTrees(tmp_path, bytes_max=2)


def set_free_space(monkeypatch: pytest.MonkeyPatch, free: int) -> None:
    monkeypatch.setattr(
        DiskSpace, "measure", lambda at: DiskSpace(directory=at, size=free, free=free, lacks_inodes=False)
    )


async def hold(trees: UnpackedTrees, attempt_id: str, key: str, *, fails: bool = False) -> UnpackedTree | None:
    async def unpack(tree: UnpackedTree) -> None:
        (tree.directory / key).touch()
        await asyncio.sleep(1)
        if fails:
            raise OSError

    (trees.attempts / attempt_id).mkdir(parents=True, exist_ok=True)
    try:
        return await trees.hold(attempt_id, key, unpack, top="", owner=(0, 0), size=1)
    except UnmountableError:
        return None


def kept(trees: UnpackedTrees) -> list[str]:
    return sorted(one.name for one in trees.lower.glob("*/*"))


async def test_waiting_attempts_copy_after_a_failure_and_later_ones_unpack(trees: UnpackedTrees) -> None:
    holds = (hold(trees, one, "a", fails=one == "1") for one in "123")
    first, second, third = await asyncio.gather(*holds, return_exceptions=True)
    assert (type(first), second, third, kept(trees)) == (OSError, None, None, [])
    first, second = await asyncio.gather(*(hold(trees, one, "a") for one in "45"))
    assert (type(first), second, kept(trees)) == (UnpackedTree, first, ["a"])


async def test_only_the_oldest_unused_tree_gives_way_to_a_new_one(trees: UnpackedTrees) -> None:
    assert [bool(await hold(trees, *one)) for one in ("1a", "2b", "3c")] == [True, True, False]
    await trees.release("2")
    await asyncio.sleep(1)
    await trees.release("1")
    await hold(trees, "3", "c")
    assert kept(trees) == ["a", "c"]


async def test_full_disk_gets_no_tree_and_evicts_only_unused_ones(trees: UnpackedTrees, monkeypatch) -> None:
    for key in "ab":
        await hold(trees, "1", key)
    await trees.release("1")
    set_free_space(monkeypatch, 10**9)
    unused = await trees.disk_cache().list_unused()
    assert await hold(trees, "2", "a")
    assert [await one.evict() for one in unused] == [False, True]
    assert (await hold(trees, "2", "c"), kept(trees)) == (None, ["a"])


async def test_trees_of_an_earlier_process_stay_until_its_attempts_end(trees: UnpackedTrees, tmp_path: Path) -> None:
    old, _ = await hold(trees, "1", "a"), await hold(trees, "2", "b")
    (trees.attempts / "1/upper" / old.directory.name).mkdir(parents=True)
    (trees := UnpackedTrees(tmp_path, bytes_max=2)).find_leftovers()
    await trees.sweep({"1"})
    assert (await hold(trees, "3", "a")).directory != old.directory
    assert (kept(trees), await trees.disk_cache().list_unused()) == (["a", "a"], [])
    await trees.release("1")
    assert (kept(trees), [one.name for one in trees.attempts.iterdir()]) == (["a"], ["3"])


async def test_shutdown_leaves_only_the_trees_in_use(trees: UnpackedTrees) -> None:
    for one in ("1a", "2b"):
        await hold(trees, *one)
    await trees.release("1")
    await trees.close()
    assert kept(trees) == ["b"]
