"""Shells in containers: users other than root, and images without a shell."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.errors import PistageError
from pistage.wire import Cancel, ShellTerminal
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import ON_OCI, an_oci_agent


@pytest.fixture(params=[pytest.param("docker", marks=pytest.mark.engine), ON_OCI], autouse=True)
async def agent(request: pytest.FixtureRequest, start_agent: StartAgent, tmp_path: Path) -> AsyncIterator[None]:
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path):
            yield
        return
    engine = request.getfixturevalue("engine")
    started = await start_agent("docker", engine=engine)
    yield
    await nothing_left(engine, started.agent_id)


async def test_a_shell_is_the_steps_user_and_says_if_the_image_has_none(master: FakeMaster) -> None:
    bare = script("rm /bin/sh; echo removed; exec sleep 1000", is_async=True)
    assign = await master.assign(task(bare, script("sleep 1000", id="2", context="c2", user="1234")))
    terminal = ShellTerminal(rows=24, columns=80, name="xterm")
    async with master.shell(assign, "sh", "-c", "id -u; stat -c %u $(tty)", step="2", terminal=terminal) as shell:
        assert await shell.communicate() == (b"1234\r\n1234\r\n", b"")
    await master.until(lambda: master.stdout(assign.attempt_id) == b"removed\n")
    with pytest.raises(PistageError, match="there is neither bash nor sh: name a program of the image"):
        async with master.shell(assign, terminal=terminal):
            pass
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    await master.finished(assign)
