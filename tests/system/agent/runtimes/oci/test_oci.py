"""Tests of the `oci` runtime, which runs containers with runc and needs no Docker daemon.

They use real containers, and cover isolation, privileges, mounts, and cleanup after crashes.
"""

import asyncio
import hashlib
import os
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.agent.runtimes.oci import runc
from pistage.agent.runtimes.oci.runtime import OciRuntime
from pistage.agent.runtimes.oci.tools import call_tool, find_programs
from pistage.agent.service import AgentService
from pistage.config.services import AgentConfig
from pistage.core.commands import StepStarted
from pistage.core.model import State, Trait
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import Attachment, FailureClass, Mount, Network, Program, Resources, Step, Task, Volume
from pistage.errors import PistageError
from pistage.wire import Assign, Cancel, GapReason, Release, new_id
from tests.support.agent.fake_master import FakeMaster, info_of, program, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import an_oci_agent, an_oci_process, containers_in, oci_settings
from tests.support.agent.runtimes.volumes import check_that_new_volumes_are_seeded
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.root]

#: A script that prints a step's privileges. The first word of each line names the property.
RIGHTS = r"""
grep -E '^(Cap...|Seccomp|NoNewPrivs|Groups|Umask):' /proc/self/status | tr -d :
find /dev \( -type b -o -type c \) | sed 's/^/device /'
awk '$2 ~ /^\/(proc|sys)/ && ($4 ~ /^ro/ || $3 ~ /tmpfs/) { print "closed", $2 }' /proc/mounts
for kind in cgroup ipc mnt net pid uts; do echo namespace $(readlink /proc/self/ns/$kind); done
ls /proc/self/fd | sed 's/^/descriptors /'
unshare -U true 2>/dev/null && echo may unshare
mount -t tmpfs none /tmp 2>/dev/null && echo may mount
hostname other 2>/dev/null && echo may rename
echo home $HOME
"""


@pytest.fixture
async def agent(start_agent: StartAgent, tmp_path: Path) -> AsyncIterator[AgentService]:
    (tmp_path / "open").mkdir()
    async with an_oci_agent(start_agent, tmp_path, bind_paths=[str(tmp_path)]) as agent:
        yield agent


def mounting(text: str, source: object, *, kind: str = "bind", is_read_only: bool = False) -> Task:
    mount = Mount(kind=kind, source=str(source), target="/there", is_read_only=is_read_only)
    return with_contexts(task(script(text)), mounts=(mount,))


async def said_by(master: FakeMaster, work: Task, step: str = "1", **fields: object) -> str:
    end = await master.run(work, **fields)
    assert end.result.state is State.SUCCEEDED, (end.result, master.stderr(end.attempt_id, step))
    return master.stdout(end.attempt_id, step).decode()


def bundle_of(tmp_path: Path, assign: Assign) -> Path:
    return tmp_path / "agent/oci/attempts" / assign.attempt_id / "c1"


async def rights_of(master: FakeMaster) -> list[dict[str, set[str]]]:
    end = await master.run(task(script(RIGHTS), script(RIGHTS, id="2", user="1000:1000")))
    assert end.result.state is State.SUCCEEDED, end.result
    found: list[dict[str, set[str]]] = [{}, {}]
    for step, rights in zip("12", found, strict=True):
        for kind, *words in map(str.split, master.stdout(end.attempt_id, step).decode().splitlines()):
            rights.setdefault(kind, set()).update(words)
    return found


async def test_step_has_no_more_privileges_than_under_docker(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str, tmp_path: Path
) -> None:
    first = await start_agent("docker", engine=engine, data_dir=tmp_path / "docker")
    engines = await rights_of(master)
    await stop_agent(first)
    async with an_oci_agent(start_agent, tmp_path):
        ours = await rights_of(master)
    machine = {str(path.readlink()) for path in Path("/proc/self/ns").iterdir()}
    for given, most in zip(ours, engines, strict=True):
        assert given.pop("closed") >= {path for path in most.pop("closed") if "/cgroup/" not in path}
        # Only the cgroup namespace may be shared.
        assert len(given.pop("namespace") & machine) <= len(most.pop("namespace") & machine) <= 1
        assert given == most
        assert given["Seccomp"] == {"2"} and "may" not in given


@pytest.mark.usefixtures("agent")
async def test_a_step_sees_only_its_own_processes_and_files(master: FakeMaster, tmp_path: Path) -> None:
    other = await master.assign(task(script("touch /mine /tmp/mine /dev/shm/mine; echo on; sleep 600")))
    await master.until(lambda: b"on" in master.stdout(other.attempt_id))
    looks = f"""
        ps -o comm >seen; sort -u seen | grep -vE '^(COMMAND|sh|ps)$'
        ls -d /mine /tmp/mine /dev/shm/mine {tmp_path} /proc/1/fd/3/. 2>/dev/null || readlink /proc/1/fd/3 || echo none
    """
    assert (await said_by(master, task(script(looks)))).split() == ["supervisor", "none"]
    await master.send(Cancel(attempt_id=other.attempt_id, reason="seen enough"))
    await master.finished(other)


@pytest.mark.usefixtures("agent")
async def test_step_cannot_make_the_agent_read_a_host_file(master: FakeMaster, tmp_path: Path) -> None:
    (tmp_path / "open/out").write_text("private\n")
    (tmp_path / "open/err").write_text("private\n")
    files = f"mkdir /.pistage/2; ln -s {tmp_path}/open/out {tmp_path}/open/err /.pistage/2/"
    for links in (f"ln -s {tmp_path}/open /.pistage/2; mkdir -p {tmp_path}/open", files):
        end = await master.run(task(script(f"{links}; echo 99999 >/.pistage/2/pid"), script("true", id="2")))
        assert (end.result.failure, master.stdout(end.attempt_id, "2")) == (FailureClass.FAILURE, b"")
        assert "a step has removed the contents of /.pistage" in end.result.reason


@pytest.mark.usefixtures("agent")
async def test_user_missing_from_the_image_is_reported(master: FakeMaster) -> None:
    end = await master.run(task(script("true", user="ada")))
    assert end.result.reason == "step 1: ada: its image has no such user or group"


@pytest.mark.usefixtures("agent")
async def test_next_step_runs_after_a_step_kills_all_processes(master: FakeMaster) -> None:
    end = await master.run(task(script("kill -9 -1 1; sleep 600", may_fail=True), script("echo too", id="2")))
    assert (master.steps_of(end.attempt_id)["1"].result.exit_code, end.result.state) == (137, State.SUCCEEDED)
    assert master.stdout(end.attempt_id, "2") == b"too\n"


@pytest.mark.usefixtures("agent")
async def test_bind_mounts_are_restricted_and_exclude_the_agent_data(master: FakeMaster, tmp_path: Path) -> None:
    shared = tmp_path / "open"
    (shared / "link").symlink_to("/etc")
    await said_by(master, mounting("echo written >/there/file", shared))
    assert await said_by(master, mounting("cat /there", shared / "file")) == "written\n"
    assert "Read-only" in await said_by(master, mounting("! touch /there/file 2>&1", shared, is_read_only=True))
    refused = {"/etc": "bind_paths", shared / "link": "symbolic link", shared / "docker.sock": "whole machine"}
    refused |= dict.fromkeys((tmp_path, tmp_path / "agent/oci", tmp_path / "agent/oci/attempts"), "own containers")
    for source, word in refused.items():
        end = await master.run(mounting("true", source))
        assert end.result.failure is FailureClass.REFUSED and word in end.result.reason, source


@pytest.mark.usefixtures("agent")
async def test_directory_replaced_after_its_check_is_not_mounted(
    master: FakeMaster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked, run = tmp_path / "open/checked", runc.Runc.run
    checked.mkdir()
    (tmp_path / "other").mkdir()

    def run_after_a_swap(*arguments: object) -> int:
        checked.rename(tmp_path / "open/moved")
        checked.symlink_to(tmp_path / "other")
        return run(*arguments)

    monkeypatch.setattr(runc.Runc, "run", run_after_a_swap)
    end = await master.run(mounting("true", checked))
    assert end.result.reason.endswith(f"{checked} was replaced after it was checked")


@pytest.mark.usefixtures("agent")
async def test_docker_only_network_and_volume_options_are_rejected(master: FakeMaster) -> None:
    joining = with_contexts(task(script("true")), networks=(Attachment(network="n"),))
    cases = [
        (joining, {"networks": (Network(name="n", is_external=True),)}, "is external"),
        (joining, {"networks": (Network(name="n", driver="overlay"),)}, "'overlay'"),
        (mounting("true", "v", kind="volume"), {"volumes": (Volume(name="v", driver="nfs"),)}, "'nfs'"),
        (
            mounting("true", "../v", kind="volume"),
            {"volumes": (Volume(name="../v", is_external=True),)},
            "'../v' is not allowed",
        ),
    ]
    for work, fields, word in cases:
        end = await master.run(work, **fields)
        assert end.result.failure is FailureClass.REFUSED and word in end.result.reason, word


async def test_volumes_are_removed_after_their_run_unless_external(
    master: FakeMaster, agent: AgentService, start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path
) -> None:
    volumes, (released, forgotten) = tmp_path / "agent/oci/volumes", (new_id(), new_id())
    adding = mounting("echo more >>/there/file; wc -l </there/file", "data", kind="volume")
    own, external = {"volumes": (Volume(name="data"),)}, {"volumes": (Volume(name="data", is_external=True),)}
    adding = with_contexts(adding, image="nonroot:1")
    uses = [(released, own), (released, own), (forgotten, own), (released, external), (forgotten, external)]
    assert [int(await said_by(master, adding, run_id=run, **fields)) for run, fields in uses] == [1, 2, 1, 1, 2]
    await master.send(Release(run_id=released))
    await until(lambda: {one.name for one in volumes.iterdir()} == {"data", f"pistage-{forgotten}-0"})
    await stop_agent(agent)
    master.live_runs.clear()
    await start_agent(**oci_settings())
    await until(lambda: [one.name for one in volumes.iterdir()] == ["data"])


@pytest.mark.usefixtures("agent")
async def test_requirements_are_installed_once_and_cannot_be_changed(master: FakeMaster) -> None:
    python = 'case $1 in -m) echo $HOSTNAME >/pistage/packages/by;; *) exec sh "$@";; esac'
    made = Program(
        language="python",
        text="cat $PYTHONPATH/by; ! touch $PYTHONPATH/by",
        command=("sh", "-c", python, "python"),
        requirements=("a",),
        installer=Installer.PIP,
    )
    first, second = [await said_by(master, task(Step(id="1", name="1", context="c1", program=made))) for _ in "12"]
    assert first == second and re.fullmatch("[0-9a-f]{12}\n", first)
    failing = replace(made, command=("sh", "-c", "echo no such package; exit 3"))
    end = await master.run(task(Step(id="1", name="1", context="c1", program=failing)))
    assert end.result.reason.endswith("(pip ended with exit code 3): no such package")


@pytest.mark.usefixtures("agent")
async def test_log_cut_off_by_a_full_disk_ends_with_a_gap(master: FakeMaster, tmp_path: Path) -> None:
    (disk := tmp_path / "agent/oci/attempts").mkdir(exist_ok=True)
    await call_tool(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(disk)])
    try:
        end = await master.run(task(script("printf half >&2; yes")))
        await until(lambda: not containers_in(tmp_path / "agent"))
    finally:
        await call_tool(["umount", "--lazy", str(disk)])
    assert end.result.state is State.LOST and "disk has no space" in end.result.reason
    assert master.stderr(end.attempt_id) == b"half"
    assert master.gaps(end.attempt_id) == [(GapReason.ENGINE, len(master.stdout(end.attempt_id)), 0)]
    master.check_output(end.attempt_id)


async def test_broken_runc_fails_startup_with_its_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = tmp_path / "runc"
    said = 'time="0" level=warning msg="no count" error="no file"\ntime="0" level=error msg="not \\"here\\""'
    broken.write_text(f"#!/bin/sh\necho '{said}' >&2; exit 1\n")
    broken.chmod(0o755)
    monkeypatch.setattr("pistage.agent.runtimes.oci.runtime.find_programs", lambda: [str(broken)])
    runtime = OciRuntime(AgentConfig.model_validate({"data_dir": tmp_path, "oci_outbound": False}))
    with pytest.RaisesGroup(pytest.RaisesExc(PistageError, match=f'here .{broken}: no count; not "here"')):
        async with asyncio.TaskGroup() as group:
            await runtime.open(group)
    await runtime.close()
    assert not containers_in(tmp_path)


async def test_container_state_left_by_a_power_loss_is_removed(
    start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr("pistage.agent.runtimes.oci.runtime.boot_id", lambda: "earlier", raising=False)
        await stop_agent(await start_agent(**oci_settings()))
    (state,), attempt_id = tmp_path.glob("agent/oci/runc-*"), new_id()
    (tmp_path / "agent/oci/attempts" / attempt_id / "c1").mkdir(parents=True)
    (state / f"{attempt_id}-c1").mkdir()
    (state / f"{attempt_id}-c1/state.json").touch()
    async with an_oci_agent(start_agent, tmp_path):
        assert not state.exists()


async def test_existing_container_directory_is_made_private(start_agent: StartAgent, tmp_path: Path) -> None:
    (tmp_path / "agent/oci").mkdir(mode=0o755, parents=True)
    async with an_oci_agent(start_agent, tmp_path):
        assert (tmp_path / "agent/oci").stat().st_mode & 0o777 == 0o700


#: A script whose last byte of output is also the first byte of a trailer.
UNSEEN = r"""
echo on; until [ -e /.pistage/go ]; do sleep 0.05; done
{ head -c 300000 /dev/urandom; printf '\001'; } | tee /tmp/copy; sha256sum </tmp/copy >&2
"""


async def print_unseen(bundle: Path) -> None:
    (bundle / "home/go").touch()
    await until(lambda: (bundle / "home/1/out").stat().st_size >= len("on\n") + 300_001)
    await until(lambda: b"  -\n" in (bundle / "home/1/err").read_bytes())


def check_unseen(master: FakeMaster, assign: Assign) -> None:
    unseen = master.stdout(assign.attempt_id).removeprefix(b"on\n")
    assert master.stderr(assign.attempt_id).decode() == f"{hashlib.sha256(unseen).hexdigest()}  -\n"
    assert not master.gaps(assign.attempt_id)
    master.check_output(assign.attempt_id)


@pytest.mark.parametrize("is_root", [True, False], ids=["root", "ordinary user"])
async def test_restarted_agent_resumes_live_containers_and_removes_the_rest(
    master: FakeMaster, tmp_path: Path, is_root: bool
) -> None:
    async with an_oci_process(master, tmp_path, is_root=is_root) as process:
        closed = "mkdir -m 700 own; touch own/file; id -u; ls /tmp"
        going = await master.assign(task(script(UNSEEN), script(closed, id="2", user="1000")))
        cancelled = await master.assign(task(script("trap 'echo bye; exit' TERM; echo on; sleep 600 & wait")))
        stopped, unwanted = [await master.assign(task(script(UNSEEN + "sleep 600"))) for _ in "12"]
        await master.until(lambda: all(master.stdout(one.attempt_id) for one in (going, cancelled, stopped, unwanted)))
        await master.until(lambda: sum(isinstance(event, StepStarted) for event in master.events) == 4)
        process.kill()
        for assign in (going, stopped):
            await print_unseen(bundle_of(tmp_path, assign))
        await end_container(tmp_path, stopped)
        master.unwanted.add(unwanted.attempt_id)
        sessions = len(master.hellos)
        process.start()
        await master.until(lambda: len(master.hellos) > sessions and bool(master.sockets))
        await master.send(Cancel(attempt_id=cancelled.attempt_id, reason="enough"))
        results = [(await master.finished(assign)).result for assign in (going, cancelled, stopped)]
    assert [result.state for result in results] == [State.SUCCEEDED, State.CANCELLED, State.LOST], results
    assert results[2].reason == "its container stopped while the command was running"
    assert master.stdout(going.attempt_id, "2") == b"1000\ncopy\n"
    assert master.stdout(cancelled.attempt_id) == b"on\nbye\n"
    check_unseen(master, going)
    check_unseen(master, stopped)
    assert not list(Path("/sys/fs/cgroup").glob(f"*/pistage/{unwanted.attempt_id}*"))


async def test_rootless_read_only_mount_works_on_a_nosuid_file_system(master: FakeMaster, tmp_path: Path) -> None:
    """Examples are /tmp under systemd, and /home on many machines."""
    (home := tmp_path / "home").mkdir()
    await call_tool(["mount", "-t", "tmpfs", "-o", "nosuid,nodev,noatime", "tmpfs", str(home)])
    try:
        (home / "open").mkdir()
        async with an_oci_process(master, home, is_root=False, bind_paths=[str(home / "open")]):
            for kind, source in (("bind", home / "open"), ("volume", "data")):
                work = mounting("grep /there /proc/mounts", source, kind=kind, is_read_only=True)
                assert " ro,nosuid,nodev,noatime" in await said_by(master, work, volumes=(Volume(name="data"),))
    finally:
        await call_tool(["umount", "--lazy", str(home)])


@pytest.mark.parametrize("has_subordinate_ids", [True, False])
async def test_rootless_volume_starts_with_the_files_of_the_image(
    master: FakeMaster, tmp_path: Path, has_subordinate_ids: bool
) -> None:
    async with an_oci_process(master, tmp_path, is_root=False, has_subordinate_ids=has_subordinate_ids):
        await check_that_new_volumes_are_seeded(master)


async def end_container(tmp_path: Path, assign: Assign) -> None:
    """Kill the attempt's container with runc, as an administrator would."""
    (state,) = tmp_path.glob("agent/oci/runc-*")
    await call_tool([find_programs()[0], "--root", str(state), "kill", f"{assign.attempt_id}-c1", "KILL"])
    await until(lambda: not os.path.lexists(state / f"{assign.attempt_id}-c1"))


async def test_user_without_subordinate_ids_can_run_only_root_steps(master: FakeMaster, tmp_path: Path) -> None:
    async with an_oci_process(master, tmp_path, is_root=False, has_subordinate_ids=False):
        steps = [script("echo kept >file"), replace(program("cat file -; id -u", stdin=b"in\n", id="2"), context="c2")]
        assert await said_by(master, task(*steps, shares_workspace=True), "2") == "kept\nin\n0\n"
        assert "may" not in await said_by(master, task(script(RIGHTS)))
        assert set(info_of(master).refuses) == {Trait.LIMITS, Trait.OTHER_USERS, Trait.PRIVATE_ENGINE}
        limited = with_contexts(task(script("true")), resources=Resources(cpus_milli=100))
        for work, word in (
            (task(script("true"), image="nonroot:1"), "no user but root"),
            (limited, "no CPU and memory limits"),
        ):
            end = await master.run(work)
            assert end.result.failure is FailureClass.REFUSED and word in end.result.reason
