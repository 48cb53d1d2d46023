"""End-to-end tests of an agent on a small disk, with images and repositories that together far exceed it."""

import json
import random
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from pistage.agent.directory import renew_id
from pistage.agent.service import AgentService
from pistage.background import run_concurrently, running
from pistage.config.services import AgentConfig
from pistage.core.limits import MIB
from tests.support import nightly
from tests.support.e2e.own_engine import OwnEngine
from tests.support.e2e.processes import Processes
from tests.support.e2e.retries import AFTER_LOSSES
from tests.support.git.server import WorkingTree, a_git_server
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.oci_images import FakeRegistry, a_layer_with_a_shell
from tests.support.small_disks import a_small_disk, leave_free
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.root]

IMAGE_MIB, REPOSITORY_MIB = 10, 3
#: In the nightly run, the images and repositories total five times the size of the disk.
DISK_MIB, IMAGES, REPOSITORIES, TASKS, AT_ONCE = (100, 41, 30, 200, 2) if nightly.IS_NIGHTLY else (48, 5, 3, 6, 1)


async def build(api: Api, tree: WorkingTree, repository_id: str, image: str) -> list[dict[str, str]]:
    """Push a new commit, wait for its run, and return the attempts of its task."""
    work = {"image": image, "retry": AFTER_LOSSES, "run": "test -s /ballast; busybox cp big copy; busybox cmp big copy"}
    commit = tree.commit({".pistage/ci.yaml": json.dumps({"on": {"push": True}, "uses": {"t": work}})})
    await api.master.context.watcher.look_now(repository_id)
    (run,) = (one for one in (await api.call("GET", "/api/v1/runs"))[1]["items"] if one["git"]["commit"] == commit)
    return (await api.ended(run["id"]))["tasks"][0]["attempts"]


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("runtime", ["oci", *nightly.only("docker")])
async def test_no_task_fails_for_lack_of_disk_space(runtime: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    home, tasks = tmp_path_factory.mktemp("d"), []
    async with AsyncExitStack() as stack:
        disk = stack.enter_context(a_small_disk(home / "disk", f"{DISK_MIB}m"))
        engine = OwnEngine(disk / "e")
        if runtime == "docker":
            stack.push_async_callback(engine.remove)
            await engine.start()
        api = await stack.enter_async_context(a_master(home / "master"))
        registry = await stack.enter_async_context(FakeRegistry.serving())
        server = await stack.enter_async_context(a_git_server(home / "git"))
        images = [registry.push(f"i{n}", [a_layer_with_a_shell(IMAGE_MIB * MIB)]) for n in range(IMAGES)]
        repositories = []
        for n in range(REPOSITORIES):
            (tree := server.repository(f"r{n}")).commit({"big": random.randbytes(REPOSITORY_MIB * MIB)})
            await api.call("PUT", f"/api/v1/repositories/r{n}", json={"url": f"{server.url}/r{n}"})
            async with api.master.context.replica.reader.single() as snapshot:
                repositories.append(
                    (tree, await snapshot.value("SELECT id FROM repository WHERE name = ?", (f"r{n}",)))
                )
        settings = AgentConfig(
            data_dir=disk / "agent",
            masters=(api.url,),
            runtime=runtime,
            engine=f"unix://{engine.socket}",
            oci_outbound=False,
        )

        async def push(first: int) -> None:
            for n in range(first, TASKS, AT_ONCE):
                attempts = await build(api, *repositories[n % REPOSITORIES], images[n % IMAGES])
                assert attempts[-1]["state"] == "succeeded", attempts
                tasks.append(attempts)

        async with running((agent := AgentService(settings, token=TOKEN)).run()):
            await run_concurrently(*map(push, range(AT_ONCE)))
            await until(lambda: not agent.attempt_count)
    print(f"{len(tasks)} tasks; lost attempts:", [one["reason"] for attempts in tasks for one in attempts[:-1]])


async def test_run_whose_volume_fills_the_disk_finishes_and_frees_it(tmp_path_factory: pytest.TempPathFactory) -> None:
    home = tmp_path_factory.mktemp("d")
    tasks = {
        "fill": {"run": f"busybox head -c {24 * MIB} /dev/zero >/data/big"},
        "use": {"needs": "fill", "run": "test -s /data/big"},
    }
    with a_small_disk(home / "disk", "64m") as disk:
        async with a_master(home / "master") as api, FakeRegistry.serving() as registry:
            plain = {"name": "Volume", "image": registry.push("shell", [a_layer_with_a_shell(1)])}
            settings = AgentConfig(
                data_dir=disk / "agent", masters=(api.url,), runtime="oci", oci_outbound=False, disk_free_min=40 * MIB
            )
            async with running((agent := AgentService(settings, token=TOKEN)).run()):
                run = await api.submit(json.dumps(plain | {"volumes": ["data:/data"], "uses": tasks}))
                await until(lambda: "nearly full" in agent.refusal)
                assert (await api.ended(run["id"]))["state"] == "succeeded"
                await until(lambda: not agent.refusal)


@pytest.mark.parametrize("cache", ["images", "files"])
async def test_an_agent_starts_on_a_disk_that_its_caches_have_filled(
    cache: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    home = tmp_path_factory.mktemp("d")
    with a_small_disk(home / "disk", "64m") as disk:
        async with a_master(home / "master") as api, FakeRegistry.serving() as registry:
            settings = AgentConfig(data_dir=disk / "agent", masters=(api.url,), runtime="oci", oci_outbound=False)

            async def run_in(image: str) -> None:
                async with running((agent := AgentService(settings, token=TOKEN)).run()):
                    run = await api.submit(json.dumps({"name": "Start", "image": image, "run": "true"}))
                    assert (await api.ended(run["id"]))["state"] == "succeeded"
                    await until(lambda: not agent.attempt_count)

            if cache == "images":
                await run_in(registry.push("large", [a_layer_with_a_shell(20 * MIB)]))
            else:
                (disk / "agent/files").mkdir(parents=True)
                (disk / "agent/files/block").write_bytes(bytes(20 * MIB))
                renew_id(settings)
            leave_free(disk, 0)
            await run_in(registry.push("small", [a_layer_with_a_shell(1)]))


@pytest.mark.parametrize("is_first_start", [True, False])
async def test_startup_error_on_a_full_disk_names_the_directory(tmp_path: Path, is_first_start: bool) -> None:
    owned = Processes(tmp_path)
    with a_small_disk(tmp_path / "disk", "8m") as disk:
        if not is_first_start:
            renew_id(AgentConfig.model_validate({"data_dir": disk}))
        leave_free(disk, 0)
        flags = ("--runtime=oci", f"--masters={owned.url}", f"--data-dir={disk}")
        code, _, said = await owned.cli("serve", "--role=agent", *flags)
    error, hint = said.decode().splitlines()[-2:]
    assert code == 7 and b"Traceback" not in said, said
    assert str(disk) in error and "No space left" in error and "free space there" in hint
