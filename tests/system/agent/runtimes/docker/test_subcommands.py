"""Tests commands and files on the channel of a real container, and the choice of the container for the workspace."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.docker.shared_container import SharedContainer
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.runtimes.supervisor.channel import SupervisorChannel
from pistage.background import running
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, FilesFrom
from pistage.core.plans.plan import Block, FailureClass, Resources, Step, Task
from pistage.core.plans.runtime_expressions import Output
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry, FileKind
from tests.support.agent.fake_master import FakeMaster, program, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.contexts import client_of, with_contexts
from tests.support.waiting import until

pytestmark = [pytest.mark.engine]

CHANNEL = """$(ps -o pid,args | awk '$3 == "channel" {print $1}')"""


@pytest.fixture(params=["engine", pytest.param("podman_engine", marks=pytest.mark.podman)])
def address(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture(autouse=True)
async def agent(address: str, start_agent: StartAgent) -> AsyncIterator[Any]:
    yield (agent := await start_agent("docker", engine=address, pull="never"))
    await nothing_left(address, agent.agent_id)


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    counts: Counter[str] = Counter()

    def count(name: str, call: Any) -> None:
        monkeypatch.setattr(Engine, name, lambda *given, **named: counts.update([name]) or call(*given, **named))

    for name in ("create", "create_exec", "unpack", "packed"):
        count(name, getattr(Engine, name))
    return counts


def job(*steps: Step, path: str = "out", **fields: object) -> Task:
    return task(
        script("true", id="9", user=steps[0].user),
        *steps,
        artifacts=(Artifact(name="out", paths=(path,)),),
        shares_workspace=True,
        **fields,
    )


async def bundle_of(master: FakeMaster, body: Task, **fields: object) -> str:
    end = await master.run(body, **fields)
    assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id))
    return master.artifacts_of(end.attempt_id)["out"].bundle


@pytest.mark.parametrize("user", [None, "1001"])
async def test_job_needs_one_container_one_exec_and_one_upload(
    master: FakeMaster, calls: Counter[str], user: str | None
) -> None:
    first = await bundle_of(master, job(script("mkdir -p out/real; ln -s real out/link; seq 2 >out/a", user=user)))
    steps = (
        script("cp ../../a .; mkdir /workspace/out", user=user, workdir="/workspace/in/link/new"),
        program('cp in/real/new/a out; echo 1 | tee "$PISTAGE_SUMMARY" "$PISTAGE_OUTPUTS/x"', id="2", user=user),
    )
    body = job(
        *steps, outputs=(Output(name="x", declared="{}"),), files=(FilesFrom(directory="in", task="a", artifact="out"),)
    )
    second = await bundle_of(master, body, files=(StoredFiles(directory="in", bundle=first),))
    assert master.files.contents(second) == {"a": b"1\n2\n"}
    assert calls == {"create": 2, "create_exec": 2, "unpack": 2}


async def test_leftover_processes_are_killed_before_artifacts_are_read(master: FakeMaster, calls: Counter[str]) -> None:
    loop = "sh -c 'while :; do echo >>out/$0; done'"
    text = f"mkdir out; {loop} a & setsid {loop} b >/dev/null 2>&1 & until [ -s out/a -a -s out/b ]; do :; done"
    assert set(master.files.contents(await bundle_of(master, job(script(text))))) == {"a", "b"}
    assert calls["create"] == 1


async def test_helper_reads_the_workspace_of_a_damaged_container(master: FakeMaster, calls: Counter[str]) -> None:
    bundle = await bundle_of(master, job(script("mkdir out; echo >out/a; rm -r /.pistage")))
    assert (master.files.contents(bundle), calls["create"]) == ({"a": b"\n"}, 2)


async def test_artifact_below_a_link_has_no_other_file_of_the_container(master: FakeMaster) -> None:
    steps = script("mkdir -m 700 /private; echo >/private/a"), script("ln -s /private out", id="2", user="1001")
    end = await master.run(job(*steps, path="out/a"))
    assert end.result.reason == "artifact out: no file was found at out/a in the workspace"


async def test_container_that_stopped_before_its_first_command_is_started_again(
    master: FakeMaster, agent: Any, address: str, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    started: asyncio.Queue[str] = asyncio.Queue()

    async def stall(shared: SharedContainer) -> None:
        started.put_nowait(await shared.started())
        await asyncio.Event().wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SharedContainer, "opened", stall)
        assign = await master.assign(job(script("echo >a", user="1001", workdir="/workspace/out")))
        container = await started.get()
        await stop_agent(agent)
    async with client_of(address) as client:
        await client.kill(container, "SIGKILL")
        await client.wait(container)
    await start_agent("docker", engine=address, pull="never")
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason


@pytest.mark.by_day("engine", "KILL")
@pytest.mark.parametrize("signal", ["KILL", "STOP"])
async def test_log_is_exact_after_the_channel_dies_or_hangs(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, signal: str
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.supervisor.channel._PING_S", 1.0)
    both = "seq 100000; seq 100000 >&2"
    end = await master.run(
        task(script(f"echo once >>ran; {both}; kill -{signal} {CHANNEL}; {both}"), script("cat ran", id="2"))
    )
    printed = b"".join(b"%d\n" % number for number in range(1, 100_001)) * 2
    assert master.stdout(end.attempt_id, "2") == b"once\n", end.result.reason
    assert (master.stdout(end.attempt_id), master.stderr(end.attempt_id)) == (printed, printed)


async def test_new_channel_waits_for_a_paused_container(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, address: str, calls: Counter[str]
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.supervisor.channel._PING_S", 0.5)
    run = SupervisorChannel.run
    monkeypatch.setattr(SupervisorChannel, "run", lambda channel, _: run(channel))  # the pause ends the first channel
    assign = await master.assign(task(script("echo on; until [ -e /go ]; do sleep 0.1; done"), script("true", id="2")))
    await master.until(lambda: bool(master.stdout(assign.attempt_id)))
    async with client_of(address) as client:
        name = f"pistage-{assign.attempt_id}-c1"
        assert "/.pistage/supervisor obey 1" in map(str.strip, await client.processes(name))
        await client.json("POST", f"containers/{name}/pause")
        await until(lambda: calls["create_exec"] > 2)
        await client.json("POST", f"containers/{name}/unpause")
        await client.detach_exec(await client.create_exec(name, {"Cmd": ["touch", "/go"], "AttachStdout": True}))
    assert (await master.finished(assign)).result.state is State.SUCCEEDED


@pytest.mark.by_day("engine")
async def test_more_steps_than_slots_run_at_once(master: FakeMaster, calls: Counter[str]) -> None:
    text = ": >$$; until set -- *; [ $# = 70 ]; do sleep 0.5; done"
    end = await master.run(
        task(Block(kind="parallel", children=tuple(script(text, id=str(at)) for at in range(1, 71))))
    )
    assert (end.result.state, calls["create_exec"]) == (State.SUCCEEDED, 2), end.result.reason


async def test_users_are_those_of_an_exec(master: FakeMaster, address: str) -> None:
    users = ("ada", "ada:crew", "1500", "1500:7", "2000", "root")
    setup = "echo ada:x:1500:1501::/home/ada:/bin/sh >>/etc/passwd; echo crew:x:1600:ada >>/etc/group"
    show = "id -u; id -g; id -G | xargs -n1 | sort -u; umask; grep -E 'CapEff|CapBnd|Seccomp:' /proc/self/status"
    steps = [script(show, id=str(at), user=user) for at, user in enumerate(users, 2)]
    last = script('echo "$HOME"; until [ -e /go ]; do sleep 0.1; done', id="9", user="ada")
    assign = await master.assign(task(script(setup), *steps, last, script("true", id="10", user="eve")))
    await master.until(lambda: bool(master.stdout(assign.attempt_id, "9")))
    expected = []
    async with client_of(address) as client:
        for user, text in (*((user, show) for user in users), ("0", "touch /go")):
            words = ("feed", "/dev/null", "sh", "-c", text)
            pipes, printed = await ShellExec.start(client, f"pistage-{assign.attempt_id}-c1", user, words=words), b""
            while data := await pipes.read():
                printed += data
            await pipes.close()
            expected.append(printed)
    result = (await master.finished(assign)).result
    assert [master.stdout(assign.attempt_id, step.id) for step in (*steps, last)] == [*expected[:-1], b"/home/ada\n"]
    assert (result.failure, result.exit_code) == (FailureClass.FAILURE, 125)
    assert "its image has no user or group eve" in result.reason


@pytest.mark.parametrize(("target", "directory"), [("/tmp", "in/link"), ("../..", "in/link/new/deep")])
async def test_artifact_is_not_unpacked_through_a_link(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, target: str, directory: str
) -> None:
    given = (StoredFiles(directory=directory, bundle=await bundle_of(master, job(script("mkdir out; echo >out/a")))),)
    prepare = DockerExecutor.prepare

    async def no_contents() -> AsyncIterator[bytes]:
        yield b""

    async def check_out_link(executor: DockerExecutor) -> None:
        await prepare(executor)
        link = BundleEntry(path="in/link", kind=FileKind.LINK, mode=0o777, mtime_ns=0, target=target)
        await (await executor.workspace()).write([link], no_contents())

    monkeypatch.setattr(DockerExecutor, "prepare", check_out_link)
    end = await master.run(job(script("echo >out")), files=given)
    assert "Not a directory" in end.result.reason


@pytest.mark.by_day("engine")
async def test_wrapper_that_a_stopped_channel_cannot_reap_has_ended(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.supervisor.channel._PING_S", 1.0)
    end = await master.run(job(script(f"kill -STOP {CHANNEL}; kill -9 $PPID; sleep 600")))
    assert end.result.exit_code == 137, end.result.reason


@pytest.mark.by_day("engine", "1001")
@pytest.mark.parametrize(("user", "memory_bytes"), [(None, None), ("1001", 32 << 20)])
async def test_single_step_with_files_needs_one_container(
    master: FakeMaster, calls: Counter[str], user: str | None, memory_bytes: int | None
) -> None:
    def lone(text: str) -> Task:
        body = task(script(text, user=user), artifacts=(Artifact(name="out", paths=("out",)),), shares_workspace=True)
        return with_contexts(body, resources=Resources(memory_bytes=memory_bytes, cpus_milli=500))

    first = await bundle_of(master, lone("mkdir out; head -c 70000000 /dev/zero >out/a"))
    text = "mkdir out; stat -c%s in/a >out/size; find / -xdev -name supervisor >out/snapshot || true"
    second = await bundle_of(master, lone(text), files=(StoredFiles(directory="in", bundle=first),))
    assert master.files.contents(second) == {"size": b"70000000\n", "snapshot": b""}
    assert calls == {"create": 2, "create_exec": 2, "unpack": 2}


@pytest.mark.by_day("engine")
async def test_channel_survives_error_output_and_a_start_that_blocks(master: FakeMaster, address: str) -> None:
    assign = await master.assign(job(script("echo on; until [ -e out ]; do sleep 0.1; done")))
    await master.until(lambda: bool(master.stdout(assign.attempt_id)))
    async with client_of(address) as client:
        text = "echo warning >&2; rm /etc/passwd; mkfifo /etc/passwd; exec /.pistage/supervisor channel"
        body = {"Cmd": ["sh", "-c", text], "AttachStdin": True, "AttachStdout": True, "AttachStderr": True}
        stream = await client.start_exec(await client.create_exec(f"pistage-{assign.attempt_id}-c1", body))
        channel = SupervisorChannel(ShellExec(stream, skips_errors=True), EOFError)
        async with running(channel.run()):
            channel.start(["/bin/true"], "ada")
            assert await channel.start(["/bin/true"]).started() == 0
            channel.start(["/bin/sh", "-c", "rm /etc/passwd; echo >/workspace/out"])
            await master.finished(assign)
    assert (await master.finished(assign)).result.state is State.SUCCEEDED


@pytest.mark.by_day("engine")
async def test_restarted_agent_kills_leftover_processes_before_it_reads_artifacts(
    master: FakeMaster, agent: Any, address: str, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    is_due = asyncio.Event()

    async def stall(*_: object) -> None:
        is_due.set()
        await asyncio.Event().wait()

    text = "mkdir out; echo >out/a; while :; do echo >>out/a; done &"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DockerExecutor, "retire", lambda *_: None)
        patch.setattr(DockerExecutor, "workspace", stall)
        assign = await master.assign(job(script(text)))
        await is_due.wait()
        await stop_agent(agent)
    await start_agent("docker", engine=address, pull="never")
    assert (await master.finished(assign)).result.reason == ""


async def test_single_script_logs_what_it_writes_to_process_1(master: FakeMaster, calls: Counter[str]) -> None:
    text = "echo >out; for fd in 1 2; do echo $fd >&$fd; seq 50000 >/proc/1/fd/$fd; echo end >&$fd; done; sleep 600 &"
    end = await master.run(task(script(text), artifacts=(Artifact(name="out", paths=("out",)),), shares_workspace=True))
    rest = b"".join(b"%d\n" % (at + 1) for at in range(50_000)) + b"end\n"
    assert (master.stdout(end.attempt_id), master.stderr(end.attempt_id)) == (b"1\n" + rest, b"2\n" + rest)
    assert (end.result.state, calls["create"]) == (State.SUCCEEDED, 1)


@pytest.mark.by_day("engine")
async def test_script_runs_once_in_a_container_that_an_older_agent_only_created(
    master: FakeMaster, agent: Any, address: str, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    is_created = asyncio.Event()

    async def stall(*_: object) -> None:
        is_created.set()
        await asyncio.Event().wait()

    step, artifacts = script("echo once >>out; cat out"), (Artifact(name="out", paths=("out",)),)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pistage.agent.runtimes.docker.executor.can_serve_workspace", lambda _: False)
        patch.setattr(Engine, "start", stall)
        assign = await master.assign(task(step, artifacts=artifacts, shares_workspace=True))
        await is_created.wait()
        await stop_agent(agent)
    await start_agent("docker", engine=address, pull="never")
    assert ((await master.finished(assign)).result.reason, master.stdout(assign.attempt_id)) == ("", b"once\n")
