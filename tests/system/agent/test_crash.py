"""Tests of agent crash recovery: a killed agent resumes its tasks from its data directory.

They use a real agent process and a fake master (the CI server). An attempt is one execution of a task; it is "lost" if
the infrastructure fails under it.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.core.commands import ArtifactStored, StepStarted
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, Cache
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import Block, FailureClass, Program, Step
from pistage.wire import Assign, Cancel, GapReason, StoredFiles
from tests.support import nightly
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, program, script, task
from tests.support.agent.fixtures import nothing_left
from tests.support.agent.runtimes.oci import (
    an_oci_process,
)
from tests.support.e2e.processes import until
from tests.support.e2e.script_packages import write_both
from tests.support.engine import remove_packages

#: A script that prints random bytes at about 1 MB/s, and numbered lines and finally the SHA-256 of those bytes on
#: stderr. It runs for longer than an agent takes to restart.
NOISY = """
i=0; while [ $i -lt 12 ]; do
  head -c 200000 /dev/urandom | tee -a /tmp/copy; echo "line $i" >&2; i=$((i+1)); sleep 0.5
done; head -c 40000 /dev/zero | tr '\\0' x | tee -a /tmp/copy; echo | tee -a /tmp/copy; echo end | tee -a /tmp/copy
sha256sum < /tmp/copy >&2
"""


def check_noise(master: FakeMaster, attempt_id: str, step: str = "1") -> None:
    *lines, digest = master.stderr(attempt_id, step).splitlines()
    assert lines == [b"line %d" % number for number in range(12)]
    assert digest.split()[0].decode() == hashlib.sha256(master.stdout(attempt_id, step)).hexdigest()
    master.check_output(attempt_id)


@asynccontextmanager
async def _on(engine: str, master: FakeMaster, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    settings = {"data_dir": tmp_path, "masters": [master.url], "engine": engine, "stop_grace": 5.0}
    with agent_process(settings) as process:
        process.start()
        yield process
        await nothing_left(engine, master.hellos[-1].info.id)


@pytest.fixture
async def docker(master: FakeMaster, tmp_path: Path, engine: str) -> AsyncIterator[AgentProcess]:
    async with _on(engine, master, tmp_path) as process:
        yield process


@pytest.fixture(params=["docker", *nightly.only("oci")])
async def lasting(
    request: pytest.FixtureRequest, master: FakeMaster, tmp_path: Path, engine: str
) -> AsyncIterator[AgentProcess]:
    """Yield an agent process for each runtime whose containers outlive the agent."""
    async with an_oci_process(master, tmp_path) if request.param == "oci" else _on(engine, master, tmp_path) as process:
        yield process


async def kill_and_start(master: FakeMaster, process: AgentProcess) -> None:
    process.kill()
    sessions = len(master.hellos)
    process.start()
    await master.until(lambda: len(master.hellos) > sessions and bool(master.sockets))


def started(master: FakeMaster, assign: Assign, step: str = "1") -> list[StepStarted]:
    own = [e for e in master.events if isinstance(e, StepStarted) and e.attempt_id == assign.attempt_id]
    return [event for event in own if event.step == step]


@pytest.mark.by_day(script, False)
@pytest.mark.engine
@pytest.mark.parametrize("made", [script, program])
@pytest.mark.parametrize("is_shared", [False, True], ids=["own process", "exec"])
async def test_restarted_agent_reattaches_to_a_container_without_log_loss(
    master: FakeMaster, lasting: AgentProcess, is_shared: bool, made: Callable[[str], Step]
) -> None:
    steps = [made(NOISY), *([script("echo after", id="2")] if is_shared else [])]
    assign = await master.assign(task(*steps))
    await master.until(lambda: b"line 3" in master.stderr(assign.attempt_id))
    await kill_and_start(master, lasting)
    assert [held.attempt_id for held in master.hellos[-1].held] == [assign.attempt_id]
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert len({event.container for event in started(master, assign)}) == 1
    check_noise(master, assign.attempt_id)


@pytest.mark.engine
@pytest.mark.parametrize("is_shared", [False, True], ids=["own process", "exec"])
async def test_container_that_exited_during_downtime_is_read_completely(
    master: FakeMaster, docker: AgentProcess, engine: str, is_shared: bool
) -> None:
    text = "echo begin; sleep 1; head -c 300000 /dev/urandom | tee /tmp/c; sha256sum </tmp/c >&2; exit 3"
    assign = await master.assign(task(script(text), *([script("true", id="2")] if is_shared else [])))
    await master.until(lambda: b"begin" in master.stdout(assign.attempt_id) and bool(started(master, assign)))
    docker.kill()
    if not is_shared:
        client = Engine(engine)
        await client.connect()
        await client.wait(started(master, assign)[0].container)
        await client.close()
    else:
        await asyncio.sleep(2)  # the end of an exec cannot be observed from outside the container
    sessions = len(master.hellos)
    docker.start()
    await master.until(lambda: len(master.hellos) > sessions)
    end = await master.finished(assign)
    assert end.result.exit_code == 3
    output = master.stdout(assign.attempt_id).removeprefix(b"begin\n")
    assert master.stderr(assign.attempt_id).split()[0].decode() == hashlib.sha256(output).hexdigest()
    master.check_output(assign.attempt_id)


@pytest.mark.engine
async def test_restarted_agent_runs_only_the_remaining_steps(master: FakeMaster, lasting: AgentProcess) -> None:
    steps = [
        script("echo one >> log"),
        Block(kind="parallel", children=(script("sleep 2; echo two >> log", id="2"), script("sleep 2", id="3"))),
        script("cat log", id="4"),
    ]
    assign = await master.assign(task(*steps))
    await master.until(lambda: bool(started(master, assign, "2") and started(master, assign, "3")))
    await kill_and_start(master, lasting)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(assign.attempt_id, "4") == b"one\ntwo\n"


@pytest.mark.engine
async def test_variables_set_by_steps_survive_an_agent_restart(master: FakeMaster, lasting: AgentProcess) -> None:
    steps = [
        script("echo one >$PISTAGE_ENV/BEFORE"),
        script("sleep 2; echo two >$PISTAGE_ENV/DURING", id="2", context="c2"),
        script("echo $BEFORE $DURING", id="3", context="c3"),
    ]
    assign = await master.assign(task(*steps, names_env=True))
    await master.until(lambda: bool(started(master, assign, "2")))
    await kill_and_start(master, lasting)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(assign.attempt_id, "3") == b"one two\n"


@pytest.mark.engine
async def test_an_agent_killed_repeatedly_runs_each_step_once(master: FakeMaster, lasting: AgentProcess) -> None:
    steps = [script("echo x >> log; sleep 0.3", id=str(number)) for number in range(1, 9)]
    assign = await master.assign(task(*steps, script("wc -l < log", id="9")))
    for number in (1, 3, 5, 7):
        await master.until(lambda number=number: bool(started(master, assign, str(number))))
        await kill_and_start(master, lasting)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(assign.attempt_id, "9").strip() == b"8"


@pytest.mark.engine
async def test_restarted_agent_silently_removes_an_attempt_that_the_masters_abandoned(
    master: FakeMaster, docker: AgentProcess
) -> None:
    assign = await master.assign(task(script("echo on; sleep 100")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id) and bool(started(master, assign)))
    docker.kill()
    master.unwanted.add(assign.attempt_id)
    master.live_runs.clear()
    events, sessions = len(master.events), len(master.hellos)
    docker.start()
    await master.until(lambda: len(master.hellos) > sessions)
    await nothing_left(docker._settings["engine"], master.hellos[-1].info.id)  # type: ignore[arg-type]
    assert len(master.events) == events


@pytest.mark.engine
async def test_cancel_stops_a_step_started_before_the_restart(master: FakeMaster, lasting: AgentProcess) -> None:
    text = "trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.1; done"
    assign = await master.assign(task(script(text), script("true", id="2")))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    await kill_and_start(master, lasting)
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    end = await master.finished(assign)
    assert end.result.state is State.CANCELLED
    assert master.stdout(assign.attempt_id) == b"on\nbye\n"


@pytest.mark.engine
async def test_step_timeout_includes_agent_downtime(master: FakeMaster, lasting: AgentProcess) -> None:
    assign = await master.assign(task(script("echo on; sleep 100", timeout_s=2.0)))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    await kill_and_start(master, lasting)
    end = await master.finished(assign, timeout_s=60)
    assert end.result.failure is FailureClass.TIMEOUT


@pytest.mark.engine
async def test_containers_survive_a_graceful_agent_restart(master: FakeMaster, lasting: AgentProcess) -> None:
    assign = await master.assign(task(script(NOISY)))
    await master.until(lambda: b"line 2" in master.stderr(assign.attempt_id))
    lasting.stop()
    lasting.start()
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED
    check_noise(master, assign.attempt_id)


@pytest.mark.parametrize("runtime", ["sandbox", "host"])
async def test_processes_that_died_with_the_agent_are_reported_lost(
    master: FakeMaster, tmp_path: Path, runtime: str
) -> None:
    settings: dict[str, object] = {
        "data_dir": tmp_path / "agent",
        "masters": [master.url],
        "runtime": runtime,
        "ignore_images": True,
        "allow_host_runtime": True,
    }
    beat = tmp_path / "beat"
    beat.touch()
    text = f"echo on; while :; do date +%s%N > {beat if runtime == 'host' else 'beat'}; sleep 0.05; done"
    with agent_process(settings) as process:
        process.start()
        assign = await master.assign(task(script(text)))
        await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
        await kill_and_start(master, process)
        end = await master.finished(assign)
        assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST)
        assert "the agent was restarted" in end.result.reason
        assert master.gaps(assign.attempt_id) == [(GapReason.ENGINE, len("on\n"), 0)]
        last = beat.read_bytes()
        await asyncio.sleep(0.3)  # long enough for a surviving process to write again
        assert beat.read_bytes() == last
    assert list((tmp_path / "agent" / "workspaces").iterdir()) == []


@pytest.mark.engine
@pytest.mark.parametrize("is_shared", [False, True], ids=["own process", "exec"])
async def test_step_runs_once_if_the_agent_is_killed_during_its_start(
    master: FakeMaster, lasting: AgentProcess, is_shared: bool
) -> None:
    await master.until(lambda: bool(master.sockets))
    moments = nightly.seeds(3, 8)
    for number in range(moments):
        assign = await master.assign(task(script("echo once"), *([script("true", id="2")] if is_shared else [])))
        await asyncio.sleep(number * 0.32 / moments)  # varies the moment of the kill
        master.live_runs = [assign.run_id]
        journalled = master.heard_of(assign)
        await kill_and_start(master, lasting)
        if not journalled and not any(held.attempt_id == assign.attempt_id for held in master.hellos[-1].held):
            await master.send(assign)
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED, end.result.reason
        assert master.stdout(assign.attempt_id) == b"once\n"
        master.check_output(assign.attempt_id)


async def installers(client: Engine, assign: Assign) -> list[str]:
    """Return the IDs of the attempt's running containers."""
    found = await client.listed("containers", [f"pistage.attempt={assign.attempt_id}"])
    return [container["Id"] for container in found if container["State"] == "running"]


@pytest.mark.engine
async def test_interrupted_requirements_install_is_redone(master: FakeMaster, tmp_path: Path, engine: str) -> None:
    wheels = write_both(tmp_path / "wheels")
    settings = {
        "data_dir": tmp_path / "agent",
        "masters": [master.url],
        "engine": engine,
        "stop_grace": 1.0,
        "languages": {"python": {"packages": str(wheels)}},
    }
    # The first installation leaves an incomplete file behind and hangs.
    slow = "import os, sys, time\nif sys.argv[1] == '-m' and not os.path.exists('/pistage/index/again'):\n"
    slow += "    open('/pistage/packages/greeting.py', 'w').write('half')\n    time.sleep(600)\n"
    slow += "os.execv('/usr/bin/python3', ['python3', *sys.argv[1:]])"
    made = Program(
        language="python",
        text="import greeting; print(greeting.greet('x'))",
        ending=".py",
        command=("python3", "-c", slow),
        requirements=("greeting==1.0.0",),
        installer=Installer.PIP,
    )
    one = task(Step(id="1", name="1", context="c1", program=made), image="python:3.12-slim")
    client = Engine(engine)
    await client.connect()
    with agent_process(settings) as process:
        process.start()
        assign = await master.assign(one)
        await master.until(lambda: master.heard_of(assign))
        await until(lambda: installers(client, assign))
        process.kill()
        (wheels / "again").touch()
        process.start()
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED, end.result.reason
        assert master.stdout(end.attempt_id) == b"hello x from 1.0.0\n"
        await nothing_left(engine, master.hellos[-1].info.id)
    await client.close()
    await remove_packages(engine, master.hellos[-1].info.id)


@pytest.mark.engine
async def test_interrupted_artifact_upload_completes_after_a_restart(master: FakeMaster, lasting: AgentProcess) -> None:
    master.files.is_full = True
    kept = Artifact(name="file", paths=("file",))
    steps = [script("date +%N >>file", cache=Cache(paths=("/tmp/x",), key="x")), script("true", id="2", context="c2")]
    assign = await master.assign(task(*steps, artifacts=(kept,), shares_workspace=True))
    await master.until(lambda: master.files.calls["put"] > 0)
    await kill_and_start(master, lasting)
    master.files.is_full = False
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    stored = [event for event in master.events if isinstance(event, ArtifactStored)]
    assert [master.files.contents(event.bundle)["file"].count(b"\n") for event in stored] == [1]


@pytest.mark.engine
@pytest.mark.parametrize("spans_task", [False, True])
async def test_interrupted_cache_save_completes_after_a_restart(
    master: FakeMaster, lasting: AgentProcess, spans_task: bool
) -> None:
    master.files.is_full = True
    cache = Cache(paths=("file",), key="k", spans_task=spans_task)
    assign = await master.assign(task(script("echo ran >>file", cache=cache)))
    await master.until(lambda: master.files.calls["put"] > 0)
    lasting.kill()
    master.files.is_full = False
    lasting.start()
    end = await master.finished(assign)
    assert (end.result.state, end.notes) == (State.SUCCEEDED, ())
    assert [master.files.contents(one) for one in master.files.caches.values()] == [{"workspace/file": b"ran\n"}]


@pytest.mark.engine
async def test_interrupted_download_completes_before_the_first_step(
    master: FakeMaster, lasting: AgentProcess, tmp_path: Path
) -> None:
    kept = Artifact(name="file", paths=("dir",))
    text = "mkdir dir; head -c 9000000 /dev/zero >dir/large; echo text >dir/small"
    first = await master.run(task(script(text), artifacts=(kept,), shares_workspace=True))
    bundle = master.artifacts_of(first.attempt_id)["file"].bundle
    root, _ = master.files.read(bundle)
    away = {block.name: master.files.blocks.pop(block.name) for block in root.contents[1:]}
    for name in away:  # the agent has kept what it uploaded
        for copy in (tmp_path / "files" / name, tmp_path / "agent/files" / name):
            copy.unlink(missing_ok=True)
    master.files.is_silent = True
    assign = await master.assign(
        task(script("cat in/small; wc -c <in/large"), shares_workspace=True),
        files=(StoredFiles(directory="in", bundle=bundle),),
    )
    await master.until(lambda: master.files.calls["get"] > len(away))
    await kill_and_start(master, lasting)
    master.files.blocks |= away
    master.files.is_silent = False
    end = await master.finished(assign)
    assert master.stdout(end.attempt_id) == b"text\n9000000\n"
