"""What a step printed while its agent was away is kept though its container has stopped, or said to be missing."""

import hashlib
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.tar_stream import archive_of
from pistage.agent.session.lease import Lease, boottime_s
from pistage.core.commands import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import Step
from pistage.wire import Assign, GapReason
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import nothing_left
from tests.support.e2e.processes import until

pytestmark = [pytest.mark.engine]

#: Its last byte is the first of a trailer.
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
        """The step has printed all of UNSEEN in a shared container, and the agent has seen the first line."""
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
async def scene(master: FakeMaster, tmp_path: Path, engine: str) -> AsyncIterator[Scene]:
    client = Engine(engine)
    await client.connect()
    with agent_process({"data_dir": tmp_path, "masters": [master.url], "engine": engine}) as process:
        process.start()
        yield Scene(master, process, client)
        await client.close()
        await nothing_left(engine, master.hellos[-1].info.id)


async def test_a_step_that_was_stopped_with_its_container_is_lost_and_its_output_is_not(scene: Scene) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, container):
        await scene.stop(container)
    end = await scene.master.finished(assign)
    scene.check_whole(assign)
    assert (end.result.state, end.result.reason) == (State.LOST, "its container stopped while the command was running")


async def test_a_step_that_ended_before_its_container_has_its_own_result_and_all_its_tries(scene: Scene) -> None:
    step = script("mkdir /tried 2>/dev/null && { echo first; exit 1; }" + UNSEEN + "exit 255", retries=1)
    async with scene.without_agent(step, key="1-retry1") as (assign, container):
        trailer = rb"\x01[0-9a-f]+:255(:[0-9,]+)?\n"  # with its usage, if it took long enough
        await scene.spooled(container, "1-retry1", out=trailer, err=trailer)
        await scene.stop(container)
    end = await scene.master.finished(assign)
    scene.check_whole(assign, before=b"first\non\n")
    assert (end.result.state, end.result.exit_code) == (State.FAILED, 255)


async def test_an_agent_that_returns_after_its_lease_kills_at_once_and_reads_afterwards(
    scene: Scene, tmp_path: Path
) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, _):
        expire_lease(tmp_path)
    end = await scene.master.finished(assign)
    scene.check_whole(assign)
    assert end.result.state is State.LOST and "no master answered" in end.result.reason


@pytest.mark.parametrize("seen", [b"on\n", b""])
async def test_output_that_was_removed_with_its_container_is_a_gap(scene: Scene, seen: bytes) -> None:
    async with scene.without_agent(script(UNSEEN + "sleep 600")) as (assign, container):
        await scene.engine.remove(container)
        scene.master.store.streams[assign.attempt_id, "1", 1].lose(0 if seen else 1)
    end = await scene.master.finished(assign)
    assert scene.master.gaps(assign.attempt_id) == [(GapReason.ENGINE, len(seen), 0)]
    assert end.result.state is State.LOST and "its container was removed" in end.result.reason


async def test_a_retry_that_is_stopped_before_it_was_read_is_a_gap(scene: Scene, tmp_path: Path) -> None:
    step = script("mkdir /tried 2>/dev/null && exit 1" + UNSEEN + "sleep 600", retries=1)
    async with scene.without_agent(step, key="1-retry1") as (assign, _):
        expire_lease(tmp_path)
        scene.master.store.streams[assign.attempt_id, "1", 1].lose(1)
    await scene.master.finished(assign)
    assert scene.master.gaps(assign.attempt_id) == [(GapReason.ENGINE, 0, 0)]


async def test_a_container_that_stops_between_two_steps_loses_the_attempt_and_does_not_fail_it(scene: Scene) -> None:
    between = script("until [ -e /go ]; do sleep 0.05; done", id="2", context="c2")
    assign = await scene.master.assign(task(script("true"), between, script("true", id="3")))
    await scene.master.until(lambda: scene.master.heard(StepStarted, "2"))
    first, second = (event.container for event in scene.master.events if isinstance(event, StepStarted))
    await scene.stop(first)
    await scene.engine.unpack(second, archive_of("go", b""))
    end = await scene.master.finished(assign)
    assert end.result.state is State.LOST and "its container is gone" in end.result.reason
