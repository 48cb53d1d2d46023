"""Tests of how an agent connects to a master, registers and reconnects, against fake masters.

An agent keeps its ID across restarts, and each of its processes is a new incarnation. The lease is how long it keeps
running tasks without contact with the masters.
"""

import asyncio
import logging
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.agent.session import connection as session_module
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.errors import PistageError
from tests.support.agent.fake_master import TOKEN, FakeMaster, fake_master, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.waiting import until


async def test_the_first_message_describes_the_agent_and_its_capacity(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    agent = await start_agent(name="a-name", labels={"gpu": "true"}, cpus=1.5, memory="512Mi", slots=3, gpus=2)
    (hello,) = master.hellos
    assert (hello.info.id, hello.info.name, hello.info.runtimes) == (agent.agent_id, "a-name", ("host",))
    assert dict(hello.info.labels)["gpu"] == "true"
    capacity = hello.info.capacity
    assert (capacity.cpus_milli, capacity.memory_bytes, capacity.slots, capacity.gpus) == (1500, 512 * 1024**2, 3, 2)
    assert hello.info.ignores_images is True
    assert hello.held == ()


async def test_default_capacity_is_the_machine_minus_a_reserve(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent()
    capacity = master.hellos[0].info.capacity
    assert capacity.cpus_milli >= 1000 and capacity.cpus_milli % 1000 == 0
    assert capacity.slots == capacity.cpus_milli // 1000 * 4
    assert capacity.memory_bytes > 128 * 1024**2


async def test_restarted_agent_keeps_its_id_with_a_new_incarnation(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent
) -> None:
    await stop_agent(await start_agent())
    await start_agent()
    first, second = (hello.info for hello in master.hellos)
    assert first.id == second.id
    assert first.incarnation != second.incarnation


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_agent_with_a_copied_directory_takes_a_new_identity(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path
) -> None:
    first = await start_agent()
    assign = await master.assign(task(script("sleep 30")))
    await master.until(lambda: master.heard_of(assign))
    copy = tmp_path / "copy"
    shutil.copytree(tmp_path / "agent" / "journal", copy / "journal")
    shutil.copy(tmp_path / "agent" / "id", copy)
    master.taken_id = first.agent_id
    second = await start_agent(data_dir=copy)
    await master.until(lambda: len(master.hellos) == 3)
    _, refused, taken_in = master.hellos
    assert refused.info.id == first.agent_id != taken_in.info.id == second.agent_id
    assert (len(refused.held), taken_in.held) == (1, ())
    assert master.end_of(assign) is None, "the first one's work goes on"
    await stop_agent(second)
    assert (tmp_path / "copy" / "id").read_text() == second.agent_id


async def test_two_agents_never_share_a_directory(start_agent: StartAgent) -> None:
    agent = await start_agent()
    with pytest.raises(PistageError, match="another agent is using"):
        await AgentService(agent._settings, token=TOKEN).run()


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_reconnecting_agent_reports_its_running_attempts(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent()
    assign = await master.assign(task(script("while [ ! -e /tmp/go ]; do sleep 0.05; done"), script("true", id="2")))
    await master.until(lambda: len(master.events) >= 2)
    await master.hang_up()
    await master.until(lambda: len(master.hellos) == 2)
    assert [held.attempt_id for held in master.hellos[1].held] == [assign.attempt_id]
    assert master.hellos[0].info.incarnation == master.hellos[1].info.incarnation
    assert master.end_of(assign) is None


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_run_that_finished_during_a_disconnect_is_cleaned_up_on_reconnect(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await start_agent()
    released: list[str] = []

    async def release(run_id: str) -> None:
        released.append(run_id)

    monkeypatch.setattr(agent._runtime, "release", release)
    over = await master.assign(task(script("true")))
    await master.finished(over)
    going = await master.assign(task(script("while [ ! -e /tmp/go ]; do sleep 0.05; done")))
    await master.until(lambda: master.heard_of(going))
    master.live_runs = [going.run_id]
    await master.hang_up()
    await master.until(lambda: bool(released))
    assert released == [over.run_id]


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_masters_are_tried_in_turn(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent(masters=("http://127.0.0.1:9", master.url))
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_redirect_is_followed_with_the_credentials(master: FakeMaster, start_agent: StartAgent) -> None:
    async with fake_master() as follower:
        follower.redirect_to = master.url
        await start_agent(masters=(follower.url,))
    assert (await master.run(task(script("true")))).result.state is State.SUCCEEDED


async def test_a_leader_named_by_another_master_is_tried_at_once(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "_BACKOFF_MIN_S", 600.0)
    monkeypatch.setattr(session_module, "_BACKOFF_MAX_S", 600.0)
    async with fake_master() as follower:
        follower.redirect_to = master.url
        async with asyncio.timeout(60):
            await start_agent(masters=(follower.url,))


@pytest.fixture
def silent_url() -> Iterator[str]:
    """Yield the URL of a listener that never responds: its accept queue is full, so it drops new connections."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


async def test_unreachable_masters_are_skipped_after_the_connect_timeout(
    master: FakeMaster, start_agent: StartAgent, silent_url: str
) -> None:
    # Two of five masters are behind a partition, and a follower that has not noticed yet redirects to one of them.
    async with fake_master() as follower:
        follower.redirect_to = silent_url
        async with asyncio.timeout(60):  # the kernel's own timeout is over two minutes
            await start_agent(masters=(follower.url, silent_url, master.url))


async def test_backoff_grows_only_after_every_master_was_tried(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    # In a failover most masters refuse connections. If the wait doubled after each, 11 of them would take minutes.
    monkeypatch.setattr(session_module, "_BACKOFF_MAX_S", 600.0)
    async with asyncio.timeout(60):
        await start_agent(masters=(*["http://127.0.0.1:9"] * 11, master.url))


async def test_rejected_token_is_logged_once_with_advice(
    master: FakeMaster, tmp_path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(session_module, "_DENIED_RETRY_S", 0.02)
    settings = AgentConfig(data_dir=tmp_path, masters=(master.url,), runtime="host", allow_host_runtime=True)
    agent = AgentService(settings, token="wrong")
    with caplog.at_level(logging.WARNING, logger="pistage.agent"):
        async with asyncio.TaskGroup() as group:
            group.create_task(agent.run())
            await master.until(lambda: master.strangers >= 5)
            agent.request_stop()
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 1
    assert "the token is not accepted: set token_file to the cluster token" in said[0]
    assert "wrong" not in said[0]


async def test_agent_reconnects_if_the_master_is_silent_for_a_lease(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    master.lease_s = 0.3
    master.is_discarding = True
    await start_agent()
    await master.until(lambda: len(master.hellos) >= 2, timeout_s=60)


@pytest.mark.real_clock("the agent runs steps as real processes")
@pytest.mark.parametrize("is_kept", [True, False])
async def test_no_step_begins_until_the_masters_have_committed_the_acceptance(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, is_kept: bool
) -> None:
    agent = await start_agent()
    began = tmp_path / "began"
    master.is_discarding = True
    assign = await master.assign(task(script(f"touch {began}")))
    await asyncio.sleep(0.5)
    assert (agent.attempt_count, began.exists()) == (1, False)
    if not is_kept:
        master.refused.add(assign.attempt_id)
    master.is_discarding = False
    await master.hang_up()
    await until(lambda: agent.attempt_count == 0)
    assert began.exists() == is_kept


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_unacknowledged_events_are_resent(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent()
    master.is_discarding = True
    assign = await master.assign(task(script("echo out")))
    await asyncio.sleep(0.3)
    master.is_discarding = False
    await master.hang_up()
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED
    assert [event.kind for event in master.events] == ["accepted", "step_started", "step_finished", "finished"]
    master.check_output(assign.attempt_id)
