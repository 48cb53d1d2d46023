"""Tests of how an agent copes when the Docker daemon (the "engine") is killed while a step runs.

They start private daemons, so other tests are unaffected. An attempt (one execution of a task) is "lost" if the
infrastructure fails under it, and a gap marks missing log output.
"""

import asyncio
import hashlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pistage.agent.runtimes.docker import main_process
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.core.commands import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass
from pistage.wire import Assign, GapReason
from tests.support import nightly
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.e2e.fleets import the_engine
from tests.support.e2e.own_engine import OwnEngine
from tests.support.paths import ROOT

ENGINE = ROOT / "scripts" / "engine"

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture
def own_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("e")
    run_script("start", directory)
    try:
        run_script("images", directory, "busybox:latest")
        yield directory
    finally:
        run_script("stop", directory)
        run_script("remove", directory)


def run_script(verb: str, directory: Path, *words: str) -> None:
    subprocess.run([ENGINE, verb, directory, *words], check=True, capture_output=True)


async def engine_script(verb: str, directory: Path) -> None:
    process = await asyncio.create_subprocess_exec(ENGINE, verb, directory, stdout=asyncio.subprocess.DEVNULL)
    assert await process.wait() == 0


def kill_engine(directory: Path) -> None:
    os.kill(int((directory / "pid").read_text()), signal.SIGKILL)


@pytest.mark.parametrize("is_shared", [False, True], ids=["own process", "exec"])
async def test_engine_restart_marks_the_attempt_lost_but_later_tasks_run(
    master: FakeMaster, start_agent: StartAgent, own_engine: Path, is_shared: bool
) -> None:
    agent = await start_agent("docker", engine=f"unix://{own_engine}/docker.sock")
    steps = [script("echo on; sleep 100"), *([script("true", id="2")] if is_shared else [])]
    assign = await master.assign(task(*steps))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    kill_engine(own_engine)
    await engine_script("start", own_engine)
    end = await master.finished(assign)
    assert (end.result.state, end.result.failure) == (State.LOST, FailureClass.LOST), end.result.reason
    while True:  # like a real master, wait until the agent stops rejecting tasks
        after = await master.run(task(script("echo after")))
        if not after.result.reason.startswith("no engine answers"):
            break
    assert after.result.state is State.SUCCEEDED, after.result.reason
    await nothing_left(f"unix://{own_engine}/docker.sock", agent.agent_id)


async def test_attempt_is_lost_if_the_engine_does_not_recover(
    master: FakeMaster, start_agent: StartAgent, own_engine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main_process, "ENGINE_RETURN_S", 2.0)
    await start_agent("docker", engine=f"unix://{own_engine}/docker.sock")
    assign = await master.assign(task(script("echo on; sleep 100")))
    await master.until(lambda: master.heard(StepStarted))
    kill_engine(own_engine)
    end = await master.finished(assign)
    assert end.result.state is State.LOST
    assert "the engine became unreachable and did not recover within 2 s" in end.result.reason
    await engine_script("start", own_engine)


async def test_agent_rejects_tasks_while_the_engine_is_down(
    master: FakeMaster, start_agent: StartAgent, own_engine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master.lease_s = 24.0  # the agent checks its engine at each heartbeat
    monkeypatch.setattr(main_process, "ENGINE_RETURN_S", 300.0)
    agent = await start_agent("docker", engine=f"unix://{own_engine}/docker.sock")
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED
    with monkeypatch.context() as patched:
        patched.setattr(DockerRuntime, "trouble", "")  # the agent has not noticed the outage yet
        kill_engine(own_engine)
        assert isinstance(agent._runtime, DockerRuntime)
        engine = agent._runtime.engine
        await master.until(lambda: engine.is_away)
        assign = await master.assign(task(script("echo on")))
        await master.until(lambda: master.heard_of(assign))
    await master.until(lambda: master.is_left)
    refused = await master.run(task(script("true")))
    assert refused.result.state is State.LOST and "no engine answers" in refused.result.reason
    await engine_script("start", own_engine)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(assign.attempt_id) == b"on\n"
    await master.until(lambda: len(master.hellos) > 1 and not master.hellos[-1].is_leaving)
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


async def test_agent_started_without_an_engine_reports_it_and_waits(
    master: FakeMaster,
    start_agent: StartAgent,
    engine: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("pistage.agent.service._OPENING_S", 0.1)
    socket = tmp_path / "docker.sock"
    await start_agent("docker", engine=f"unix://{socket}")
    (hello,) = master.hellos
    assert (hello.is_leaving, hello.refusal) == (True, f"no engine answers at unix://{socket}")
    assert hello.info.capacity.slots > 0
    assert (await master.run(task(script("true")))).result.reason == hello.refusal
    socket.symlink_to(engine.removeprefix("unix://"))
    await master.until(lambda: len(master.hellos) > 1)
    assert (master.hellos[-1].is_leaving, master.hellos[-1].refusal) == (False, "")
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED
    said = [record.getMessage() for record in caplog.records if "install Docker" in record.getMessage()]
    assert len(said) == 1


# --- containers that survive the engine (live restore) ---

#: Text without a newline reaches no log until the newline does, and fast output fills every buffer on the way. The
#: engine may take longer to restart than the whole loop, so the loop waits for the test halfway and near the end.
LOOP = """i=0; while [ $i -lt 45 ]; do i=$((i+1)); {}; echo tick $i >&2; sleep 0.1
case $i in 20|40) until [ -e /go$i ]; do sleep 0.1; done;; esac; done"""
SLOW = LOOP.format("printf 'word %d, ' $i")
FAST = LOOP.format("seq $((i*5000)) $((i*5000+4999))")
PRINTED = {
    SLOW: "".join(f"word {number}, " for number in range(1, 46)).encode(),
    FAST: "".join(f"{number}\n" for number in range(5_000, 230_000)).encode(),
}
TICKS = b"".join(b"tick %d\n" % number for number in range(1, 46))


@pytest.fixture(scope="module")
def live_engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[OwnEngine]]:
    """Yield a list for the shared live-restore engine, which the first test that needs it starts."""
    started: list[OwnEngine] = []
    yield started
    for engine in started:
        asyncio.run(engine.remove())


@pytest.fixture
async def live_engine(live_engines: list[OwnEngine], tmp_path_factory: pytest.TempPathFactory) -> OwnEngine:
    if not live_engines:
        live_engines.append(OwnEngine(tmp_path_factory.mktemp("e"), "--live-restore"))
        await live_engines[0].start()
    else:
        await live_engines[0].again()
    return live_engines[0]


async def let_go(engine: OwnEngine, assign: Assign, *places: int) -> None:
    """Let the step continue past the given waiting points."""
    async with the_engine(engine.socket) as client:
        (container,) = await client.containers(f"pistage.attempt={assign.attempt_id}")
        for place in places:
            await client.touch(container["Id"], f"/go{place}")


def check_gaps(master: FakeMaster, attempt_id: str, printed: bytes, absences: int) -> None:
    """Assert that the logs between gaps are exact and in order, and that a gap omits at most the bytes in transit."""
    (event,) = master.steps_of(attempt_id).values()
    for number, truth, end in ((1, printed, event.stdout), (2, TICKS, event.stderr)):
        stream = master.store.streams[attempt_id, "1", number]
        assert {(reason, length) for reason, _, length in stream.gaps} == {(GapReason.ENGINE, 0)}
        assert len(stream.gaps) == absences or len({at for _, at, _ in stream.gaps}) == len(stream.gaps) < absences
        pieces, at = [data for _, data in stream.pieces()], 0
        for data in pieces:
            found = truth.find(data, at)
            assert at <= found < at + 200_000, (found, at, data[:80])
            at = found + len(data)
        assert truth.startswith(pieces[0]) and at == len(truth)
        assert end is not None
        assert (end.length, end.sha256) == (stream.end, hashlib.sha256(stream.kept).hexdigest())


PACES = [pytest.param(SLOW, id="slow"), *nightly.only(pytest.param(FAST, id="fast"))]


@pytest.mark.parametrize("text", PACES)
async def test_engine_outage_leaves_a_gap_in_otherwise_exact_logs(
    master: FakeMaster, start_agent: StartAgent, live_engine: OwnEngine, text: str
) -> None:
    agent = await start_agent("docker", engine=f"unix://{live_engine.socket}")
    assign = await master.assign(task(script(text)))
    for absences, place in ((1, 20), (2, 40)):
        before = len(master.stderr(assign.attempt_id))
        await master.until(lambda before=before: len(master.stderr(assign.attempt_id)) > before + 50)
        live_engine.kill()
        await live_engine.again()
        await let_go(live_engine, assign, place)
        await master.until(lambda absences=absences: len(master.gaps(assign.attempt_id, stream=2)) >= absences)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    check_gaps(master, assign.attempt_id, PRINTED[text], 2)
    await nothing_left(f"unix://{live_engine.socket}", agent.agent_id)


@pytest.mark.parametrize("text", PACES)
async def test_restarted_agent_reports_the_gap_of_an_earlier_outage(
    master: FakeMaster, live_engine: OwnEngine, tmp_path: Path, text: str
) -> None:
    address = f"unix://{live_engine.socket}"
    settings = {"data_dir": tmp_path, "masters": [master.url], "engine": address, "stop_grace": 1.0}
    with agent_process(settings) as process:
        process.start()
        assign = await master.assign(task(script(text)))
        await master.until(lambda: len(master.stderr(assign.attempt_id)) > 50)
        live_engine.kill()
        journal = tmp_path / "journal"
        async with asyncio.timeout(300):
            while not any(b"absences:" in file.read_bytes() for file in journal.iterdir()):  # noqa: ASYNC110
                await asyncio.sleep(0.02)  # another process writes the journal
        process.kill()
        await live_engine.again()
        await let_go(live_engine, assign, 20, 40)
        process.start()
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED, end.result.reason
        check_gaps(master, assign.attempt_id, PRINTED[text], 1)
        await nothing_left(address, master.hellos[-1].info.id)


@pytest.mark.parametrize("user", ["1000", *nightly.only(None)])
async def test_shared_container_loses_no_logs_in_an_engine_outage(
    master: FakeMaster, start_agent: StartAgent, live_engine: OwnEngine, user: str | None
) -> None:
    agent = await start_agent("docker", engine=f"unix://{live_engine.socket}")
    assign = await master.assign(task(script(FAST, user=user), script("true", id="2")))
    for place in (20, 40):
        before = len(master.stderr(assign.attempt_id))
        await master.until(lambda before=before: len(master.stderr(assign.attempt_id)) > before + 50)
        live_engine.kill()
        await live_engine.again()
        await let_go(live_engine, assign, place)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(assign.attempt_id) == PRINTED[FAST]
    assert master.stderr(assign.attempt_id) == TICKS
    assert not master.gaps(assign.attempt_id)
    await nothing_left(f"unix://{live_engine.socket}", agent.agent_id)


async def test_wrapper_shell_adds_nothing_to_the_log_of_a_killed_command(
    master: FakeMaster, start_agent: StartAgent, live_engine: OwnEngine
) -> None:
    await start_agent("docker", engine=f"unix://{live_engine.socket}")
    end = await master.run(task(script("echo mine >&2; kill -9 $$"), script("true", id="2")))
    assert end.result.exit_code == 137
    assert master.stderr(end.attempt_id) == b"mine\n"
