"""Tests of running tasks on the `docker` runtime, for behavior that other runtimes do not share.

They use a real Docker engine, and cover labels, limits, networks, volumes, complete logs and removed containers. The
supervisor is Pistage's helper program inside a container, and the outbox is the agent's log buffer.
"""

import asyncio
import hashlib
import os
from typing import Any

import pytest

from pistage.agent.attempt.cancellation import Stop, StopController
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.supervisor.channel import ChannelProcess
from pistage.agent.service import AgentService
from pistage.core import limits
from pistage.core.commands import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import (
    Attachment,
    FailureClass,
    Mount,
    Network,
    Resources,
    Service,
    Task,
    Volume,
)
from pistage.wire import Cancel, OutputRefused, Release, new_id
from tests.support import nightly
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.contexts import client_of, with_contexts

pytestmark = [pytest.mark.engine, pytest.mark.usefixtures("docker_agent")]


async def until_empty(client: Engine, labels: list[str]) -> None:
    async with asyncio.timeout(60):
        # The engine has no event for the end of the cleanup, so poll.
        while await client.listed("volumes", labels):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


# --- images ----------------------------------------------------------------------------------------------------


async def test_step_fails_if_an_earlier_step_deleted_the_supervisor(master: FakeMaster) -> None:
    end = await master.run(task(script("rm -rf /.pistage/*"), script("true", id="2")))
    assert end.result.failure is FailureClass.FAILURE
    assert "has removed /.pistage/supervisor" in end.result.reason


async def test_unavailable_image_is_a_pull_failure(master: FakeMaster) -> None:
    end = await master.run(task(script("true"), image="127.0.0.1:1/nothing:here"))
    assert (end.result.state, end.result.failure) == (State.FAILED, FailureClass.PULL)
    assert "image 127.0.0.1:1/nothing:here could not be pulled" in end.result.reason
    assert "connection refused" in end.result.reason


async def test_a_service_whose_command_is_missing_fails_the_task_before_its_steps(master: FakeMaster) -> None:
    end = await master.run(task(script("true"), services=(Service(name="db", image="busybox", command=("nothing",)),)))
    assert (end.result.state, master.heard(StepStarted)) == (State.FAILED, False)
    assert "exec nothing failed: No such file or directory" in end.result.reason


# --- limits ----------------------------------------------------------------------------------------------------


async def test_container_is_created_with_limits_and_ownership_labels(
    master: FakeMaster, engine: str, docker_agent: AgentService
) -> None:
    limited = with_contexts(task(script("sleep 100")), resources=Resources(cpus_milli=500, memory_bytes=64 * 1024**2))
    assign = await master.assign(limited)
    await master.until(lambda: master.heard(StepStarted))
    started = next(event for event in master.events if isinstance(event, StepStarted))
    async with client_of(engine) as client:
        known = await client.inspect(started.container)
    assert known is not None
    host = known["HostConfig"]
    assert (host["NanoCpus"], host["Memory"], host["MemorySwap"]) == (500_000_000, 64 * 1024**2, 64 * 1024**2)
    assert (host["Privileged"], host["AutoRemove"], host["PidsLimit"]) == (False, False, 16_384)
    assert known["Name"] == f"/pistage-{assign.attempt_id}-c1"
    assert {key: value for key, value in known["Config"]["Labels"].items() if key != "pistage.fixture"} == {
        "pistage.cluster": master.cluster_id,
        "pistage.agent": docker_agent.agent_id,
        "pistage.run": assign.run_id,
        "pistage.task": "a task",
        "pistage.attempt": assign.attempt_id,
        "pistage.fence": str(assign.fence),
        "pistage.images": "busybox",
        "pistage.context": "c1",
    }
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="seen enough"))
    await master.finished(assign)


# --- networks and volumes --------------------------------------------------------------------------------------


async def test_tasks_of_a_run_share_its_volumes_until_it_is_released(
    master: FakeMaster, engine: str, docker_agent: AgentService
) -> None:
    def using(text: str, *, is_read_only: bool = False) -> Task:
        mount = Mount(kind="volume", source="data", target="/data", is_read_only=is_read_only)
        return with_contexts(task(script(text)), mounts=(mount,))

    run = {"run_id": new_id(), "volumes": (Volume(name="unused"), Volume(name="data"))}
    first = await master.run(using("echo kept > /data/file"), **run)
    second = await master.run(using("cat /data/file; touch /data/x", is_read_only=True), **run)
    assert first.result.state is State.SUCCEEDED
    assert master.stdout(second.attempt_id) == b"kept\n"
    assert b"Read-only" in master.stderr(second.attempt_id)
    async with client_of(engine) as client:
        (volume,) = await client.listed("volumes", [f"pistage.agent={docker_agent.agent_id}"])
    assert volume["Name"] == f"pistage-{run['run_id']}-1"
    await master.send(Release(run_id=str(run["run_id"])))


async def test_restarted_agent_removes_only_its_own_volumes(
    master: FakeMaster, engine: str, docker_agent: AgentService, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    mount = Mount(kind="volume", source="data", target="/data")
    using = with_contexts(task(script("true")), mounts=(mount,))
    end = await master.run(using, volumes=(Volume(name="data"),))
    assert end.result.state is State.SUCCEEDED
    stranger = {"pistage.agent": new_id(), "pistage.cluster": master.cluster_id, "pistage.run": new_id()}
    other_cluster = {"pistage.agent": docker_agent.agent_id, "pistage.cluster": new_id(), "pistage.run": new_id()}
    async with client_of(engine) as client:
        for number, labels in enumerate([stranger, other_cluster, {}]):
            body = {"Name": f"foreign-{new_id()}", "Labels": labels | {"test": str(number), "pistage.test": "yes"}}
            await client.json("POST", "volumes/create", body=body)
        await stop_agent(docker_agent)
        master.live_runs.clear()
        again = await start_agent("docker", engine=engine)
        own = [f"pistage.agent={again.agent_id}", f"pistage.cluster={master.cluster_id}"]
        await until_empty(client, own)
        foreign = await client.listed("volumes", ["pistage.test=yes"])
        for volume in foreign:
            await client.json("DELETE", f"volumes/{volume['Name']}")
    assert sorted(volume["Labels"]["test"] for volume in foreign) == ["0", "1", "2"]


@pytest.mark.parametrize(
    ("changes", "fields", "word"),
    [
        ({"networks": (Attachment(network="host"),)}, {"networks": (Network(name="host", is_external=True),)}, "host"),
        (
            {"networks": (Attachment(network="container:x"),)},
            {"networks": (Network(name="container:x", is_external=True),)},
            "container:x",
        ),
        ({"networks": (Attachment(network="n"),)}, {"networks": (Network(name="n", driver="macvlan"),)}, "macvlan"),
        (
            {"mounts": (Mount(kind="volume", source="v", target="/v"),)},
            {"volumes": (Volume(name="pistage-other-0", is_external=True), Volume(name="v", driver="local"))},
            "belongs to another run",
        ),
        ({"mounts": (Mount(kind="bind", source="/etc", target="/e"),)}, {}, "bind_paths"),
        ({"mounts": (Mount(kind="bind", source="/var/run/docker.sock", target="/s"),)}, {}, "a 'build' step"),
    ],
    ids=["host network", "another's network", "driver", "another run's volume", "bind", "socket"],
)
async def test_forbidden_network_or_mount_is_rejected_with_a_reason(
    master: FakeMaster, changes: dict[str, Any], fields: dict[str, Any], word: str
) -> None:
    assign = await master.assign(with_contexts(task(script("true")), **changes), **fields)
    end = await master.finished(assign)
    assert end.result.failure is FailureClass.REFUSED, end.result.reason
    assert word in end.result.reason
    await master.send(Release(run_id=assign.run_id))


async def test_external_network_is_found_by_name_but_not_by_id(master: FakeMaster, engine: str) -> None:
    name, results = os.urandom(8).hex(), []  # a name that resembles an ID
    async with client_of(engine) as client:
        made = await client.json("POST", "networks/create", body={"Name": name})
        try:
            for asked in (name, made["Id"][:12]):
                joining = with_contexts(task(script("true")), networks=(Attachment(network=asked),))
                assign = await master.assign(joining, networks=(Network(name=asked, is_external=True),))
                results.append((await master.finished(assign)).result)
                await master.send(Release(run_id=assign.run_id))
        finally:
            await client.remove_network(made["Id"])
    assert [result.failure for result in results] == [None, FailureClass.REFUSED]
    assert "network ids are not accepted" in results[1].reason


# --- removed containers and stalled logs ---


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_attempt_is_marked_lost_if_its_container_is_removed_externally(
    master: FakeMaster, engine: str, is_shared: bool
) -> None:
    assign = await master.assign(task(script("sleep 100"), *([script("true", id="2")] if is_shared else [])))
    await master.until(lambda: master.heard(StepStarted))
    async with client_of(engine) as client:
        await client.remove(f"pistage-{assign.attempt_id}-c1")
    end = await master.finished(assign)
    # In a shared container, the supervisor may outlive the command just long enough to report the kill.
    assert end.result.state is State.LOST or (is_shared and end.result.exit_code == 137), end.result


async def test_container_is_removed_if_the_master_rejects_its_attempt_as_stale(
    master: FakeMaster, engine: str, docker_agent: AgentService
) -> None:
    assign = await master.assign(task(script("echo on; sleep 100"), script("true", id="2")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    other = await master.assign(task(script("echo other")))
    master.refused.add(assign.attempt_id)
    await master.finished(other)
    master.events.clear()
    await master.hang_up()  # events that are resent after the reconnect are rejected
    master.unwanted.add(assign.attempt_id)
    await nothing_left(engine, docker_agent.agent_id)
    assert master.end_of(assign) is None


@pytest.mark.by_day(400_000)
@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
@pytest.mark.parametrize("beyond", [20_000, 400_000, *nightly.only(100_000)])  # less than a pipe holds, and more
async def test_no_logs_are_lost_if_a_command_exits_with_a_full_outbox(
    master: FakeMaster, beyond: int, is_shared: bool
) -> None:
    # The outbox is full and the engine buffers the excess, which it discards two seconds after the command exits.
    size = limits.OUTBOX_BYTES_MAX + beyond
    text = f"head -c {size} /dev/urandom > f; sha256sum < f; cat f >&2"
    master.log_refusal = OutputRefused(attempt_id="", step="", stream=1, reason="the disk is full")
    assign = await master.assign(task(script(text), *([script("true", id="2")] if is_shared else [])))
    await master.until(lambda: master.heard(StepStarted))
    await asyncio.sleep(6)
    master.log_refusal = None
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    held = master.stderr(assign.attempt_id)
    assert len(held) == size
    assert hashlib.sha256(held).hexdigest() == master.stdout(assign.attempt_id).split()[0].decode()
    master.check_output(assign.attempt_id)


@pytest.mark.parametrize("steps", [1, 2], ids=["own", "shared"])
async def test_output_printed_before_the_engine_confirms_the_start_is_stored(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    may_answer, is_asked = asyncio.Event(), asyncio.Event()
    start, write_in, request = Engine.start, ChannelProcess.write_in, StopController.request

    async def late_start(engine: Engine, container: str) -> None:
        await start(engine, container)
        await (may_answer.wait() if steps == 1 else asyncio.sleep(0))

    async def late_write_in(process: ChannelProcess, data: bytes) -> None:
        await write_in(process, data)
        await may_answer.wait()

    def noted_request(brake: StopController, stop: Stop, **fields: float) -> None:
        request(brake, stop, **fields)
        is_asked.set()

    monkeypatch.setattr(Engine, "start", late_start)
    monkeypatch.setattr(ChannelProcess, "write_in", late_write_in)
    monkeypatch.setattr(StopController, "request", noted_request)
    commands = [script("echo printed; trap 'echo stopped; exit 3' TERM; sleep 100 & wait"), script("true", id="2")]
    assign = await master.assign(task(*commands[:steps]))
    async with client_of(os.environ["DOCKER_HOST"]) as client:
        await until_it_sleeps(client, assign.attempt_id)
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="never mind"))
    await is_asked.wait()
    may_answer.set()
    end = await master.finished(assign)
    assert end.result.state is State.CANCELLED
    assert master.stdout(assign.attempt_id) == b"printed\nstopped\n"
    master.check_output(assign.attempt_id)


async def until_it_sleeps(client: Engine, attempt_id: str) -> None:
    """Poll until the step reaches its `sleep`. No event is available, because the engine has not confirmed the
    start.
    """
    async with asyncio.timeout(60):
        while True:
            for one in await client.listed("containers", [f"pistage.attempt={attempt_id}"]):
                if one["State"] == "running" and "sleep 100" in str(
                    await client.json("GET", f"containers/{one['Id']}/top")
                ):
                    return
            await asyncio.sleep(0.05)
