"""Tests that the docker runtime decides from an engine's state, whichever status code and wording the engine uses.

A fake engine answers over HTTP. Its scripted answers follow the source of Podman 5.8 and Docker.
"""

import asyncio
import io
import json
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import Journal
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.docker.policy import ContainerSpec
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass
from tests.support.agent.fake_master import an_assign, script, task

#: A status with a JSON or binary body.
Answer = tuple[int, Any]
REFUSED: Answer = (500, {"message": "no"})
MISSING: Answer = (404, {"message": "no"})
DONE: Answer = (200, b"")
LABELS = {"pistage.agent": "a", "pistage.run": "r"}
TASK = task(script("true"))


def container(status: str, **state: object) -> Answer:
    return 200, {"Id": "c", "State": {"Status": status, "FinishedAt": "2026-01-01T00:00:00Z", **state}}


def volumes(**labels: dict[str, str]) -> Answer:
    return 200, {"Volumes": [{"Name": name, "Labels": has} for name, has in labels.items()]}


def tar_of(**files: bytes) -> bytes:
    """Return the archive of a directory, with the end marker but without further padding."""
    top = tarfile.TarInfo("outputs")
    top.type = tarfile.DIRTYPE
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.addfile(top)
        for name, content in files.items():
            member = tarfile.TarInfo(f"outputs/{name}")
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
        return packed.getvalue() + bytes(1024)


class Scene:
    """An executor on a fake engine. Each call gets the next of its `answers`, and the last answer repeats."""

    runtime: DockerRuntime
    executor: DockerExecutor

    def __init__(self) -> None:
        self.answers: dict[str, list[Answer]] = {
            "GET version": [(200, {"ApiVersion": "1.41"})],
            "GET info": [(200, {})],
            "GET images": [(200, {"Id": "sha256:1", "Os": "linux", "Config": {}})],
        }
        self.calls: list[str] = []
        self.bodies: list[Any] = []

    async def answer(self, request: web.BaseRequest) -> web.Response:
        kind, *rest = request.path.removeprefix("/v1.41").strip("/").split("/")
        action = rest[-1] if kind == "containers" and request.method != "DELETE" else kind
        self.calls.append(call := f"{request.method} {action}")
        if call in {"POST create", "POST networks"}:
            self.bodies.append(json.loads(await request.read()))
        elif call == "PUT archive":
            self.bodies.append(await request.read())
        waiting = self.answers[call]
        status, body = waiting.pop(0) if len(waiting) > 1 else waiting[0]
        if isinstance(body, bytes):
            return web.Response(status=status, body=body)
        return web.json_response(body, status=status)

    async def create(self) -> str | None:
        return await self.executor._create_from("busybox", "c", ContainerSpec(image="busybox"), None, ())


@pytest.fixture
async def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.delenv("DOCKER_TLS_VERIFY", raising=False)
    made, journal = Scene(), Journal(tmp_path / "journal")
    async with RawTestServer(made.answer) as server, asyncio.TaskGroup() as background:
        settings = AgentConfig(data_dir=tmp_path, engine=f"tcp://127.0.0.1:{server.port}", pull="missing")
        made.runtime = DockerRuntime(settings, lambda: "a")
        made.runtime._background = made.runtime.tags.background = background
        await made.runtime.engine.connect()
        entry = await journal.begin(an_assign(TASK))
        made.executor = DockerExecutor(made.runtime, entry.assign, entry, GpuPool())
        yield made
        await made.runtime.close()
    journal.close()


@pytest.mark.parametrize("status", [409, 500])
async def test_started_container_with_the_same_name_is_adopted(scene: Scene, status: int) -> None:
    scene.answers |= {"POST create": [(status, {"message": "no"})], "GET json": [container("exited")]}
    assert await scene.create() is None
    assert "DELETE containers" not in scene.calls


@pytest.mark.parametrize("found", [container("created"), MISSING], ids=["never started", "no container"])
async def test_refused_creation_is_repeated_once(scene: Scene, found: Answer) -> None:
    scene.answers |= {"POST create": [REFUSED, (201, {"Id": "new"})], "GET json": [found], "DELETE containers": [DONE]}
    assert await scene.create() == "new"
    assert [call for call in scene.calls if "GET" not in call] == ["POST create", "DELETE containers", "POST create"]
    scene.answers["POST create"] = [(500, {"message": "invalid mount"})]
    with pytest.raises(EngineError, match="invalid mount"):
        await scene.create()


@pytest.mark.parametrize(("is_podman", "timeout_s"), [(True, 0), (False, None)])
async def test_podman_is_told_to_remove_containers_without_a_grace_period(
    scene: Scene, is_podman: bool, timeout_s: int | None
) -> None:
    scene.runtime.image_source.is_podman = is_podman
    scene.answers["POST create"] = [(201, {"Id": "new"})]
    await scene.create()
    assert scene.bodies[0].get("StopTimeout") == timeout_s


async def test_a_network_gets_the_mtu_of_the_default_bridge(scene: Scene) -> None:
    options = {"com.docker.network.driver.mtu": "1400"}
    scene.answers |= {"GET networks": [(200, [{"Name": "bridge", "Options": options}])]}
    scene.answers |= {"POST networks": [(201, {"Id": "n"})]}
    await scene.runtime.objects.make_network("n", "bridge", LABELS)
    assert scene.bodies[-1]["Options"] == options


async def test_refusal_to_create_a_volume_or_network_counts_only_if_it_is_missing(scene: Scene) -> None:
    objects = scene.runtime.objects
    scene.answers |= {"POST volumes": [REFUSED], "GET volumes": [volumes(v=LABELS)]}
    scene.answers |= {"POST networks": [REFUSED], "GET networks": [(200, []), (200, [{"Name": "n"}])]}
    await objects.make_volume("v", "local", LABELS)
    await objects.make_network("n", "bridge", LABELS)
    with pytest.raises(EngineError):
        await objects.make_volume("other", "local", LABELS)
    with pytest.raises(EngineError):
        await objects.make_network("other", "bridge", LABELS)


async def test_refusal_to_remove_a_volume_counts_only_if_it_remains(scene: Scene) -> None:
    scene.answers |= {"GET networks": [(200, [])], "DELETE volumes": [REFUSED]}
    scene.answers["GET volumes"] = [volumes(v=LABELS), volumes()]
    await scene.runtime.release("r")
    scene.answers["GET volumes"] = [volumes(v=LABELS)]
    with pytest.raises(ExecutionError):
        await scene.runtime.release("r")


async def test_volume_that_matches_only_some_labels_is_not_removed(scene: Scene) -> None:
    scene.answers |= {"GET networks": [(200, [])], "GET volumes": [volumes(v=LABELS | {"pistage.run": "other"})]}
    await scene.runtime.release("r")
    assert "DELETE volumes" not in scene.calls


@pytest.mark.parametrize("found", [MISSING, container("removing")], ids=["gone", "removing"])
async def test_refusal_to_kill_or_remove_a_container_counts_only_if_it_keeps_running(
    scene: Scene, found: Answer
) -> None:
    engine = scene.runtime.engine
    scene.answers |= {"POST kill": [REFUSED], "DELETE containers": [REFUSED], "GET json": [found, found, MISSING]}
    await engine.kill("c", "SIGKILL")
    await engine.remove("c")
    scene.answers["GET json"] = [container("running")]
    with pytest.raises(EngineError):
        await engine.kill("c", "SIGKILL")
    with pytest.raises(EngineError):
        await engine.remove("c")


async def test_container_that_is_removed_during_its_inspection_is_missing(scene: Scene) -> None:
    scene.answers["GET json"] = [REFUSED, MISSING, REFUSED]
    assert await scene.runtime.engine.inspect("c") is None
    with pytest.raises(EngineError):
        await scene.runtime.engine.inspect("c")


async def test_container_that_is_removed_while_the_agent_reattaches_is_lost(scene: Scene) -> None:
    notebook: Any = scene.executor._notes
    notebook.is_inherited = True
    notebook.write("exec:1", "nonce")
    running = 200, {"Id": "c", "Path": supervisor.PATH, "State": {"Status": "running"}}
    scene.answers |= {"POST create": [REFUSED], "PUT archive": [REFUSED], "GET json": [running, running, MISSING]}
    with pytest.raises(ExecutionError, match="its container is gone") as caught:
        await scene.executor._shared_container(TASK.contexts[0]).start(StepCommand(key="1", script="true"))
    assert caught.value.failure is FailureClass.LOST
    assert "PUT archive" in scene.calls


async def test_failed_wait_takes_the_exit_code_from_the_state(scene: Scene) -> None:
    scene.answers["POST wait"] = [(200, {"StatusCode": -1, "Error": {"Message": "no"}})]
    scene.answers["GET json"] = [container("running", ExitCode=0), container("exited", ExitCode=3)]
    assert await scene.runtime.engine.wait("c") == 3


@pytest.mark.parametrize(
    ("code", "found", "reason"),
    [
        (137, MISSING, "was removed by something other than Pistage"),
        (143, container("removing"), "was removed by something other than Pistage"),
        (137, container("stopping"), "was removed by something other than Pistage"),
        (-1, container("exited", ExitCode=-1), "did not record an exit code"),
        (-1, container("exited", ExitCode=0, FinishedAt="0001-01-01T00:00:00Z"), "did not record an exit code"),
    ],
    ids=["removed", "removing", "stopping", "monitor killed", "power failure"],
)
async def test_command_without_an_exit_of_its_own_is_lost(scene: Scene, code: int, found: Answer, reason: str) -> None:
    scene.answers |= {"POST wait": [(200, {"StatusCode": code})], "GET json": [container("running"), found]}
    process: Any = await scene.executor._found("c", StepCommand(key="1", script="true", workdir="/"))
    with pytest.raises(ExecutionError, match=reason) as caught:
        await process._exit(await scene.runtime.engine.wait("c"))
    assert caught.value.failure is FailureClass.LOST


WHOLE = tar_of(a=b"1", b=b"2")
BROKEN = {
    "no body": DONE,
    "no entry": (200, bytes(1024)),
    "cut between files": (200, WHOLE[:1536]),
    "cut in a file": (200, tar_of(a=bytes(4000))[:3072]),
}


@pytest.mark.parametrize("first", [*BROKEN.values(), REFUSED, MISSING], ids=[*BROKEN, "500", "404"])
async def test_failed_download_of_outputs_or_variables_is_repeated(scene: Scene, first: Answer) -> None:
    scene.answers |= {"GET archive": [first, (200, WHOLE)] * 2, "GET json": [container("exited")]}
    assert await scene.executor.outputs(TASK.contexts[0]) == {"a": b"1", "b": b"2"}
    assert await scene.executor.variables(TASK.first_step()) == {"a": b"1", "b": b"2"}


@pytest.mark.parametrize(
    ("answer", "found"),
    [*((one, container("exited")) for one in BROKEN.values()), (MISSING, MISSING)],
    ids=[*BROKEN, "container removed"],
)
async def test_unreadable_outputs_are_lost_instead_of_empty(scene: Scene, answer: Answer, found: Answer) -> None:
    scene.answers |= {"GET archive": [answer], "GET json": [found]}
    with pytest.raises(ExecutionError) as caught:
        await scene.executor.outputs(TASK.contexts[0])
    assert caught.value.failure is FailureClass.LOST


@pytest.mark.parametrize("answer", [(200, tar_of()), MISSING], ids=["empty", "removed"])
async def test_empty_or_removed_directory_has_no_outputs(scene: Scene, answer: Answer) -> None:
    scene.answers |= {"GET archive": [answer], "GET json": [container("exited")]}
    assert await scene.executor.outputs(TASK.contexts[0]) == {}


async def test_uploaded_archive_ends_at_its_end_marker(scene: Scene) -> None:
    scene.answers["PUT archive"] = [DONE]
    await scene.runtime.engine.unpack("c", (archive := tar_of(zeros=bytes(2048))) + bytes(8192))
    assert scene.bodies == [archive]
