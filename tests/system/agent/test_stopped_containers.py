"""Tests of recovering step logs from containers that stopped while the agent was down.

Logs that cannot be recovered are reported as a gap, a marker for missing output. A step is "lost" if its container
stopped while its command was running.
"""

import hashlib
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.session.lease import Lease, boottime_s
from pistage.core.commands import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import Step
from pistage.wire import Assign, GapReason
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import nothing_left
from tests.support.agent.runtimes.archives import archive_of
from tests.support.e2e.processes import until

pytestmark = [pytest.mark.engine]

#: A script whose last byte of output is also the first byte of a trailer.
UNSEEN = r"""
trap '' TERM; echo on; until [ -e /go ]; do sleep 0.05; done
head -c 300000 /dev/urandom | tee /tmp/copy; printf 'the end\001'; sha256sum </tmp/copy >&2
"""


@dataclass
class Scene:
    master: FakeMaster
    agent: AgentProcess
    engine: Engine

    @asynccontextmanager
    async def without_agent(self, step: Step, *, key: str = "1") -> AsyncIterator[tuple[Assign, str]]:
        """Kill the agent after the first line of `UNSEEN`, let the step print the rest, and restart the agent on exit.

        The step runs in a shared container.
        """
        assign = await self.master.assign(task(step, script("true", id="2")))
        await self.master.until(lambda: b"on" in self.master.stdout(assign.attempt_id))
        await self.master.until(lambda: self.master.heard(StepStarted))
        container = next(event.container for event in self.master.events if isinstance(event, StepStarted))
        self.agent.kill()
        try:
            await self.engine.unpack(container, archive_of("go", b""))
            await self.spooled(container, key, out=b"the end\x01", err=b"  -\n")
            yield assign, container
        finally:
            self.agent.start()

    async def spooled(self, container: str, key: str, **patterns: bytes) -> None:
        async def is_there(name: str) -> bool:
            with suppress(EngineError):
                packed = await self.engine.pack(container, f"/.pistage/{key}/{name}", bytes_max=1 << 20)
                return re.search(patterns[name], packed) is not None
            return False

        for name in patterns:
            await until(lambda name=name: is_there(name))

    async def stop(self, container: str) -> None:
        await self.engine.kill(container, "SIGKILL")
        await self.engine.wait(container)

    def check_whole(self, assign: Assign, before: bytes = b"on\n") -> None:
        unseen = self.master.stdout(assign.attempt_id).removeprefix(before).removesuffix(b"the end\x01")
        assert self.master.stderr(assign.attempt_id).decode() == f"{hashlib.sha256(unseen).hexdigest()}  -\n"
        assert not self.master.gaps(assign.attempt_id)
        self.master.check_output(assign.attempt_id)


def expire_lease(data_dir: Path) -> None:
    Lease(data_dir / "lease", lambda _: None).renew(boottime_s() - 100, length_s=1.0)


@pytest.fixture
async def scene(master: FakeMaster, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Scene]:
    engine = request.getfixturevalue(getattr(request, "param", "engine"))
    client = Engine(engine)
    await client.connect()
    settings = {"data_dir": tmp_path, "masters": [master.url], "runtime": "docker", "engine": engine}
    with agent_process(settings | {"pull": "missing"}) as process:
        process.start()
        yield Scene(master, process, client)
        await client.close()
        await nothing_left(engine, master.hellos[-1].info.id)


on_each_engine = pytest.mark.parametrize(
    "scene", ["engine", pytest.param("podman_engine", marks=pytest.mark.podman)], indirect=True
)


@on_each_engine
async def test_step_stopped_with_its_container_is_lost_but_has_full_logs(scene: Scene) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, container):
        await scene.stop(container)
    end = await scene.master.finished(assign)
    scene.check_whole(assign)
    assert (end.result.state, end.result.reason) == (State.LOST, "its container stopped while the command was running")


async def test_step_that_exited_before_its_container_stopped_keeps_its_result_and_logs(scene: Scene) -> None:
    step = script("mkdir /tried 2>/dev/null && { echo first; exit 1; }" + UNSEEN + "exit 255", retries=1)
    async with scene.without_agent(step, key="1-retry1") as (assign, container):
        trailer = rb"\x01[0-9a-f]+:255:blank(:[0-9,]+)?\n"  # includes resource usage if the step ran long enough
        await scene.spooled(container, "1-retry1", out=trailer, err=trailer)
        await scene.stop(container)
    end = await scene.master.finished(assign)
    scene.check_whole(assign, before=b"first\non\n")
    assert (end.result.state, end.result.exit_code) == (State.FAILED, 255)


async def test_restart_after_lease_expiry_kills_the_step_but_recovers_logs(scene: Scene, tmp_path: Path) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, _):
        expire_lease(tmp_path)
    end = await scene.master.finished(assign)
    scene.check_whole(assign)
    assert end.result.state is State.LOST and "no master answered" in end.result.reason


@pytest.mark.by_day(b"on\n")
@pytest.mark.parametrize("seen", [b"on\n", b""])
async def test_logs_removed_with_their_container_become_a_gap(scene: Scene, seen: bytes) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, container):
        await scene.engine.remove(container)
        scene.master.store.streams[assign.attempt_id, "1", 1].lose(0 if seen else 1)
    end = await scene.master.finished(assign)
    assert scene.master.gaps(assign.attempt_id) == [(GapReason.ENGINE, len(seen), 0)]
    assert end.result.state is State.LOST and "its container was removed" in end.result.reason


def replace_with_link(linked: str) -> str:
    """Return a script that replaces its spool directory, or the file `linked` in it, with a link to other files."""
    return f"""
    cd /.pistage; cp -r 1 private; echo "root's file" | tee private/out >private/err
    mv 1{linked} moved; ln -s /.pistage/private{linked} 1{linked}; echo linked >private/state
    """


@on_each_engine
@pytest.mark.parametrize("linked", ["", "/out"], ids=["directory", "file"])
async def test_link_in_place_of_saved_logs_is_not_followed(scene: Scene, linked: str) -> None:
    """The engine reads as root, so a link could give a step a file that its user may not read."""
    link = "until [ -e /link ]; do sleep 0.05; done" + replace_with_link(linked) + "sleep 600"
    async with scene.without_agent(script(UNSEEN + link)) as (assign, container):
        await scene.engine.unpack(container, archive_of("link", b""))
        await scene.spooled(container, "private", state=b"linked")
        await scene.stop(container)
    end = await scene.master.finished(assign)
    assert (scene.master.stdout(assign.attempt_id), scene.master.stderr(assign.attempt_id)) == (b"on\n", b"")
    assert scene.master.gaps(assign.attempt_id) == [(GapReason.ENGINE, len(b"on\n"), 0)]
    assert end.result.state is State.LOST and "is a symbolic link" in end.result.reason


@pytest.mark.parametrize("linked", ["", "/out"], ids=["directory", "file"])
async def test_link_in_place_of_saved_logs_is_not_followed_in_a_running_container(scene: Scene, linked: str) -> None:
    """A step that kills its wrapper makes the agent read the saved logs, through a helper that runs as root."""
    step = script(replace_with_link(linked) + "kill -9 $(cat private/pid)")
    assign = await scene.master.assign(task(step, script("true", id="2")))
    end = await scene.master.finished(assign)
    assert b"file" not in scene.master.stdout(assign.attempt_id) + scene.master.stderr(assign.attempt_id)
    assert (end.result.state, end.result.exit_code) == (State.FAILED, 137)


async def test_unread_logs_of_a_retried_step_in_a_stopped_container_become_a_gap(scene: Scene, tmp_path: Path) -> None:
    step = script("mkdir /tried 2>/dev/null && exit 1" + UNSEEN + "sleep 600", retries=1)
    async with scene.without_agent(step, key="1-retry1") as (assign, _):
        expire_lease(tmp_path)
        scene.master.store.streams[assign.attempt_id, "1", 1].lose(1)
    await scene.master.finished(assign)
    assert scene.master.gaps(assign.attempt_id) == [(GapReason.ENGINE, 0, 0)]


async def test_container_stopping_between_steps_marks_the_attempt_lost(scene: Scene) -> None:
    between = script("until [ -e /go ]; do sleep 0.05; done", id="2", context="c2")
    assign = await scene.master.assign(task(script("true"), between, script("true", id="3")))
    await scene.master.until(lambda: scene.master.heard(StepStarted, "2"))
    first, second = (event.container for event in scene.master.events if isinstance(event, StepStarted))
    await scene.stop(first)
    await scene.engine.unpack(second, archive_of("go", b""))
    end = await scene.master.finished(assign)
    assert end.result.state is State.LOST and "its container is gone" in end.result.reason
