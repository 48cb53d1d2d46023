"""Tests of GPU detection and allocation on an agent.

A GPU is allocated to only one context (the container or process environment in which steps run) at a time, also across
agent restarts.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.gpus import Gpu, GpuPool, detect_gpus, environment_of, gpus_to_offer
from pistage.agent.journal.entries import Journal
from pistage.agent.runtimes.common import devices
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.policy import ContainerSpec, refuse_unless_allowed
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.plan import Block, Context, Resources, Service, Task
from pistage.wire import Cancel, new_id
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task
from tests.support.agent.fake_notes import NoNotes
from tests.support.agent.fake_root import a_root
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.waiting import until

INFORMATION = "Model: \t\t NVIDIA A10\nGPU UUID: \t GPU-{0}{0}{0}{0}{0}{0}{0}{0}-aaaa\nDevice Minor: \t {0}\n"


@pytest.mark.parametrize(
    ("files", "found"),
    [
        ({}, []),
        (
            {
                "proc/driver/nvidia/gpus/0000:81:00.0/information": INFORMATION.format(1),
                "proc/driver/nvidia/gpus/0000:01:00.0/information": INFORMATION.format(0),
                "dev/nvidia0": "",
                "dev/nvidia1": "",
                "dev/nvidiactl": "",
            },
            [("nvidia", "GPU-00000000-aaaa"), ("nvidia", "GPU-11111111-aaaa")],
        ),
        ({"proc/driver/nvidia/gpus/0000:01:00.0/information": "GPU UUID: GPU-???\n"}, [("nvidia", "0")]),
        (
            {"dev/nvidia0": "", "dev/nvidia10": "", "dev/nvidia2": "", "dev/nvidia-uvm": "", "dev/nvidiactl": ""},
            [("nvidia", "0"), ("nvidia", "2"), ("nvidia", "10")],
        ),
        (
            {
                "dev/kfd": "",
                "dev/dri/renderD128": "",
                "dev/dri/renderD129": "",
                "sys/class/kfd/kfd/topology/nodes/0/properties": "cpu_cores_count 16\ndrm_render_minor 0\n",
                "sys/class/kfd/kfd/topology/nodes/1/properties": "simd_count 240\ndrm_render_minor 129\n",
            },
            [("amd", "/dev/dri/renderD129")],
        ),
        ({"dev/kfd": "", "dev/dri/renderD128": "", "dev/dri/card0": ""}, [("amd", "/dev/dri/renderD128")]),
        ({"dev/dri/renderD128": ""}, []),
    ],
    ids=["none", "nvidia", "no uuid", "devices only", "amd", "no topology", "a display"],
)
def test_gpus_are_found_through_their_drivers(
    tmp_path: Path, files: Mapping[str, str], found: list[tuple[str, str]]
) -> None:
    assert [(gpu.vendor, gpu.id) for gpu in detect_gpus(a_root(tmp_path, files))] == found


def cards(count: int) -> list[Gpu]:
    return [Gpu(vendor="nvidia", id=str(index), index=index) for index in range(count)]


def test_the_configuration_limits_the_offered_gpus() -> None:
    assert gpus_to_offer(cards(2), None) == tuple(cards(2))
    assert gpus_to_offer(cards(2), 1) == tuple(cards(1))
    assert gpus_to_offer(cards(1), 3) == tuple(cards(3))
    assert gpus_to_offer(cards(1), 0) == ()


def test_a_plain_process_gets_variables_that_name_its_gpus() -> None:
    assert environment_of(cards(2), "nvidia") == {"CUDA_VISIBLE_DEVICES": "0,1", "NVIDIA_VISIBLE_DEVICES": "0,1"}
    assert environment_of((), "nvidia") == {"CUDA_VISIBLE_DEVICES": "", "NVIDIA_VISIBLE_DEVICES": "void"}
    amd = [Gpu(vendor="amd", id="/dev/dri/renderD130", index=2)]
    assert environment_of(amd, "amd") == {"ROCR_VISIBLE_DEVICES": "2", "HIP_VISIBLE_DEVICES": "0"}
    assert environment_of((), None) == {}


async def test_gpus_are_allocated_exclusively_in_request_order() -> None:
    pool = GpuPool(cards(2))
    first = await pool.take("a/c1", 1)
    got: list[str] = []

    async def take(holder: str, count: int) -> None:
        taken = await pool.take(holder, count)
        assert not {gpu.id for gpu in taken} & {gpu.id for gpu in first if pool.held_by("a/c1")}
        got.append(holder)

    async with asyncio.TaskGroup() as group:
        group.create_task(take("b/c1", 2))
        await asyncio.sleep(0)
        group.create_task(take("c/c1", 1))  # a GPU is free, but this request is not next
        quitter = group.create_task(take("d/c1", 1))
        await asyncio.sleep(0)
        assert got == [] and [gpu.id for gpu in pool.free] == ["1"]
        quitter.cancel()
        pool.release("a/c1")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert got == ["b/c1"] and pool.free == ()
        pool.release("b/c1")
    assert got == ["b/c1", "c/c1"]
    with pytest.raises(ValueError, match="3 GPUs were requested, but this agent has 2"):
        await pool.take("e/c1", 3)


async def test_cancelled_request_leaves_freed_gpus_to_the_next_request() -> None:
    pool = GpuPool(cards(1))
    await pool.take("a/c1", 1)
    async with asyncio.TaskGroup() as group:
        quitter = group.create_task(pool.take("b/c1", 1))
        patient = group.create_task(pool.take("c/c1", 1))
        await asyncio.sleep(0)
        quitter.cancel()
        pool.release("a/c1")
    assert patient.done() and pool.held_by("c/c1") and pool.held_by("b/c1") is None


def test_a_container_gets_only_its_own_gpus() -> None:
    host = ContainerSpec(image="x", gpus=cards(2)[1:]).render()["HostConfig"]
    assert host["DeviceRequests"] == [{"DeviceIDs": ["1"], "Capabilities": [["gpu"]]}]
    body = ContainerSpec(image="x", gpus=[Gpu(vendor="amd", id="/dev/dri/renderD129", index=1)]).render()
    assert [one["PathOnHost"] for one in body["HostConfig"]["Devices"]] == ["/dev/kfd", "/dev/dri/renderD129"]
    refuse_unless_allowed(body)
    body["HostConfig"]["Devices"][0] |= {"PathOnHost": "/dev/mem", "PathInContainer": "/dev/mem"}
    with pytest.raises(ExecutionError):
        refuse_unless_allowed(body)


@pytest.mark.parametrize(
    ("info", "request_"),
    [
        ({"Runtimes": {"runc": {}, "nvidia": {}}}, {"DeviceIDs": ["GPU-0c1d2e3f"]}),
        ({"Runtimes": {"runc": {}}}, {"DeviceIDs": ["GPU-0c1d2e3f"]}),
        (
            {"DiscoveredDevices": [{"Source": "cdi", "ID": f"nvidia.com/gpu={name}"} for name in ("all", "1")]},
            {"Driver": "cdi", "DeviceIDs": ["nvidia.com/gpu=1"]},
        ),
        (
            {"DiscoveredDevices": [{"Source": "cdi", "ID": "nvidia.com/gpu=GPU-0c1d2e3f"}]},
            {"Driver": "cdi", "DeviceIDs": ["nvidia.com/gpu=GPU-0c1d2e3f"]},
        ),
    ],
    ids=["a runtime", "perhaps a hook", "described by index", "described by UUID"],
)
async def test_gpus_are_requested_by_the_names_that_the_engine_uses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, info: dict[str, Any], request_: dict[str, Any]
) -> None:
    class Informed:
        socket_path = "/run/docker.sock"

        async def info(self) -> dict[str, Any]:
            return info

    monkeypatch.setattr("pistage.agent.gpus.detect_gpus", lambda: (Gpu(vendor="nvidia", id="GPU-0c1d2e3f", index=1),))
    runtime = DockerRuntime(AgentConfig(data_dir=tmp_path), new_id)
    runtime.engine = Informed()  # type: ignore[assignment]
    found = await runtime.gpus()
    assert [gpu.id for gpu in found] == ["GPU-0c1d2e3f"]
    body = ContainerSpec(image="x", gpus=found).render()
    assert body["HostConfig"]["DeviceRequests"] == [{**request_, "Capabilities": [["gpu"]]}]
    refuse_unless_allowed(body)
    own = devices.AttemptGpus(GpuPool(found), "a", NoNotes())  # type: ignore[arg-type]
    assert own.container_environment({}, found) == {"NVIDIA_VISIBLE_DEVICES": "GPU-0c1d2e3f"}


def test_extra_configured_gpus_follow_the_naming_of_detected_gpus() -> None:
    found = Gpu(vendor="nvidia", id="GPU-0c1d2e3f", index=0, engine_name="nvidia.com/gpu=0")
    (request,) = ContainerSpec(image="x", gpus=gpus_to_offer([found], 2)).render()["HostConfig"]["DeviceRequests"]
    assert request["DeviceIDs"] == ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]


def wants_gpus(base: Task, count: int = 1) -> Task:
    contexts = tuple(replace(context, resources=Resources(gpus=count)) for context in base.contexts)
    return replace(base, contexts=contexts, resources=Resources(gpus=count))


async def test_a_context_keeps_its_gpus_across_a_restart_of_the_agent(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    entry = await journal.begin(an_assign(wants_gpus(task(script("true")))))
    (context,) = entry.assign.task.contexts
    pool = GpuPool(cards(2))
    await pool.take("another/c1", 1)
    own = devices.AttemptGpus(pool, entry.attempt_id, entry)
    assert [gpu.id for gpu in await own.of(context)] == ["1"]
    assert await own.of(context) == await own.of(context)
    journal.close()
    journal = Journal(tmp_path)
    (again,) = journal.load()
    pool = GpuPool(cards(2))
    devices.claim(pool, again.attempt_id, again, {"c1"})
    assert [gpu.id for gpu in pool.free] == ["0"]
    assert [gpu.id for gpu in await devices.AttemptGpus(pool, again.attempt_id, again).of(context)] == ["1"]
    pool = GpuPool(cards(2))
    devices.claim(pool, again.attempt_id, again, set())  # all steps of the context have finished
    assert len(pool.free) == 2
    journal.close()


async def test_gpus_claimed_by_cdi_name_stay_allocated() -> None:
    pool = GpuPool(cards(2))
    pool.claim("a/c1", ["nvidia.com/gpu=1"])
    assert [gpu.id for gpu in pool.free] == ["0"]


async def test_a_job_cannot_choose_the_gpus_of_its_container(tmp_path: Path) -> None:
    greedy = {"NVIDIA_VISIBLE_DEVICES": "all", "AMD_VISIBLE_DEVICES": "all", "A": "b"}
    made: list[dict[str, Any]] = []

    class Recorder:
        socket_path = "/run/docker.sock"

        async def create(self, name: str, body: dict[str, Any]) -> str:
            made.append(body)
            return name

    class PinnedImages:
        async def ensure(self, name: str, auth: object) -> dict[str, str]:
            return {"Id": "x"}

        def reference_of(self, name: str) -> str:
            return f"{name}@sha256:{'0' * 64}"

    runtime = DockerRuntime(AgentConfig(data_dir=tmp_path), new_id)
    runtime.engine = Recorder()  # type: ignore[assignment]
    pool, journal = GpuPool(cards(2)), Journal(tmp_path)
    async with asyncio.TaskGroup() as chores:
        runtime._background = chores
        served = task(script("true"), services=(Service(name="db", image="x"),))
        for body in (wants_gpus(task(script("true"))), wants_gpus(task(script("true"))), served):
            entry = await journal.begin(an_assign(body))
            place = runtime.executor(entry.assign, entry, pool)
            place._images = PinnedImages()
            await place._create_step(body.contexts[0], ContainerSpec(image="x", env=greedy))  # type: ignore[attr-defined]
        await place._create_service("s0", ContainerSpec(image="x", env=greedy))  # type: ignore[attr-defined]
    journal.close()
    asked = [body["HostConfig"].get("DeviceRequests") for body in made]
    assert [one and one[0]["DeviceIDs"] for one in asked] == [["0"], ["1"], None, None]
    ours = [f"NVIDIA_VISIBLE_DEVICES={name}" for name in ("0", "1", "void", "void")]
    assert [body["Env"] for body in made] == [["A=b", one] for one in ours]


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_concurrent_steps_get_different_gpus(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host", gpus=2)
    info = master.hellos[-1].info
    assert (info.capacity.gpus, info.labels["gpu"], info.labels["gpu_vendor"]) == (2, "true", "nvidia")
    see = 'echo "$CUDA_VISIBLE_DEVICES"'
    together = Block(kind="parallel", children=(script(see), script(see, id="2", context="c2")))
    base = task(together, script(see, id="3", context="c3"), script(see, id="4", context="c4"))
    contexts = tuple(
        Context(id=context.id, image="x", resources=Resources(gpus={"c3": 2, "c4": 0}.get(context.id, 1)))
        for context in base.contexts
    )
    end = await master.run(replace(base, contexts=contexts))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    seen = [master.stdout(end.attempt_id, step) for step in "1234"]
    assert sorted(seen[:2]) == [b"0\n", b"1\n"]
    assert seen[2:] == [b"0,1\n", b"\n"]


async def test_a_request_for_more_gpus_than_exist_is_refused(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host", gpus=1)
    end = await master.run(wants_gpus(task(script("true")), 2))
    assert "2 GPUs were requested, but this agent has 1" in end.result.reason


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_gpus_are_released_when_an_attempt_is_stopped(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    agent = await start_agent("host", gpus=1)
    first = await master.assign(wants_gpus(task(script("echo on; sleep 100"))))
    await master.until(lambda: b"on" in master.stdout(first.attempt_id))
    second = await master.assign(wants_gpus(task(script('echo "$CUDA_VISIBLE_DEVICES"'))))
    await master.until(lambda: master.heard_of(second))
    assert agent._gpus.free == ()
    master.refused.add(first.attempt_id)
    await master.hang_up()
    master.unwanted.add(first.attempt_id)
    end = await master.finished(second)
    assert master.stdout(end.attempt_id) == b"0\n"


async def test_concurrent_steps_of_a_context_share_its_gpus() -> None:
    pool = GpuPool(cards(2))
    await pool.take("before", 2)
    mine = devices.AttemptGpus(pool, "a", NoNotes())  # type: ignore[arg-type]
    context = Context(id="c1", image="x", resources=Resources(gpus=1))
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        first, second, third = [group.create_task(mine.of(context)) for _ in range(3)]
        await asyncio.sleep(0)
        pool.release("before")
        third.cancel()
    assert first.result() == second.result() == pool.held_by("a/c1")
    assert len(pool.free) == 1


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_step_cancelled_while_waiting_for_a_gpu_does_not_start(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    agent = await start_agent("host", gpus=1)
    first = await master.assign(wants_gpus(task(script("echo on; while [ ! -e go ]; do sleep 0.02; done"))))
    await master.until(lambda: b"on" in master.stdout(first.attempt_id))
    second = await master.assign(wants_gpus(task(script(f"touch {tmp_path}/begun; sleep 100"))))
    await until(lambda: bool(agent._gpus._waiting))
    runner = agent._runners[second.attempt_id]
    await master.send(Cancel(attempt_id=second.attempt_id, reason="by somebody"))
    await until(lambda: runner._stops.stop is not None)
    (tmp_path / "agent" / "workspaces" / first.attempt_id / "c1" / "workspace" / "go").touch()
    assert (await master.finished(first)).result.state is State.SUCCEEDED
    assert (await master.finished(second)).result.state is State.CANCELLED
    assert not (tmp_path / "begun").exists()
