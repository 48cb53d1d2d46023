"""Tests of how the Docker executor creates and removes the containers and networks of a task.

A fake Docker engine provokes races with cancellation and cleanup, and shortages of resources.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import Journal
from pistage.agent.runtimes.common.contract import ExecutionError, Exit, StepCommand
from pistage.agent.runtimes.docker.engine import resource_exhaustion
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.docker.policy import ContainerSpec
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.config.services import AgentConfig
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import Attachment, FailureClass, Network, Program, Service, Step, Task
from pistage.wire import Assign
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.waiting import until

SPEC = ContainerSpec(image="x")


class SlowEngine:
    """A fake engine with named containers and networks. Each kind of call blocks until its event in `may` is set."""

    def __init__(self, *held_up: str) -> None:
        self.containers: dict[str, asyncio.Event] = {}  # each event is set when its container exits
        self.networks: dict[str, dict[str, str]] = {}
        self.waited_for: list[str] = []
        self.may = {call: asyncio.Event() for call in ("create", "listed", "remove", "network")}
        self.asked = {call: asyncio.Event() for call in self.may}
        for call in set(self.may) - set(held_up):
            self.may[call].set()
        self.socket_path = "/run/docker.sock"
        self.is_away = False
        self.architecture = "amd64"

    async def create(self, name: str, body: dict[str, Any]) -> str:
        await self._held_up("create")
        self.containers[name] = asyncio.Event()
        return name

    async def unpack(self, name: str, archive: bytes) -> None:
        self._ended(name)

    async def start(self, name: str) -> None:
        self._ended(name)

    async def wait(self, name: str) -> int:
        self.waited_for.append(name)
        await self._ended(name).wait()
        return 0

    async def inspect(self, name: str) -> None:
        return None

    async def listed(self, kind: str, labels: list[str]) -> list[dict[str, Any]]:
        await self._held_up("listed")
        if kind == "networks":
            return [{"Id": name, "Name": name, "Labels": has} for name, has in self.networks.items()]
        return [{"Id": name} for name in self.containers] if kind == "containers" else []

    async def remove(self, name: str) -> None:
        await self._held_up("remove")
        if (ended := self.containers.pop(name, None)) is not None:
            ended.set()

    async def image(self, name: str) -> dict[str, Any]:
        return {"Id": "sha256:1", "Os": "linux", "Config": {"Cmd": ["serve"]}}

    async def create_network(self, body: Any) -> None:
        await self._held_up("network")
        self.networks[body["Name"]] = body["Labels"]

    async def remove_network(self, network: str) -> None:
        self.networks.pop(network, None)

    async def create_volume(self, body: Any) -> None:
        pass

    async def remove_volume(self, name: str) -> None:
        pass

    def _ended(self, name: str) -> asyncio.Event:
        if name not in self.containers:
            raise EngineError(404, f"No such container: {name}")
        return self.containers[name]

    async def _held_up(self, call: str) -> None:
        self.asked[call].set()
        await self.may[call].wait()


class ProcessResources:
    """A Docker runtime on a `SlowEngine`, with a factory for its executors."""

    def __init__(self, directory: Path, engine: SlowEngine) -> None:
        self.runtime = DockerRuntime(AgentConfig(data_dir=directory), lambda: "agent1")
        for part in (self.runtime.images, self.runtime.objects, self.runtime.packages):
            part._engine = engine  # type: ignore[assignment]
        self.runtime.engine = engine  # type: ignore[assignment]
        self.journal = Journal(directory / "journal")

    async def place(self, body: Task, *, is_inherited: bool = False, **fields: object) -> tuple[DockerExecutor, Assign]:
        entry = await self.journal.begin(an_assign(body, **fields))
        entry.is_inherited = is_inherited
        return DockerExecutor(self.runtime, entry.assign, entry, GpuPool()), entry.assign


@asynccontextmanager
async def resources(directory: Path, engine: SlowEngine) -> AsyncIterator[ProcessResources]:
    made = ProcessResources(directory, engine)
    async with asyncio.timeout(60), asyncio.TaskGroup() as chores:
        made.runtime._background = chores
        yield made
    made.journal.close()


async def test_step_can_finish_while_its_executor_is_closing(tmp_path: Path) -> None:
    engine = SlowEngine("listed")
    async with resources(tmp_path, engine) as there:
        place, assign = await there.place(task(script("true")), is_inherited=True)
        (context,) = assign.task.contexts
        await place._create_step(context, SPEC)
        async with asyncio.TaskGroup() as group:
            group.create_task(place.close())
            await engine.asked["listed"].wait()
            engine.may["remove"].clear()
            place.retire(context)
            engine.may["listed"].set()
            await engine.asked["remove"].wait()
            engine.may["remove"].set()
        await place.close()
    assert not engine.containers


@pytest.mark.parametrize(
    ("status", "boot", "starts"), [("created", "first", 2), ("created", "second", 1), (None, "first", 1)]
)
async def test_step_that_must_not_be_repeated_starts_again_only_if_the_engine_knows_that_it_never_ran(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str | None, boot: str, starts: int
) -> None:
    async def die_while_starting(*_: object) -> None:
        started.append(True)
        raise ExecutionError(FailureClass.LOST, "the power failed")

    async def inspect(name: str) -> dict[str, Any] | None:
        return None if status is None else {"State": {"Status": status}}

    started: list[bool] = []
    engine = SlowEngine()
    monkeypatch.setattr(engine, "inspect", inspect)
    monkeypatch.setattr("pistage.agent.runtimes.docker.executor.MainProcess.start", die_while_starting)
    monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: "first")
    async with resources(tmp_path, engine) as there:
        entry = await there.journal.begin(an_assign(replace(task(script("pay")), retried_once_begun=())))
        for _ in range(2):
            place = DockerExecutor(there.runtime, entry.assign, entry, GpuPool())
            with pytest.raises(ExecutionError) as caught:
                await place._start_as_main_process(entry.assign.task.contexts[0], StepCommand(key="1", script="pay"))
            assert caught.value.failure is FailureClass.LOST
            entry.is_inherited = True
            monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: boot)
    assert len(started) == starts


async def test_a_container_created_during_close_is_removed_by_the_next_close(tmp_path: Path) -> None:
    engine = SlowEngine("create")
    async with resources(tmp_path, engine) as there:
        place, assign = await there.place(task(script("true")))
        async with asyncio.TaskGroup() as group:
            group.create_task(place._create_step(assign.task.contexts[0], SPEC))
            await engine.asked["create"].wait()
            await place.close()
            engine.may["create"].set()
        assert engine.containers
        await place.close()
    assert not engine.containers


async def test_a_network_created_by_a_cancelled_call_can_be_removed(tmp_path: Path) -> None:
    engine = SlowEngine("network")
    body = task(script("true"))
    body = replace(body, contexts=tuple(replace(one, networks=(Attachment(network="n"),)) for one in body.contexts))
    async with resources(tmp_path, engine) as there:
        place, assign = await there.place(body, networks=(Network(name="n"),))
        async with asyncio.TaskGroup() as group:
            preparing = group.create_task(place.prepare())
            await engine.asked["network"].wait()
            preparing.cancel()
            await asyncio.sleep(0.02)
            assert not preparing.done(), "the engine goes on making it, whoever has hung up"
            engine.may["network"].set()
        assert engine.networks
        await there.runtime.release(assign.run_id)
    assert not engine.networks


async def test_package_install_shared_by_two_attempts_survives_the_cancellation_of_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = SlowEngine()

    async def ended(process: SupervisedCommand, _: object) -> Exit:
        return Exit(code=await engine.wait(process.container))

    monkeypatch.setattr(SupervisedCommand, "ended", ended)
    program = Program(
        language="python", text="x", command=("python",), requirements=("requests",), installer=Installer.PIP
    )
    body = task(Step(id="1", name="1", context="c1", program=program))
    async with resources(tmp_path, engine) as there:
        (first, assign), (second, _) = await there.place(body), await there.place(body)
        (context,) = assign.task.contexts
        async with asyncio.TaskGroup() as group:
            installing = group.create_task(first._create_step(context, SPEC))
            waiting = group.create_task(second._create_step(context, SPEC))
            await until(lambda: bool(engine.waited_for))
            installing.cancel()
            await asyncio.wait([installing])
            await until(lambda: len(engine.waited_for) == 2)
            (installer,) = engine.containers
            await first.kill()
            await first.close()
            assert not waiting.done()
            engine.containers[installer].set()
        assert await waiting in engine.containers
        await second.close()
    assert not engine.containers


POOL = "could not find an available, non-overlapping IPv4 address pool among the defaults to assign to the network"
SERVED = replace(task(script("true")), services=(Service(name="db", image="x"),))


class ShortEngine(SlowEngine):
    """A fake engine that rejects one kind of call a given number of times."""

    def __init__(self, call: str, message: str, times: int) -> None:
        super().__init__()
        self.call, self.message, self.times = call, message, times

    async def _held_up(self, call: str) -> None:
        if call == self.call and self.times:
            self.times -= 1
            raise EngineError(404 if call == "network" else 500, self.message)

    async def inspect(self, name: str) -> dict[str, Any] | None:  # type: ignore[override]
        return {"State": {"Status": "running"}} if name in self.containers else None


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("network", POOL),
        ("network", "Failed to program NAT chain: iptables failed: Chain 'DOCKER' does not exist"),
        ("network", "adding interface veth0 to bridge docker0 failed: could not find bridge docker0"),
        ("create", "mkdir /var/lib/docker/overlay2/x: no space left on device"),
    ],
)
async def test_temporary_resource_shortage_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, message: str
) -> None:
    engine = ShortEngine(call, message, times=3)
    async with resources(tmp_path, engine) as there:
        place, _ = await there.place(SERVED)
        await place.prepare()
        assert (engine.times, len(engine.networks), len(engine.containers)) == (0, 1, 1)
        monkeypatch.setattr(resource_exhaustion, "SHORTAGE_TIMEOUT_S", 0.0)
        engine.times = 1
        place, _ = await there.place(SERVED)
        with pytest.raises(ExecutionError, match=f"the engine is out of resources: {message}") as caught:
            await place.prepare()
        assert caught.value.failure is FailureClass.LOST


@pytest.mark.parametrize(
    ("message", "failure"),
    [
        ("could not select device driver with capabilities: [[gpu]]", FailureClass.LOST),
        ("container init was OOM-killed (memory limit too low?)", FailureClass.OOM),
        ("invalid reference format", FailureClass.FAILURE),
    ],
)
async def test_a_permanent_shortage_is_reported_at_once(tmp_path: Path, message: str, failure: FailureClass) -> None:
    async with resources(tmp_path, ShortEngine("create", message, times=2)) as there:
        place, _ = await there.place(SERVED)
        with pytest.raises(ExecutionError) as caught:
            await place.prepare()
    assert caught.value.failure is failure
