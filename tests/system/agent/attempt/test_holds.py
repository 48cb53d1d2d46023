"""Tests that pausing a failed step for debugging (a "hold") copes with agent restarts, shutdowns and lost events.

The agent reports each hold and each debug shell to the masters as an event, and resends the events if the masters lose
them.
"""

import asyncio
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.core.commands import HoldEnded
from pistage.core.model import HoldOutcome, State
from pistage.core.plans.plan import When
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import (
    ON_OCI,
    no_containers_left,
    oci_settings,
)

SECOND_TIME = 'echo x >>tries; n=$(wc -l <tries); printf "try $n"; echo said >&2; [ $n = 2 ]'


@pytest.mark.parametrize("runtime", ["host", pytest.param("docker", marks=pytest.mark.engine), ON_OCI])
async def test_restarted_agent_resumes_a_paused_step(
    request: pytest.FixtureRequest,
    master: FakeMaster,
    start_agent: StartAgent,
    running: dict[AgentService, asyncio.Task[None]],
    *,
    runtime: str,
    tmp_path: Path,
) -> None:
    settings = {"engine": request.getfixturevalue("engine")} if runtime == "docker" else {}
    settings = oci_settings() if runtime == "oci" else settings | {"runtime": runtime}
    agent = await start_agent(drain_timeout=3600.0, **settings)
    assign = await master.assign(task(script(SECOND_TIME), script("cat tries", id="2"), hold_s=600))
    held = await master.held(assign)
    if runtime != "host":
        agent.request_leave()  # draining does not wait for paused steps
    else:
        agent.request_stop()
    await master.until(running[agent].done)
    await start_agent(**settings)
    await master.end_hold(held)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id) == b"try 1\ntry 2"
    assert master.stderr(end.attempt_id) == b"said\n--- pistage: resumed by ada, try 2 ---\nsaid\n"
    told = master.steps_of(end.attempt_id)["1"].stdout
    assert told is not None
    assert (told.length, told.missing, master.gaps(end.attempt_id)) == (len(b"try 1\ntry 2"), 0, [])
    if runtime == "docker":
        await nothing_left(settings["engine"], agent.agent_id)
    await no_containers_left(tmp_path / "agent")


async def test_draining_a_host_agent_fails_its_paused_steps(master: FakeMaster, start_agent: StartAgent) -> None:
    agent = await start_agent("host", drain_timeout=3600.0)
    assign = await master.assign(task(script("exit 3"), script("echo clean", id="2", when=When.ALWAYS), hold_s=600))
    await master.held(assign)
    agent.request_leave()
    end = await master.finished(assign)
    assert (end.result.state, end.result.exit_code, master.stdout(end.attempt_id, "2")) == (State.FAILED, 3, b"clean\n")
    assert [event.outcome for event in master.events if isinstance(event, HoldEnded)] == [HoldOutcome.DRAINED]


async def test_hold_events_are_resent_to_masters_that_lost_them(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    assign = await master.assign(task(script("exit 3"), hold_s=600))
    await master.end_hold(await master.held(assign))
    await master.held(assign, 2)
    told = master.events[2:]
    del master.events[2:]
    await master.hang_up()
    await master.held(assign, 2)
    assert master.events[2:] == told


async def test_shell_event_is_resent_before_the_hold_event(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    assign = await master.assign(task(script("exit 3"), hold_s=600))
    await master.held(assign)
    for _ in range(2):
        async with master.shell(assign, "true") as shell:
            await shell.communicate()
    await master.until(lambda: master.events[-1].kind == "shell_opened")
    del master.events[2:]
    await master.hang_up()
    await master.held(assign)
    assert [event.kind for event in master.events[2:]] == ["shell_opened", "step_held"]
