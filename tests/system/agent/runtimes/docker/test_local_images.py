"""An attempt keeps a local image, even if its name is given to another one."""

import subprocess
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.attempt_events import StepStarted
from pistage.core.plans.plan import Context, Mount
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left

pytestmark = pytest.mark.engine


async def test_a_rebuild_between_two_steps_does_not_change_their_image(
    master: FakeMaster, start_agent: StartAgent, engine: str, tmp_path: Path
) -> None:
    def docker(*words: str) -> None:
        subprocess.run(["docker", "-H", engine, *words], check=True, capture_output=True)

    (gate := tmp_path / "gate").mkdir()
    name, mounts = f"rebuilt-{wire.new_id().lower()}:1", (Mount(kind="bind", source=str(gate), target="/gate"),)
    steps = (script("until [ -e /gate/open ]; do sleep 0.1; done"), script("id -u", id="2", context="c2"))
    contexts = (Context(id="c1", image=name, mounts=mounts), Context(id="c2", image=name))
    agent = await start_agent("docker", engine=engine, bind_paths=[str(gate)])
    docker("tag", "busybox", name)
    try:
        assign = await master.assign(task(*steps, contexts=contexts))
        await master.until(lambda: master.heard(StepStarted) or master.end_of(assign) is not None)
        docker("tag", "nonroot:1", name)
        (gate / "open").touch()
        await master.finished(assign)
        later = await master.run(task(script("id -u"), image=name))
        await nothing_left(engine, agent.agent_id)
    finally:
        docker("rmi", name)
    assert master.stdout(assign.attempt_id, "2") == b"0\n"
    assert int(master.stdout(later.attempt_id)) > 0
