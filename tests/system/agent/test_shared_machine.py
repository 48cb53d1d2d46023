"""Tests of container and image cleanup by agents that share a machine.

An agent removes only orphaned containers, which no agent tracks any more, and the unused images that it pulled itself.
"""

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest

from pistage import wire
from pistage.agent.service import AgentService
from pistage.core.model import State
from pistage.core.plans.plan import Context, Mount
from tests.support import nightly
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, script, task, volume
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import no_containers_left, oci_settings
from tests.support.oci_images import FakeRegistry, a_layer_with_a_shell
from tests.support.unprivileged_user import as_ordinary_user
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.root]


async def docker(engine: str, *words: str) -> str:
    run = subprocess.run
    return (
        await asyncio.to_thread(run, ["docker", "-H", engine, *words], capture_output=True, text=True)
    ).stdout.strip()


async def evict_all(agent: AgentService) -> int:
    return sum([await item.evict() for cache in agent._disk_caches() for item in await cache.list_unused()])


def is_running(word: str) -> bool:
    return subprocess.run(["pgrep", "-f", word], stdout=subprocess.DEVNULL, check=False).returncode == 0


async def lose_directory(master: FakeMaster, process: AgentProcess, data_dir: Path) -> None:
    process.kill()
    await master.until(lambda: not master.sockets)
    shutil.rmtree(data_dir)
    process.start()
    await master.until(lambda: bool(master.sockets) and not master.hellos[-1].is_leaving)


@pytest.mark.parametrize("runtime", ["docker", "oci", *nightly.only("rootless")])
async def test_orphaned_container_is_removed_only_after_its_own_cluster_confirms_that_it_is_unused(
    runtime: str, master: FakeMaster, engine: str, tmp_path: Path
) -> None:
    settings = {"runtime": "docker", "engine": engine} if runtime == "docker" else oci_settings()
    settings |= {"data_dir": tmp_path / "agent", "masters": [master.url], "disk_free_min": 0}
    if prefix := as_ordinary_user(tmp_path) if runtime == "rootless" else []:
        del settings["images_dir"]
        settings["image_archives"] = [shutil.copy(one, tmp_path) for one in settings["image_archives"]]
    words, mounts = [wire.new_id() for _ in range(3)], (Mount(kind="volume", source="v", target="/v"),)
    with agent_process(settings, prefix) as process:
        process.start()
        await master.until(lambda: bool(master.sockets) and not master.hellos[-1].is_leaving)
        over, live, foreign = assigns = [
            await master.assign(
                with_contexts(
                    task(script(f"sh -c 'echo on; sleep 900; : {word}'"), shares_workspace=True), mounts=mounts
                ),
                cluster_id=cluster_id,
                volumes=(volume("v"),),
            )
            for word, cluster_id in zip(words, (master.cluster_id, master.cluster_id, wire.new_id()), strict=True)
        ]
        await master.until(lambda: all(master.stdout(one.attempt_id) for one in assigns))
        await lose_directory(master, process, tmp_path / "agent")
        master.orphans = {over.attempt_id, foreign.attempt_id}
        assert (await master.run(task(script("true")), number=2)).result.state is State.SUCCEEDED
        await until(lambda: not is_running(words[0]))
        assert is_running(words[1]) and is_running(words[2])
        if runtime == "docker":
            assert await docker(engine, "volume", "ls", "-qf", f"name={over.run_id}")

        master.orphans = {name for one in (over, live, foreign) for name in (one.run_id, one.attempt_id)}
        await master.run(task(script("true")), number=2)
        await until(lambda: not is_running(words[1]))
        while await docker(engine, "volume", "ls", "-qf", f"label=pistage.cluster={master.cluster_id}"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        master.cluster_id = foreign.cluster_id
        await nothing_left(engine, master.hellos[-1].info.id)
        await no_containers_left(tmp_path / "agent")
        assert is_running(words[2])
        await lose_directory(master, process, tmp_path / "agent")
        await master.run(task(script("true")), number=2)
        await until(lambda: not is_running(words[2]))
        for hello in master.hellos:
            await nothing_left(engine, hello.info.id)
        await no_containers_left(tmp_path / "agent")


@pytest.mark.parametrize("runtime", ["docker", "oci"])
async def test_an_image_stays_while_a_task_of_any_agent_needs_it(
    runtime: str, master: FakeMaster, start_agent: StartAgent, engine: str, tmp_path: Path
) -> None:
    settings = {"runtime": runtime, "engine": engine, "oci_outbound": False, "images_dir": tmp_path / "images"}
    async with FakeRegistry.serving() as registry:
        first, second = (registry.push(name, [a_layer_with_a_shell(9)]) for name in ("first", "second"))
        contexts = (Context(id="c1", image=first), Context(id="c2", image=second))
        puller = await start_agent(**settings, stop_grace=0.1)
        await master.run(task(script("true"), script("true", id="2", context="c2"), contexts=contexts))
        waits = task(script("echo on; sleep 900"), script("true", id="2", context="c2"), contexts=contexts)
        for is_own in (True, False):
            agent = puller if is_own else await start_agent(**settings, stop_grace=0.1, data_dir=tmp_path / "other")
            await until(lambda is_own=is_own: not puller.attempt_count and len(master.sockets) == (1 if is_own else 2))
            assign = await master.assign(waits)
            await master.until(lambda assign=assign: bool(master.stdout(assign.attempt_id)))
            assert (agent.attempt_count, await evict_all(puller)) == (1, 0)
            await master.send(wire.Evict(attempt_id=assign.attempt_id, reason="enough"))
            await until(lambda agent=agent: not agent.attempt_count)
        assert await evict_all(puller) == 2
        assert (await master.run(task(script("true"), image=first))).result.state is State.SUCCEEDED
        await until(lambda: not agent.attempt_count)
        assert await evict_all(agent) == 1


async def test_only_images_pulled_by_the_agent_are_evicted(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str
) -> None:
    async with FakeRegistry.serving() as registry:
        layer = a_layer_with_a_shell(9)
        theirs, alias = (registry.push(name, [layer]) for name in ("theirs", "alias"))
        own, tagged, used, moved = (registry.push(name, [layer], Cmd=[name]) for name in ("own", "tag", "use", "move"))
        await docker(engine, "pull", theirs)
        agent = await start_agent("docker", engine=engine)
        for name in (theirs, alias, own, tagged, used, moved):
            await agent._runtime.images.ensure(name, None)
    await stop_agent(agent)
    replaced = await docker(engine, "images", "-q", moved)
    await docker(engine, "tag", theirs, moved)
    await docker(engine, "tag", tagged, f"{tagged}:mine")
    container = await docker(engine, "create", used)
    await evict_all(await start_agent("docker", engine=engine))
    left = (await docker(engine, "images", "--format={{.Repository}}:{{.Tag}}", f"{registry.address}/*")).split()
    is_dangling = replaced in await docker(engine, "images", "-q")
    await docker(engine, "rm", container)
    await docker(engine, "rmi", *left)
    assert set(left) == {f"{tagged}:mine", *(f"{name}:latest" for name in (theirs, alias, used, moved))}
    assert not is_dangling


async def test_image_named_by_digest_is_evicted_only_if_the_agent_pulled_it(
    start_agent: StartAgent, engine: str
) -> None:
    async with FakeRegistry.serving() as registry:
        layer, agent = a_layer_with_a_shell(9), await start_agent("docker", engine=engine)
        own, theirs = (registry.push(name, [layer]) for name in ("own", "theirs"))
        image = await agent._runtime.images.ensure(own, None)
        digest = image["RepoDigests"][0].partition("@")[2]
        await docker(engine, "pull", f"{theirs}@{digest}")
        assert await evict_all(agent) == 0
        assert image["Id"] in await docker(engine, "rmi", f"{theirs}@{digest}")
        for name in (f"{own}@{digest}", f"{own}:latest@{digest}"):
            await agent._runtime.images.ensure(name, None)
            assert await evict_all(agent) == 1
            assert image["Id"] not in await docker(engine, "images", "-aq", "--no-trunc")
