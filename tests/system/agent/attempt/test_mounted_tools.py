"""Copy-on-write mounts of cached tools on Docker and `oci`. The oracle is the same task, made to copy."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from pistage.agent.attempt import mounted_tools
from pistage.agent.runtimes.common import mounts
from pistage.core.model import State
from pistage.core.plans.plan import Step
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.conda_channel import CHANNEL, channel_service, put_micromamba_on_path
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import an_oci_agent, an_oci_process, oci_settings
from tests.support.engine import directory_beside_volumes
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.micromamba]

HELLO = (("hello", "1"),)
DEFAULTS = {"env": {"CONDA_CHANNELS": CHANNEL}}
LIST = "cd /pistage/tools-*/env; find . | sort | xargs stat -c '%N %F %a %u:%g %Y'; hello"
SPOIL = f"{LIST}; echo spoiled >linked; echo exit 1 >bin/hello; touch bin/added; rm -r etc"


@pytest.fixture
def tmp_path(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    put_micromamba_on_path(monkeypatch)
    with directory_beside_volumes() as directory:
        yield directory


@pytest.fixture(params=["docker", "oci"])
async def agent(request, start_agent: StartAgent, engine: str, tmp_path: Path) -> AsyncIterator[None]:
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path, "glibc:1", step_defaults=DEFAULTS):
            yield
    else:
        started = await start_agent("docker", engine=engine, pull="never", step_defaults=DEFAULTS)
        yield
        await nothing_left(engine, started.agent_id)
    await no_mount_left(tmp_path)


@pytest.fixture(params=["docker", "oci"])
async def lasting(request, master: FakeMaster, engine: str, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    if request.param == "oci":
        async with an_oci_process(master, tmp_path, **oci_settings("glibc:1"), step_defaults=DEFAULTS) as process:
            yield process
            await no_mount_left(tmp_path)
        return
    settings = {"data_dir": tmp_path / "agent", "masters": [master.url], "runtime": "docker", "engine": engine}
    with agent_process(settings | {"pull": "never", "step_defaults": DEFAULTS}) as process:
        process.start()
        await master.until(lambda: bool(master.sockets))
        yield process
        await no_mount_left(tmp_path)


async def no_mount_left(directory: Path) -> None:
    await until(lambda: not any(directory.glob("agent/trees/attempts/*")))
    assert f"{directory}/agent/trees" not in Path("/proc/self/mountinfo").read_text()


async def install(master: FakeMaster) -> None:
    work = task(script(SPOIL, tools=HELLO), image="glibc:1", services=(channel_service("1"),))
    assert (await master.run(work, is_trusted=True)).result.state is State.SUCCEEDED


async def printed(master: FakeMaster, *steps: Step, is_trusted: bool = True) -> list[bytes]:
    end = await master.run(task(*steps, image="glibc:1"), is_trusted=is_trusted)
    assert end.result.state is State.SUCCEEDED and not end.notes, (end.result.reason, end.notes)
    return [master.stdout(end.attempt_id, step.id) for step in steps]


@pytest.mark.by_day("oci")
@pytest.mark.usefixtures("agent")
async def test_no_job_sees_the_changes_of_another_job_or_of_a_fork(
    master: FakeMaster, caplog: pytest.LogCaptureFixture
) -> None:
    def counts() -> list[int]:
        return [caplog.text.count(f" was {verb}\n") for verb in ("unpacked", "mounted")]

    caplog.set_level(logging.INFO, "pistage.agent")
    await install(master)
    # The ordinary user owns the tools, although root runs first. The second container has its own overlay.
    steps = (
        script("hello", tools=HELLO),
        script(SPOIL, id="2", tools=HELLO, user="1000:7"),
        script(SPOIL, id="3", context="c2", tools=HELLO, user="1000:7"),
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mounted_tools, "may_mount", lambda: False)
        expected = await printed(master, *steps)
    assert b"./bin/hello regular file 755 1000:7" in expected[1] and expected[1] == expected[2]
    assert await printed(master, *steps, is_trusted=False) == expected
    assert counts() == [1, 2]
    assert await asyncio.gather(printed(master, *steps), printed(master, *steps)) == [expected] * 2
    assert counts() == [2, 6], "trusted and untrusted runs share no tree"


@pytest.mark.by_day("oci", False)
@pytest.mark.parametrize("is_unmounted", [False, True])
async def test_task_with_mounted_tools_survives_a_restart_and_leaves_no_mount(
    master: FakeMaster, lasting: AgentProcess, is_unmounted: bool
) -> None:
    await install(master)
    steps = (
        script("echo waits; until [ -e /pistage/go ]; do sleep 0.1; done", tools=HELLO),
        script("hello", id="2", tools=HELLO),
        script("hello", id="3", context="c2", tools=HELLO),
    )
    assign = await master.assign(task(*steps, image="glibc:1"), is_trusted=True)
    await master.until(lambda: b"waits" in master.stdout(assign.attempt_id))
    own = {one for one in mounts.below(Path("/")) if assign.attempt_id in one.parent.name and "tools" in str(one)}
    first, second = sorted(own)
    lasting.kill()
    (first / "go").touch()
    if is_unmounted:
        mounts.release(second)
    lasting.start()
    end = await master.finished(assign)
    expected = (State.LOST, b"") if is_unmounted else (State.SUCCEEDED, b"1 active linked\n")
    for step in "3" if is_unmounted else "23":
        assert (end.result.state, master.stdout(end.attempt_id, step)) == expected, end.result.reason
