"""Tests of debug shells in containers with a non-root user or an image without a shell."""

from pathlib import Path

import pytest

from pistage.errors import PistageError
from pistage.wire import Cancel, ShellTerminal
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.oci import ON_OCI, no_containers_left, oci_settings


@pytest.fixture(params=[pytest.param("docker", marks=pytest.mark.engine), ON_OCI])
def settings(request: pytest.FixtureRequest) -> dict[str, object]:
    if request.param == "oci":
        return oci_settings()
    return {"runtime": "docker", "engine": request.getfixturevalue("engine")}


async def test_shell_runs_as_the_step_user_or_reports_a_missing_shell(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, settings: dict[str, object], tmp_path: Path
) -> None:
    agent = await start_agent(**settings)
    bare = script("rm /bin/sh; echo removed; exec sleep 1000", is_async=True)
    assign = await master.assign(task(bare, script("exit 3", id="2", context="c2", user="1234"), hold_s=600))
    await master.held(assign)
    await master.until(lambda: master.stdout(assign.attempt_id) == b"removed\n")
    terminal = ShellTerminal(rows=24, columns=80, name="xterm")
    with pytest.raises(PistageError, match="there is neither bash nor sh: name a program of the image"):
        async with master.shell(assign, terminal=terminal):
            pass
    await stop_agent(agent)
    await start_agent(**settings)
    async with master.shell(assign, "sh", "-c", "id -u; stat -c %u $(tty)", step="2", terminal=terminal) as shell:
        assert await shell.communicate() == (b"1234\r\n1234\r\n", b"")
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    await master.finished(assign)
    if settings["runtime"] == "docker":
        await nothing_left(str(settings["engine"]), agent.agent_id)
    await no_containers_left(tmp_path / "agent")
