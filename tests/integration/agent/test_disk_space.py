"""Tests of an agent that is low on disk space, on real small file systems.

The agent evicts caches according to the actual free space, and accepts no work if that is not enough. A step that ran
out of space because of unused caches counts as lost rather than failed, so that its task can run again.
"""

import asyncio
import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from pistage import wire
from pistage.agent.admission import Admission
from pistage.agent.checkout.mirror import MirrorLimits
from pistage.agent.checkout.mirrors import Mirrors
from pistage.agent.disk_space import Housekeeper
from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.agent.runtimes.common.packages import Packages
from pistage.agent.runtimes.docker import pulled_images
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.core.approvals import variables_of
from pistage.core.attempt_events import Finished, StepFinished
from pistage.core.limits import GIB, MIB
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, Mount, Retry, Task
from pistage.core.plans.transforms import as_approved
from pistage.value import replace
from pistage.wire.git import CheckoutAccess, GitRemote
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task, volume
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.small_disks import a_small_disk, leave_free
from tests.support.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.real_clock("the agent runs steps as real processes")]

SNAPSHOTTER = {"Driver": "overlayfs", "DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]]}


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Mount a 40 MiB agent directory. The agent needs 4 MiB free to accept work, and keeps 24 MiB free for tasks."""
    monkeypatch.setattr("pistage.agent.disk_space._CLOSED_MIN_S", 0)
    with a_small_disk(tmp_path / "agent", "40m", "nr_inodes=1000") as path:
        yield path


@pytest.fixture
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the periodic check of free space, which could evict a cache while a step is still filling the disk."""
    monkeypatch.setattr("pistage.agent.disk_space._POLL_BUSY_S", 3600)
    monkeypatch.setattr("pistage.agent.disk_space._POLL_IDLE_S", 3600)


def plant(disk: Path, kind: str, name: str, *, mib: int, age_s: int = 60) -> Path:
    """Create a cache item as an earlier agent process would leave it, and return the file with its content."""
    item = disk / kind / name
    content = {"files": item, "mirrors": item / "tree/big", "packages": item / "big"}[kind]
    content.parent.mkdir(parents=True, exist_ok=True)
    content.write_bytes(bytes(mib * MIB))
    (mark := item.with_suffix(".ready") if kind == "packages" else item).touch()
    os.utime(mark, (used := mark.stat().st_mtime - age_s, used))
    return content


async def evict_all(cache: DiskCache) -> list[bool]:
    return [await one.evict() for one in await cache.list_unused()]


async def test_least_recently_used_items_are_evicted_before_a_task(
    disk: Path, master: FakeMaster, start_agent: StartAgent
) -> None:
    kinds = ("packages", "files", "mirrors") * 2
    items = [plant(disk, kind, f"n{n}", mib=5, age_s=100 - n) for n, kind in enumerate(kinds)]
    await start_agent("host")
    assert all(one.exists() for one in items)
    assert (await master.run(task(script(f"test ! -e {items[2]}")))).result.state is State.SUCCEEDED
    assert [one.exists() for one in items] == [False] * 3 + [True] * 3


async def test_caches_are_evicted_while_a_step_writes(disk: Path, master: FakeMaster, start_agent: StartAgent) -> None:
    item = plant(disk, "files", "idle", mib=14)
    await start_agent("host")
    # The kernel removes a file's name before it frees the space, so the step waits for the space itself.
    wait_for_space = "until test $(($(stat -f -c '%a * %S' .) >> 20)) -ge 20; do sleep 0.02; done"
    text = f"test -e {item}; fallocate -l 15M a; {wait_for_space}; fallocate -l 15M b"
    assert (await master.run(task(script(text)))).result.state is State.SUCCEEDED
    assert not item.exists()


@pytest.mark.usefixtures("no_polling")
async def test_step_out_of_space_counts_as_lost_only_if_idle_caches_used_the_space(
    disk: Path, master: FakeMaster, start_agent: StartAgent
) -> None:
    plant(disk, "files", "idle", mib=14)
    agent, states = await start_agent("host", disk_free_min=0), []
    for text in ("false", "fallocate -l 30M a", "fallocate -l 30M a", "fallocate -l 50M a"):
        states.append((await master.run(task(script(text)))).result.state)
        await until(lambda: not agent.attempt_count)
    assert states == [State.FAILED, State.LOST, State.SUCCEEDED, State.FAILED]


FILLS = task(script("fallocate -l 30M a"))


@pytest.mark.parametrize(
    "work",
    [
        replace(FILLS, deploys="production"),
        as_approved(FILLS, variables_of("ada", {})),
        replace(FILLS, retry=Retry(limits={FailureClass.FAILURE: 2})),
    ],
    ids=["deployment", "approved", "only failures are retried"],
)
@pytest.mark.usefixtures("no_polling")
async def test_step_out_of_space_stays_failed_if_its_task_forbids_a_rerun(
    disk: Path, master: FakeMaster, start_agent: StartAgent, work: Task
) -> None:
    item = plant(disk, "files", "idle", mib=14)
    await start_agent("host", disk_free_min=0)
    assert (await master.run(work)).result.failure is FailureClass.FAILURE
    assert not item.exists()


@pytest.mark.usefixtures("no_polling")
async def test_attempt_out_of_space_is_cleaned_up_before_its_result_is_sent(
    disk: Path, master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(disk, "files", "idle", mib=14)
    agent, left = await start_agent("host", disk_free_min=0), {}
    add = agent._reports.add
    monkeypatch.setattr(agent._reports, "add", lambda one: (left.update({type(one): [*disk.rglob("a")]}), add(one)))
    assert (await master.run(task(script("touch a; fallocate -l 30M b")))).result.state is State.LOST
    assert left[StepFinished] and not left[Finished]


@pytest.mark.parametrize("lack", ["less than 4.0 MiB", "too few inodes"])
async def test_agent_on_a_full_disk_rejects_work_until_space_is_freed(
    disk: Path, master: FakeMaster, start_agent: StartAgent, tmp_path: Path, lack: str
) -> None:
    agent = await start_agent("host")
    fillers = [leave_free(disk, 2)] if "MiB" in lack else [disk / f"filler{n}" for n in range(920)]
    for one in fillers:
        one.touch()
    refused = (await master.run(task(script(f"touch {tmp_path}/ran")))).result
    assert refused.state is State.LOST and not (tmp_path / "ran").exists()
    assert refused.reason == agent.refusal == f"its disk is nearly full: {lack} free (disk_free_min) in {disk}"
    await master.until(lambda: master.is_left)
    for one in fillers:
        one.unlink()
    await master.until(lambda: len(master.hellos) == 2 and agent.session.is_connected)
    assert not master.hellos[1].is_leaving
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


async def test_agent_with_a_full_disk_accepts_only_runs_whose_volumes_it_has(
    disk: Path, master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.disk_space._POLL_IDLE_S", 3600)  # only an assignment detects the full disk
    agent, plain = await start_agent("host"), task(script("true"))
    mounted = with_contexts(plain, mounts=(Mount(kind="volume", source="v", target="/workspace/v"),))
    old, bare, new = ({"run_id": wire.new_id(), "volumes": (volume("v"),)} for _ in range(3))
    await master.run(mounted, **old)
    await master.run(plain, **bare)
    await until(lambda: not agent.attempt_count)
    await agent._housekeeper._wait_for_pass()
    leave_free(disk, 2)
    for one in (gang := [an_assign(replace(mounted, gang="g"), cluster_id=master.cluster_id, **new) for _ in range(3)]):
        agent.received(one)  # all at once
    ends = [*[await master.finished(one) for one in gang], await master.run(replace(mounted, gang="g"), **bare)]
    assert [(one.is_returned, one.result.reason) for one in ends] == [(True, agent.refusal)] * 4
    assert (await master.run(plain, **old)).result.state is State.SUCCEEDED


async def test_eviction_frees_only_the_full_file_system_even_if_a_cache_is_broken(disk: Path, tmp_path: Path) -> None:
    async def broken() -> list[CachedItem]:
        raise PermissionError

    with a_small_disk(tmp_path / "other", "10m") as other:
        items = [plant(disk, "files", "old", mib=1, age_s=900), plant(other, "files", "new", mib=8)]
        caches = [LocalBlockCache(one.parent, bytes_max=GIB).disk_cache() for one in items]
        keeper = Housekeeper(disk, None, Admission(), lambda: True)
        async with running(keeper.serve([DiskCache(directory=other, list_unused=broken), *caches])):
            await until(lambda: not items[1].exists())
            assert await keeper.make_room() == ""
            leave_free(other, 0)
            assert str(other) in await keeper.make_room()
        assert items[0].exists()


def pretend_terabyte(monkeypatch: pytest.MonkeyPatch, *, free_mib: int, inodes: tuple[int, int] = (0, 0)) -> None:
    about = os.statvfs_result((MIB, MIB, MIB, free_mib, free_mib, *inodes, inodes[1], 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: about)


@pytest.mark.parametrize(
    ("free_mib", "inodes", "kept"),
    [(3000, (0, 0), {"old", "new"}), (3000, (900, -1), {"old", "new"}), (1500, (0, 0), {"new"}), (1100, (0, 0), set())],
)
async def test_nearly_full_large_disk_still_accepts_work(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    modest_agents: pytest.MonkeyPatch,
    *,
    free_mib: int,
    inodes: tuple[int, int],
    kept: set[str],
) -> None:
    modest_agents.undo()
    pretend_terabyte(monkeypatch, free_mib=free_mib, inodes=inodes)
    items = [plant(tmp_path, "files", name, mib=0, age_s=age_s) for name, age_s in (("old", 3600), ("new", 0))]
    keeper = Housekeeper(tmp_path, None, Admission(), lambda: True)
    async with running(keeper.serve([LocalBlockCache(items[0].parent, bytes_max=GIB).disk_cache()])):
        assert await keeper.make_room() == ""
    assert {one.name for one in items if one.exists()} == kept


async def test_the_name_of_a_step_does_not_report_a_full_disk(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Housekeeper, "free_more", AsyncMock(return_value=True))
    await start_agent("host")
    steps = replace(script("exit 1"), name="handles ENOSPC"), script("head -c 1 /dev/zero > /dev/full")
    assert [(await master.run(task(one))).result.state for one in steps] == [State.FAILED, State.LOST]


async def test_step_that_fills_another_disk_fails_without_eviction(
    tmp_path: Path,
    master: FakeMaster,
    start_agent: StartAgent,
    monkeypatch: pytest.MonkeyPatch,
    modest_agents: pytest.MonkeyPatch,
) -> None:
    modest_agents.undo()
    pretend_terabyte(monkeypatch, free_mib=2500)  # as on any agent whose caches have filled its disk
    item = plant(tmp_path / "agent", "files", "idle", mib=0, age_s=3600)
    await start_agent("host")
    result = (await master.run(task(script("head -c 1 /dev/zero > /dev/full")))).result
    assert result.state is State.FAILED and "no space left" in result.reason and item.exists()


async def test_cache_on_an_unknown_disk_is_evicted_but_not_blamed_for_a_step_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_terabyte(monkeypatch, free_mib=9000)
    keeper, blocks = (
        Housekeeper(tmp_path, None, Admission(), lambda: True),
        LocalBlockCache(tmp_path / "files", bytes_max=GIB),
    )
    async with running(keeper.serve([DiskCache(directory=None, list_unused=blocks.disk_cache().list_unused)])):
        await asyncio.sleep(0)  # let the housekeeper register its caches
        for is_said_by_step in (True, False):
            item = plant(tmp_path, "files", "idle", mib=0, age_s=3600)
            assert await keeper.free_more(time.time_ns() - 10**9, is_said_by_step) is not is_said_by_step
            assert not item.exists()


@pytest.mark.parametrize(
    ("driver", "config", "directory"),
    [
        ({"Driver": "overlay2"}, "", "docker/overlay2"),
        (SNAPSHOTTER, "version = 2", "containerd"),
        (SNAPSHOTTER, "root = '{}/moved'", "moved"),
        (SNAPSHOTTER, "root = '{}/hidden'", "docker"),
    ],
)
def test_image_space_is_measured_in_the_engine_storage_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, driver: dict[str, object], config: str, directory: str
) -> None:
    for name in ("docker/overlay2", "containerd", "moved"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "config.toml").write_text(config.format(tmp_path))
    monkeypatch.setattr(pulled_images, "_CONTAINERD_CONFIG", tmp_path / "config.toml")
    monkeypatch.setattr(pulled_images, "_CONTAINERD_ROOT", tmp_path / "containerd")
    runtime = DockerRuntime(AgentConfig(data_dir=tmp_path, engine=f"unix://{tmp_path}/docker.sock"), str)
    runtime._about = {"DockerRootDir": str(tmp_path / "docker"), **driver}
    assert {one.directory for one in runtime.disk_caches(set)} == {tmp_path, tmp_path / "docker", tmp_path / directory}


async def test_cache_items_in_use_are_not_evicted(tmp_path: Path) -> None:
    succeed = partial(asyncio.sleep, 0, True)
    mirrors = Mirrors(tmp_path / "mirrors", MirrorLimits(bytes_max=GIB, timeout_s=60))
    blocks = LocalBlockCache(plant(tmp_path, "files", "block", mib=0).parent, bytes_max=GIB)
    packages = Packages(tmp_path / "packages", lambda _: succeed())
    caches = [mirrors.disk_cache(), blocks.disk_cache(), DiskCache(directory=None, list_unused=packages.list_unused)]
    await packages.ensure("key", "attempt", is_there=succeed, make=succeed)
    async with mirrors.held(CheckoutAccess(remote=GitRemote(url=""), repository_id="1"), is_submodule=False):
        with blocks.pinned(["block"]):
            assert [await evict_all(one) for one in caches] == [[False]] * 3
    packages.let_go("attempt")
    assert [await evict_all(one) for one in caches] == [[True]] * 3
    assert [await evict_all(one) for one in caches] == [[]] * 3
