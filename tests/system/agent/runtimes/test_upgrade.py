"""Tests that an upgraded agent finishes the tasks that the last release has started, on each container runtime."""

from contextlib import suppress
from pathlib import Path

import pytest

from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, info_of, script, task
from tests.support.agent.fixtures import nothing_left
from tests.support.agent.runtimes.oci import leaving_nothing, oci_settings
from tests.support.e2e.upgrade.releases import RELEASE_0_6
from tests.support.kubernetes.agents import all_deleted, settings_in
from tests.support.kubernetes.cluster import Namespace

pytestmark = pytest.mark.nightly("tests/system/agent/test_crash.py")

WORK = "mkdir -p out; echo once >>out/ran; seq 50000; until [ -e /tmp/go ]; do sleep 0.1; done; seq 50001 200000"


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return RELEASE_0_6.install(tmp_path_factory.mktemp("release"))


@pytest.mark.engine
async def test_docker_tasks_survive_an_upgrade(master: FakeMaster, release: Path, engine: str, tmp_path: Path) -> None:
    await upgrade(master, release, tmp_path, {"runtime": "docker", "engine": engine, "pull": "never"})
    await nothing_left(engine, info_of(master).id)


@pytest.mark.engine
async def test_oci_tasks_survive_an_upgrade(master: FakeMaster, release: Path, tmp_path: Path) -> None:
    settings = oci_settings() | {"images_dir": tmp_path / "images"}
    async with leaving_nothing(tmp_path / "agent"):
        await upgrade(master, release, tmp_path, settings)


@pytest.mark.kubernetes
async def test_pods_survive_an_upgrade(
    master: FakeMaster, release: Path, restricted: Namespace, tmp_path: Path
) -> None:
    await upgrade(master, release, tmp_path, settings_in(restricted))
    await all_deleted(restricted, info_of(master).id)


async def upgrade(master: FakeMaster, release: Path, directory: Path, settings: dict[str, object]) -> None:
    work, artifacts = f"{WORK} # {directory}", (Artifact(name="out", paths=("out",)),)
    bodies = [script(work)], [script(work, user="1001"), script("test -s out/ran", id="2", user="1001")]
    with agent_process(settings | {"data_dir": directory / "agent", "masters": [master.url]}) as agent:
        agent.start([str(release)])
        assigns = [await master.assign(task(*steps, artifacts=artifacts, shares_workspace=True)) for steps in bodies]
        await master.until(lambda: all(master.stdout(one.attempt_id).endswith(b"\n50000\n") for one in assigns))
        assert info_of(master).version == RELEASE_0_6.version
        agent.kill()
        agent.start()
        await master.until(lambda: info_of(master).version != RELEASE_0_6.version)
        let_continue(work)
        for assign in assigns:
            result = (await master.finished(assign)).result
            assert result.state is State.SUCCEEDED, result.reason
            assert master.stdout(assign.attempt_id) == b"".join(b"%d\n" % (at + 1) for at in range(200_000))
            assert master.files.contents(master.artifacts_of(assign.attempt_id)["out"].bundle) == {"ran": b"once\n"}


def let_continue(work: str) -> None:
    """Create /tmp/go in the containers that run the script `work`."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cmdline").read_bytes() == f"/bin/sh\0-ec\0{work}\0".encode():
                (process / "root/tmp/go").touch()
