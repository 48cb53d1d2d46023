"""Tests of steps that use a locally built Docker image instead of one from a registry.

The agent must recognize such an image, and a running task keeps its image if the name is retagged.
"""

import asyncio
import subprocess
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.agent.runtimes.common.registry import tags
from pistage.agent.runtimes.docker import runtime
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.core.attempt_events import StepStarted
from pistage.core.plans.plan import Context, Mount
from pistage.core.plans.registries import digest_in
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.moving_tags import a_moving_tag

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


async def test_image_of_unknown_origin_is_probed_in_the_registry_once(
    master: FakeMaster, start_agent: StartAgent, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def docker(*words: str) -> None:
        await asyncio.to_thread(subprocess.run, ["docker", "-H", engine, *words], check=True, capture_output=True)

    async def version_in(name: str) -> bytes:
        return master.stdout((await master.run(task(script("cat /version"), image=name))).attempt_id)

    async def pull_by_digest(self: Engine, name: str, *arguments: Any, **options: Any) -> None:
        """Pretend that no registry has the digest of `built`. Docker's classic image store cannot hold such an
        image.
        """
        if digest_in(name) and built.repository in name:
            probes.append(name)
            raise EngineError(500, "manifest unknown")
        await pull(self, name, *arguments, **options)

    pull, probes = Engine.pull, list[str]()
    monkeypatch.setattr(Engine, "pull", pull_by_digest)
    monkeypatch.setattr(runtime, "has_containerd_store", lambda _: True)
    monkeypatch.setattr(tags, "_ANSWER_S", 60.0)
    async with a_moving_tag(engine) as pulled, a_moving_tag(engine) as built:
        for tag in (pulled, built):
            tag.push("old")
            await docker("pull", tag.name)
            tag.push("new")
        lookups, agent = built.lookups, await start_agent("docker", engine=engine)
        assert await version_in(pulled.name) == b"new"
        assert [await version_in(built.name) for _ in range(2)] == [b"old", b"old"]
        assert (len(probes), built.lookups) == (1, lookups)
        await nothing_left(engine, agent.agent_id)
