"""Tests of the `sandbox` runtime, which runs steps as host processes in Linux namespaces, without images.

They cover isolation from the host, volumes, cleanup and unsupported features, with both bubblewrap and unshare.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.agent.runtimes.process import sandbox as sandbox_module
from pistage.agent.runtimes.process.child import PATH
from pistage.agent.runtimes.process.namespaces import SandboxMounts, Wrapper, bubblewrapped, unshared
from pistage.agent.runtimes.process.sandbox import find_wrapper, wrapper_problem
from pistage.agent.service import AgentService
from pistage.core.model import State
from pistage.core.plans.plan import Compat, FailureClass, Mount, Resources, Service, Step, Volume
from pistage.errors import PistageError
from pistage.wire import Cancel, Release, ShellTerminal, new_id
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.volumes import check_that_used_volumes_must_exist
from tests.support.cases import each
from tests.support.waiting import until

pytestmark = pytest.mark.sandbox


@pytest.fixture(params=[bubblewrapped, unshared], ids=["bubblewrap", "unshare"])
async def wrapper(request: pytest.FixtureRequest, tmp_path: Path) -> Wrapper:
    chosen: Wrapper = request.param
    if (complaint := await wrapper_problem(chosen, tmp_path / "probing")) is not None:
        pytest.skip(complaint)
    return chosen


@pytest.fixture
async def agent(
    wrapper: Wrapper, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[AgentService]:
    async def found(root: Path) -> Wrapper:
        return wrapper

    monkeypatch.setattr(sandbox_module, "find_wrapper", found)
    yield await start_agent("sandbox")


@pytest.mark.usefixtures("agent")
@each(
    ("text", "said"),
    [
        ("touch /usr/x || touch /etc/x || touch /x", b""),
        ("ls /root /home /var /sys 2>/dev/null", b""),
        ("cat /etc/shadow", b""),
        ("echo core > /proc/sys/kernel/core_pattern", b""),
        ("cat /proc/1/environ | tr '\\0' '\\n' | grep SECRET", b""),
        ("awk 'NR > 2 && !/lo:/' /proc/net/dev | grep .", b""),
        ("grep -v 0000000000000000 /proc/self/status | grep Cap", b""),
        ("kill -9 1 $(($$ + 100000)) 2>/dev/null; ls /proc | grep -c '^[0-9]*$' | grep -v '^[1-9]$'", b""),
    ],
)
async def test_a_sandbox_cannot_reach_the_host(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, text: str, said: bytes
) -> None:
    monkeypatch.setenv("SECRET", "of the agent")
    end = await master.run(task(script(text)))
    assert end.result.state is State.FAILED
    assert master.stdout(end.attempt_id) == said


@pytest.mark.usefixtures("agent")
async def test_a_sandbox_sees_the_hosts_programs(master: FakeMaster) -> None:
    end = await master.run(task(script("ls /usr/bin/env; test -c /dev/null; echo > /dev/null; echo $HOME; pwd")))
    assert master.stdout(end.attempt_id) == b"/usr/bin/env\n/workspace\n/workspace\n"


@pytest.mark.usefixtures("agent")
async def test_step_variables_affect_only_the_command(master: FakeMaster, tmp_path: Path) -> None:
    env = {"PATH": "/nowhere", "spring.datasource.url": "x y", "V0": "", "LD_DEBUG": "files"}
    env["LD_DEBUG_OUTPUT"] = str(tmp_path / "loaded")  # only a program outside the sandbox could write there
    step = Step(id="1", name="1", context="c1", entrypoint=("/usr/bin/env",), env=env, workdir="/workspace/new")
    end = await master.run(task(step))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    printed = master.stdout(end.attempt_id).decode().splitlines()
    assert {f"{name}={value}" for name, value in env.items()} <= set(printed)
    assert not list(tmp_path.glob("loaded*"))


@pytest.mark.usefixtures("agent")
async def test_volume_is_a_directory_shared_within_a_run(master: FakeMaster, tmp_path: Path) -> None:
    mount = Mount(kind="volume", source="data", target="/data/here")
    run = {"run_id": new_id(), "volumes": (Volume(name="data"),)}
    first = with_contexts(task(script("echo kept > /data/here/file")), mounts=(mount,))
    assert (await master.run(first, **run)).result.state is State.SUCCEEDED
    read = Mount(kind="volume", source="data", target="/d", is_read_only=True)
    end = await master.run(with_contexts(task(script("cat /d/file; ! touch /d/x")), mounts=(read,)), **run)
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    assert master.stdout(end.attempt_id) == b"kept\n"
    volumes = tmp_path / "agent" / "workspaces" / "volumes"
    assert [directory.name for directory in volumes.iterdir()] == [run["run_id"]]
    await master.send(Release(run_id=str(run["run_id"])))
    await until(lambda: not list(volumes.iterdir()))


async def test_host_directory_is_mounted_only_if_listed_exactly(
    wrapper: Wrapper, master: FakeMaster, start_agent: StartAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def found(root: Path) -> Wrapper:
        return wrapper

    monkeypatch.setattr(sandbox_module, "find_wrapper", found)
    mine = tmp_path / "mine"
    (mine / "below").mkdir(parents=True)
    (mine / "file").write_text("mine\n")
    await start_agent("sandbox", bind_paths=(str(mine), str(mine / "file")))
    mounts = (
        Mount(kind="bind", source=str(mine), target="/src"),
        Mount(kind="bind", source=str(mine / "file"), target="/etc/one/file", is_read_only=True),
    )
    code = "cat /src/file /etc/one/file; echo new >/src/made; ! { echo x >/etc/one/file; } 2>/dev/null"
    end = await master.run(with_contexts(task(script(code)), mounts=mounts))
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    assert (master.stdout(end.attempt_id), (mine / "made").read_text()) == (b"mine\nmine\n", "new\n")
    below = Mount(kind="bind", source=str(mine / "below"), target="/src")
    end = await master.run(with_contexts(task(script("true")), mounts=(below,)))
    assert end.result.failure is FailureClass.REFUSED and "list just that directory" in end.result.reason


VOLUME = {"volumes": (Volume(name="data"),)}
WRITES = with_contexts(
    task(script("echo on; while :; do echo >> /data/file; sleep 0.02; done")),
    mounts=(Mount(kind="volume", source="data", target="/data"),),
)


@pytest.mark.usefixtures("agent")
async def test_volume_is_removed_after_the_last_attempt_of_a_finished_run(master: FakeMaster, tmp_path: Path) -> None:
    assign = await master.assign(WRITES, **VOLUME)
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    volume = tmp_path / "agent" / "workspaces" / "volumes" / assign.run_id
    await master.send(Release(run_id=assign.run_id))
    await master.run(task(script("true")))
    assert (volume / "0" / "file").exists()
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="it is over"))
    await until(lambda: not volume.exists())


@pytest.mark.usefixtures("agent")
async def test_volume_is_removed_if_its_run_finished_while_disconnected(master: FakeMaster, tmp_path: Path) -> None:
    assign = await master.assign(WRITES, **VOLUME)
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    master.unwanted.add(assign.attempt_id)
    master.live_runs.clear()
    await master.hang_up()
    await until(lambda: not (tmp_path / "agent" / "workspaces" / "volumes" / assign.run_id).exists())


@pytest.mark.usefixtures("agent")
async def test_internal_error_in_cleanup_does_not_stop_the_agent(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def faulty(*_: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(sandbox_module.SandboxRuntime, "release", faulty)
    end = await master.run(task(script("true")))
    await master.send(Release(run_id=end.attempt_id))
    await until(lambda: "may have left something behind" in caplog.text)
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


@pytest.mark.usefixtures("agent")
async def test_workspace_is_removed_despite_odd_modes_and_names(master: FakeMaster, tmp_path: Path) -> None:
    text = (
        "mkdir -p a/b 'odd\nname'; echo x > a/b/file; ln -s /etc link; mkfifo pipe; ln -s .. up; chmod 000 a/b; "
        "chmod 500 a; chmod 000 'odd\nname'; touch -- -rf"
    )
    end = await master.run(task(script(text)))
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    await master.run(task(script("true")))  # the first workspace is removed before this task is acknowledged
    left = [path.name for path in (tmp_path / "agent" / "workspaces").iterdir() if path.name == end.attempt_id]
    assert left == []


#: A script for a private mount namespace that mounts a disk below a directory visible to sandboxes.
MOUNTS = """
mount -t tmpfs above /opt && mkdir /opt/disk && mount -t tmpfs disk /opt/disk || exit 3
exec "$@"
"""


@pytest.mark.root
@pytest.mark.parametrize("name", ["plain", "with blank"])
async def test_disks_mounted_below_visible_directories_are_read_only_too(
    wrapper: Wrapper, tmp_path: Path, name: str
) -> None:
    room = tmp_path / name
    for part in ("workspace", "tmp"):
        (room / part).mkdir(parents=True)
    words = wrapper(SandboxMounts(directory=room), ["/bin/sh", "-c", "test -d /opt/disk && ! touch /opt/disk/x"])
    own = ["unshare", "--mount", "--propagation", "private", "/bin/sh", "-c", MOUNTS, "sh", *words]
    process = await asyncio.create_subprocess_exec(*own, env={"PATH": PATH}, stderr=asyncio.subprocess.PIPE)
    _, said = await process.communicate()
    assert process.returncode == 0, said
    assert b"Read-only" in said


@pytest.mark.parametrize(
    ("changes", "context", "word"),
    [
        ({"services": (Service(name="db", image="x"),)}, {}, "services need containers"),
        ({}, {"resources": Resources(gpus=1)}, "GPUs"),
        ({}, {"mounts": (Mount(kind="bind", source="/etc", target="/e"),)}, "list just that directory in bind_paths"),
    ],
)
async def test_unsupported_features_are_rejected_by_name(
    master: FakeMaster, start_agent: StartAgent, changes: dict[str, object], context: dict[str, object], word: str
) -> None:
    await start_agent("sandbox")
    end = await master.run(with_contexts(task(script("true"), **changes), **context))
    assert end.result.failure is FailureClass.REFUSED
    assert word in end.result.reason


async def test_user_is_rejected_unless_it_is_that_of_an_imported_job(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("sandbox")
    refused = await master.run(task(script("true", user="1001")))
    assert refused.result.failure is FailureClass.REFUSED and "`user` needs containers" in refused.result.reason
    imported = await master.run(task(script("true", user="1001", compat=Compat.GITHUB)))
    assert imported.result.state is State.SUCCEEDED, imported.result.reason


async def test_image_is_rejected_unless_images_are_ignored(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("sandbox", ignore_images=False)
    end = await master.run(task(script("true")))
    assert end.result.failure is FailureClass.REFUSED
    assert "cannot run busybox" in end.result.reason


async def test_ignored_images_are_reported_in_a_note(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("sandbox")
    await master.run(task(script("true")))
    assert "images are ignored" in master.events[0].notes[0]  # type: ignore[union-attr]


async def test_a_missing_sandbox_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with pytest.raises(PistageError, match="bwrap is not installed; unshare is not installed"):
        await find_wrapper(tmp_path)


@pytest.mark.usefixtures("agent")
async def test_debug_shell_has_a_terminal_inside_the_sandbox(master: FakeMaster) -> None:
    assign = await master.assign(task(script("sleep 1000")))
    text = "stty size </dev/tty; test -w /usr || test -e /home || echo closed"
    async with master.shell(assign, "sh", "-c", text, terminal=ShellTerminal(rows=3, columns=9, name="dumb")) as shell:
        assert await shell.communicate() == (b"3 9\r\nclosed\r\n", b"")


@pytest.mark.usefixtures("agent")
async def test_volume_of_an_earlier_task_must_exist(master: FakeMaster) -> None:
    await check_that_used_volumes_must_exist(master)
