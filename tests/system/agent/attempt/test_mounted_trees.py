"""Copy-on-write workspaces on Docker and `oci`. The oracle is the same task on the same agent, made to copy."""

import asyncio
import logging
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pistage.agent.attempt import mounted_trees
from pistage.agent.files import unpacked_trees
from pistage.agent.files.overlay import WorkspaceOverlay
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.executor import DockerExecutor
from pistage.agent.runtimes.oci.executor import OciExecutor
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.core.commands import CacheStored
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, ReportPaths
from pistage.core.plans.plan import Context, FailureClass, Step
from pistage.value import replace
from pistage.wire import StoredFiles
from tests.support import nightly
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import an_agent_on, an_oci_agent, an_oci_process
from tests.support.e2e.own_engine import OwnEngine
from tests.support.engine import directory_beside_volumes
from tests.support.small_disks import a_small_disk, leave_free
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.root]

LARGE = "head -c 5000000 /dev/zero >"
TREE = f"mkdir -p m/a/b m/c; {LARGE}m/large; echo 1 >m/a/b/f; echo 2 >m/c/g; chmod 750 m/c; ln -s a m/l; ln -s /bin m/o"
AGE = "find . -mindepth 1 | xargs touch -h -d '2001-02-03 04:05:06'"
#: Lists all that a step can observe. Current times become `now`.
LIST = """find . | sort | xargs stat -c '%N %F %a %u:%g %Y' | sed -E 's/[0-9]{10}$/now/'
find . -type f | sort | xargs -r md5sum"""
#: The inode number shows that `mv` has not fallen back to copying.
CHANGE = f"""{LIST}; echo 3 >>m/c/g; ln m/large hard; echo >>hard; n=$(stat -c %i m/a); mv m/a moved
test $n = $(stat -c %i moved); chmod 600 moved/b/f; mv m n; {LIST}; rm -r n; mkdir m; {LIST}"""


class Jobs:
    def __init__(self, master: FakeMaster, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO, "pistage.agent")
        self.master, self._caplog = master, caplog

    async def artifact(self, text: str, *paths: str, keeps_times: bool = True, directory: str = "") -> StoredFiles:
        kept = Artifact(name="a", paths=paths, keeps_times=keeps_times)
        end = await self.master.run(task(script(f"{text}; {AGE}"), artifacts=(kept,), shares_workspace=True))
        assert end.result.state is State.SUCCEEDED, self.master.stderr(end.attempt_id)
        bundle = self.master.artifacts_of(end.attempt_id)["a"].bundle
        return StoredFiles(directory=directory, bundle=bundle, source="t.a")

    async def run(self, *steps: Step, reports: ReportPaths | None = None, **fields: Any) -> list[str]:
        end = await self.master.run(task(*steps, shares_workspace=True, reports=reports), **fields)
        assert end.result.state is State.SUCCEEDED, (end.result.reason, self.master.stderr(end.attempt_id))
        printed = b"".join(self.master.stdout(end.attempt_id, step.id) for step in steps)
        return [*printed.decode().splitlines(), *end.notes, end.reports]

    async def copied(self, *steps: Step, **fields: Any) -> list[str]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mounted_trees, "may_mount", lambda: False)
            return await self.run(*steps, **fields)

    def counts(self) -> tuple[int, ...]:
        """Return how many trees were unpacked, and how many were mounted."""
        return tuple(self._caplog.text.count(f" was {verb}\n") for verb in ("unpacked", "mounted"))


def workspace_of(attempt_id: str) -> Path:
    """Return the mounted workspace of an attempt that has started a step.

    Before the first step, the root of the overlay is briefly mounted too, and could be mistaken for the workspace.
    """
    [workspace] = {one for one in mounts.below(Path("/")) if attempt_id in one.parent.name}
    return workspace


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    with directory_beside_volumes() as directory:
        yield directory


@pytest.fixture(params=["docker", "oci"])
async def jobs(*, request, master, start_agent: StartAgent, engine: str, tmp_path: Path, caplog) -> AsyncIterator[Jobs]:
    async with an_agent_on(request.param, start_agent, engine, tmp_path):
        yield Jobs(master, caplog)
    await until(lambda: not any(tmp_path.glob("agent/trees/attempts/*")))
    assert f"{tmp_path}/agent/trees" not in Path("/proc/self/mountinfo").read_text()


async def test_concurrent_jobs_share_a_tree_but_no_changes(jobs: Jobs) -> None:
    files = (await jobs.artifact(TREE, "m"),)
    for user in (None, "1000:7"):
        expected = await jobs.copied(step := script(CHANGE, user=user), files=files)
        assert f"./m/c directory 750 {user or '0:0'} 981173106" in expected
        assert await asyncio.gather(*(jobs.run(step, files=files) for _ in range(2))) == [expected] * 2
    assert await jobs.run(step, files=files) == expected
    assert jobs.counts() == (2, 5)
    assert await jobs.run(step, files=files, is_trusted=True) == expected
    assert jobs.counts() == (3, 6), "trusted and untrusted runs share no tree"


@pytest.mark.by_day("oci")
async def test_large_files_are_mounted_with_the_current_time_from_their_second_use(jobs: Jobs) -> None:
    files = (await jobs.artifact(TREE, "m", keeps_times=False),)
    first, *later = [await jobs.run(script(CHANGE), files=files) for _ in range(3)]
    assert "./m/c/g regular file 644 0:0 now" in first
    assert (later, jobs.counts()) == ([first] * 2, (1, 2))


@pytest.mark.by_day("oci")
async def test_mounted_files_that_differ_in_content_alone_get_different_times(jobs: Jobs) -> None:
    text = f"mkdir -p m/a m/b m/c; {LARGE}m/large; echo 1 | tee m/a/f >m/b/f; echo 2 >m/c/f"
    files, kept = (await jobs.artifact(text, "m", keeps_times=False),), Artifact(name="a", paths=("m/*/f",))
    for _ in ("copied", "mounted"):
        end = await jobs.master.run(task(script("true"), artifacts=(kept,), shares_workspace=True), files=files)
        _, entries = jobs.master.files.read(jobs.master.artifacts_of(end.attempt_id)["a"].bundle)
        first, copy, other = (entry.mtime_ns for entry in entries)
        assert first == copy != other
    assert jobs.counts() == (1, 1)


async def test_second_user_can_write_the_public_files_of_an_artifact(jobs: Jobs) -> None:
    files = (await jobs.artifact(f"{TREE}; echo key >m/key; chmod 600 m/key", "m", directory="in/m"),)
    write = "cd in/m; mkdir .cache ../new a/new; echo 2 >>a/b/f; stat -c %a key c"
    steps = script(LIST), script(write, id="2", context="c2", user="1000")
    contexts = (Context(id="c1", image="busybox"), Context(id="c2", image="busybox"))
    work = replace(
        task(*steps, shares_workspace=True), contexts=contexts, artifacts=(Artifact(name="a", paths=("in/m/a",)),)
    )

    async def listing() -> bytes:
        end = await jobs.master.run(work, files=files)
        assert jobs.master.stdout(end.attempt_id, "2") == b"600\n750\n", jobs.master.stderr(end.attempt_id, "2")
        _, entries = jobs.master.files.read(jobs.master.artifacts_of(end.attempt_id)["a"].bundle)
        assert {entry.mode for entry in entries} == {0o644, 0o755}, "the next artifact is closed again"
        return jobs.master.stdout(end.attempt_id)

    mounted = await listing()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mounted_trees, "may_mount", lambda: False)
        assert await listing() == mounted
    assert await jobs.run(script("stat -c %a in in/m in/m/a"), files=files) == ["755", "755", "755", ""]
    assert jobs.counts() == (2, 2)


@pytest.mark.parametrize(("image", "mode"), [("alpine", b"755\n"), ("nonroot:1", b"777\n")])
async def test_image_that_is_not_pulled_yet_opens_artifacts_only_for_another_user(
    jobs: Jobs, monkeypatch: pytest.MonkeyPatch, image: str, mode: bytes
) -> None:
    files, pulled = (await jobs.artifact("mkdir m; echo >m/f", "m"),), set()
    for executor in (DockerExecutor, OciExecutor):

        async def known_user(self: Any, step: Step, known=executor.known_user) -> str | None:
            return await known(self, step) if step.id in pulled else None

        async def files_of(self: Any, step: Step, tree_of=executor.files_of) -> Any:
            pulled.add(step.id)
            return await tree_of(self, step)

        monkeypatch.setattr(executor, "known_user", known_user)
        monkeypatch.setattr(executor, "files_of", files_of)
    work = task(script("stat -c %a m"), script("true", id="2", context="c2"), shares_workspace=True)
    contexts = (Context(id="c1", image="busybox"), Context(id="c2", image=image))
    end = await jobs.master.run(replace(work, contexts=contexts), files=files)
    assert (end.result.state, jobs.master.stdout(end.attempt_id)) == (State.SUCCEEDED, mode)


@pytest.mark.by_day("oci")
async def test_mounted_cache_from_a_clock_that_is_ahead_is_older_than_each_task(jobs: Jobs) -> None:
    cache = Cache(paths=("m",), key="k")
    await jobs.run(script(f"{TREE}; touch -d '2099-01-01 00:00:00' m/large", cache=cache))
    look = script("touch source"), script("test source -nt m/large; test m/large -nt m/c/g", id="2", cache=cache)
    held = replace(look[0], script="touch source; echo waits; until [ -e go ]; do sleep 0.1; done")
    earlier = await jobs.master.assign(task(held, look[1], shares_workspace=True))
    await jobs.master.until(lambda: b"waits" in jobs.master.stdout(earlier.attempt_id))
    source = workspace_of(earlier.attempt_id) / "source"
    await until(lambda: int(source.stat().st_mtime) + 1 < time.time())
    for _ in range(2):
        await jobs.run(*look)
    source.with_name("go").touch()
    assert (await jobs.master.finished(earlier)).result.state is State.SUCCEEDED
    assert jobs.counts() == (1, 2), "the tree is too new for the earlier task, which gets a copy"


@pytest.mark.by_day("oci")
@pytest.mark.parametrize("seed", range(nightly.seeds(2, 12)))
async def test_overlapping_artifacts_combine_as_copies_do(jobs: Jobs, seed: int) -> None:
    rng, files = Random(seed), []
    for number in range(4):
        lines = ["mkdir -p m/d/e", f"chmod {rng.choice([700, 755, 775])} m/d", f"echo {number} >m/d/e/{number % 2}"]
        lines += [f"{LARGE}m/large"] * (number != 1)
        for path in rng.sample(["m/x", "m/y", "m/d/x", "m/d/y"], 2):
            lines.append(rng.choice([f"echo {number} >", "mkdir ", "ln -s /etc ", "ln -s e "]) + path)
        paths = rng.choice([["m"], ["m", "none"], ["m/large", "m/d/*"]])
        files.append(await jobs.artifact("; ".join(lines), *paths, directory=rng.choice(["", "", "", "in/it"])))
    step, given = script(LIST, user=rng.choice([None, "1000"])), (*files, files[0])[: 4 + seed % 2]
    assert await jobs.run(step, files=given) == await jobs.copied(step, files=given)
    assert jobs.counts()[1]


@pytest.mark.by_day("oci")
@pytest.mark.parametrize(
    ("odd", "reason"),
    [("chmod 4755 m/c/g", "sticky bit"), (f"mkdir m/{'x' * 250}", "240 bytes")],
    ids=["setuid", "long path"],
)
async def test_tree_that_overlayfs_would_change_is_copied(jobs: Jobs, odd: str, reason: str, caplog) -> None:
    await jobs.run(script("test -s m/large"), files=(await jobs.artifact(f"{TREE}; {odd}", "m"),))
    assert jobs.counts() == (0, 0)
    assert reason in caplog.text


async def test_files_are_copied_if_the_container_does_not_see_the_mount(jobs: Jobs, tmp_path: Path, monkeypatch):
    async def elsewhere(_: object) -> Path:
        return tmp_path / "other"

    (tmp_path / "other").mkdir()
    for executor in (DockerExecutor, OciExecutor):
        monkeypatch.setattr(executor, "workspace_directory", elsewhere)
    files = (await jobs.artifact(TREE, "m"),)
    try:
        assert await jobs.run(script(LIST), files=files) == await jobs.copied(script(LIST), files=files)
        assert ((tmp_path / "other").is_mount(), jobs.counts()) == (True, (0, 0))
    finally:
        mounts.release(tmp_path / "other")


@pytest.mark.by_day("oci")
async def test_mounted_cache_is_read_again_only_after_a_change(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, reports = Cache(paths=("m",), key="k"), ReportPaths(junit=("m/r.xml",))
    report = """echo '<testsuite><testcase name="t"/></testsuite>' >m/r.xml"""
    await jobs.run(script(f"{TREE}; {report}; {AGE}", cache=cache))
    with monkeypatch.context() as patch:
        patch.delattr(FileTransfers, "send")
        for before in ("true", "mkdir -p m/c; echo old >m/c/g"):
            steps = script(before), script(LIST, id="2", cache=cache)
            assert await jobs.run(*steps, reports=reports) == await jobs.copied(*steps, reports=reports)
    await jobs.run(script("echo 9 >m/c/g; touch -r m/large m/c/g", cache=cache))
    assert (await jobs.run(script("cat m/c/g", cache=cache)))[0] == "9"
    assert jobs.counts() == (1, 3)


async def test_link_of_a_step_leads_no_tree_onto_the_machine(jobs: Jobs, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    await jobs.run(script(TREE, cache=(cache := Cache(paths=("m",), key="k"))))
    steps = script(f"mkdir -p {outside}; ln -s {outside} m"), script(f"cat {outside}/c/g", id="2", cache=cache)
    assert (await jobs.run(*steps))[0] == "2"
    assert (list(outside.iterdir()), jobs.counts()) == ([], (1, 0))


@pytest.fixture(params=["docker", "oci"])
async def lasting(request, master: FakeMaster, tmp_path: Path, engine: str) -> AsyncIterator[AgentProcess]:
    if request.param == "oci":
        async with an_oci_process(master, tmp_path) as process:
            yield process
        return
    settings = {"runtime": "docker", "engine": engine, "pull": "never", "data_dir": tmp_path, "masters": [master.url]}
    with agent_process(settings) as process:
        process.start()
        await master.until(lambda: bool(master.sockets))
        yield process
        await nothing_left(engine, (tmp_path / "id").read_text())
        await until(lambda: not any(tmp_path.glob("trees/*/*")))


@pytest.mark.parametrize("is_unmounted", [False, True])
async def test_mounted_workspace_survives_a_restart_or_the_attempt_is_lost(
    master: FakeMaster, lasting: AgentProcess, is_unmounted: bool
) -> None:
    kept = (Artifact(name="a", paths=("large",), keeps_times=True),)
    first = await master.run(task(script("head -c 5000000 /dev/zero >large"), artifacts=kept, shares_workspace=True))
    files = (StoredFiles(directory="in", bundle=master.artifacts_of(first.attempt_id)["a"].bundle),)
    steps = script("echo waits; until [ -e go ]; do sleep 0.1; done"), script("cat in/* | wc -c", id="2", context="c2")
    assign = await master.assign(task(*steps, shares_workspace=True), files=files)
    await master.until(lambda: b"waits" in master.stdout(assign.attempt_id))
    workspace = workspace_of(assign.attempt_id)
    lasting.kill()
    (workspace / "go").touch()
    if is_unmounted:
        mounts.release(workspace)
    lasting.start()
    end = await master.finished(assign)
    expected = (State.LOST, b"") if is_unmounted else (State.SUCCEEDED, b"5000000\n")
    assert (end.result.state, master.stdout(end.attempt_id, "2")) == expected


async def test_setting_turns_mounting_off(master: FakeMaster, start_agent: StartAgent, tmp_path: Path, caplog) -> None:
    async with an_oci_agent(start_agent, tmp_path, copy_on_write=False):
        jobs = Jobs(master, caplog)
        await jobs.run(script("test -s m/large"), files=(await jobs.artifact(TREE, "m"),))
    assert not (tmp_path / "agent/trees").exists()


async def test_interrupted_mount_stores_no_cache_and_reports_no_cached_tests(jobs: Jobs, monkeypatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise ExecutionError(FailureClass.LOST, "broken")

    def move_and_fail(*arguments: Any) -> None:
        move_in(*arguments)
        monkeypatch.setattr(FileTransfers, "put", fail)
        raise OSError

    cache, reports, move_in = Cache(paths=("m",), key="k"), ReportPaths(junit=("m/r.xml",)), WorkspaceOverlay.move_in
    await jobs.run(script(f"""{TREE}; echo '<testsuite><testcase name="t"/></testsuite>' >m/r.xml""", cache=cache))
    expected = await jobs.copied(step := script("test -s m/r.xml", cache=cache), reports=reports)
    monkeypatch.setattr(WorkspaceOverlay, "move_in", move_and_fail)
    *notes, summary = await jobs.run(step, reports=reports)
    assert "was not restored: broken" in "".join(notes)
    assert (summary, sum(isinstance(one, CacheStored) for one in jobs.master.events)) == (expected[-1], 1)


async def test_failed_probe_leaves_no_marker(master, start_agent: StartAgent, tmp_path: Path, caplog, monkeypatch):
    async def write_and_fail(*arguments: Any) -> None:
        monkeypatch.setattr(EndpointTree, "write", write)
        await write(*arguments)
        raise ExecutionError(FailureClass.LOST, "broken")

    jobs, write = Jobs(master, caplog), EndpointTree.write
    async with an_oci_agent(start_agent, tmp_path):
        files = (await jobs.artifact(TREE, "m"),)
        monkeypatch.setattr(EndpointTree, "write", write_and_fail)
        assert await jobs.run(script("ls -A"), files=files) == ["m", ""]


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(unpacked_trees, "_FREE_BYTES_MIN", 0)
    with a_small_disk(tmp_path / "disk", "128m") as path:
        yield path


async def test_full_disk_fails_a_write_but_damages_no_tree(disk: Path, master, start_agent: StartAgent, caplog) -> None:
    jobs = Jobs(master, caplog)
    # With a minimum above zero, an agent that measures the disk just when it is full rejects tasks for a few seconds.
    async with an_oci_agent(start_agent, disk, data_dir=disk / "agent", disk_free_min=0) as agent:
        files = (await jobs.artifact(f"{TREE}; head -c 40000000 /dev/zero >m/large", "m"),)
        expected = await jobs.copied(script(LIST), files=files)
        await until(lambda: not agent.attempt_count)
        wait = "echo waits; until [ -e go ]; do sleep 0.1; done; rm go"
        steps = script(wait), script(f"if (echo >>m/large); then exit 1; fi; {LIST}", id="2")
        assign = await master.assign(task(*steps, shares_workspace=True), files=files)
        await master.until(lambda: b"waits" in master.stdout(assign.attempt_id))
        filler = leave_free(disk, 4)
        (workspace_of(assign.attempt_id) / "go").touch()
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
        assert b"No space left" in master.stderr(assign.attempt_id, "2")
        assert master.stdout(assign.attempt_id, "2").decode().splitlines() == expected[:-1]
        filler.unlink()
        assert await jobs.run(script(LIST), files=files) == expected
    assert jobs.counts()[1] == 2


async def test_tree_that_is_copied_after_all_frees_its_space(disk: Path, master, start_agent: StartAgent, caplog):
    jobs = Jobs(master, caplog)
    async with an_oci_agent(start_agent, disk, data_dir=disk / "agent", disk_free_min=1) as agent:
        link = await jobs.artifact("mkdir m; touch m/f; ln -s f m/large", "m")
        tree = await jobs.artifact("mkdir m; head -c 50000000 /dev/zero >m/large", "m")
        await until(lambda: not agent.attempt_count)
        leave_free(disk, 90)
        assert (await jobs.run(script("wc -c <m/large"), files=(link, tree)))[0] == "50000000"
    assert jobs.counts() == (1, 0)


@pytest.mark.parametrize("count", [1, 2], ids=["own process", "exec"])
async def test_unmount_between_creation_and_start_loses_the_attempt(
    *, master: FakeMaster, start_agent: StartAgent, engine: str, caplog, monkeypatch, count: int
) -> None:
    async def unmount_and_start(self: Engine, container: str) -> None:
        if jobs.counts()[1] and (await self.json("GET", f"containers/{container}/json"))["Name"].endswith("-c2"):
            mounts.release(workspace_of(assign.attempt_id))
        await start(self, container)

    agent, jobs, start = await start_agent("docker", engine=engine), Jobs(master, caplog), Engine.start
    files = (await jobs.artifact(TREE, "m"),)
    monkeypatch.setattr(Engine, "start", unmount_and_start)
    steps = script("true"), *(script("true", id=one, context="c2") for one in "23"[:count])
    assign = await master.assign(task(*steps, shares_workspace=True), files=files)
    result = (await master.finished(assign)).result
    assert (result.state, "unmounted" in result.reason) == (State.LOST, True)
    await nothing_left(engine, agent.agent_id)


async def test_mounted_workspace_survives_a_live_restore(master, start_agent: StartAgent, tmp_path: Path, caplog):
    engine, jobs = OwnEngine(tmp_path / "e", "--live-restore"), Jobs(master, caplog)
    try:
        await engine.start()
        agent = await start_agent("docker", engine=f"unix://{engine.socket}", pull="never")
        files = (await jobs.artifact(TREE, "m"),)
        first = script("echo 3 >>m/c/g; echo waits; until [ -e go ]; do sleep 0.1; done")
        work = task(first, script("cat m/a/b/f m/c/g", id="2", context="c2"), shares_workspace=True)
        assign = await master.assign(work, files=files)
        await master.until(lambda: b"waits" in master.stdout(assign.attempt_id))
        engine.kill()
        await engine.again()
        (workspace_of(assign.attempt_id) / "go").touch()
        end = await master.finished(assign)
        assert (end.result.state, master.stdout(end.attempt_id, "2")) == (State.SUCCEEDED, b"1\n2\n3\n"), end.result
        await nothing_left(f"unix://{engine.socket}", agent.agent_id)
    finally:
        await engine.remove()


@pytest.mark.parametrize(
    ("prefix", "expected"), [(["setpriv", "--bounding-set=-sys_ptrace"], "True"), (["unshare", "--mount"], "False")]
)
def test_an_agent_mounts_only_in_the_namespace_of_its_parent(prefix: list[str], expected: str) -> None:
    code = "from pistage.agent.files.overlay import may_mount; print(may_mount())"
    assert subprocess.check_output([*prefix, sys.executable, "-c", code], text=True).strip() == expected
