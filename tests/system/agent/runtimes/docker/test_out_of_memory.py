"""Tests that out-of-memory kills are reported even if the engine misses them, as Docker does on cgroup v2."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.service import AgentService
from pistage.core import limits
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, HealthCheck, Resources, Service, Step, Task
from pistage.core.plans.service_steps import service_step
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.channels import (
    replace_subcommand,
)
from tests.support.agent.runtimes.contexts import client_of, with_contexts

pytestmark = [pytest.mark.engine]

EAT = "dd if=/dev/zero of=/dev/null bs=200M count=1"
LIMIT = 32 * limits.MIB
Start = Callable[[str], Awaitable[AgentService]]


def limited(*steps: Step) -> Task:
    return with_contexts(task(*steps), resources=Resources(memory_bytes=LIMIT))


@pytest.fixture
def start(start_agent: StartAgent, engine: str, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts an agent whose engine reports the given cgroup version."""

    async def start(version: str) -> AgentService:
        monkeypatch.setattr(EngineFacts, "has_cgroup_v2", version == "2")
        return await start_agent("docker", engine=engine)

    return start


@pytest.fixture
def missed_kills(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide all evidence of kills that comes from outside the container."""
    inspect = Engine.inspect

    async def changed(client: Engine, container: str) -> dict[str, Any] | None:
        known = await inspect(client, container)
        return known and known | {"State": known["State"] | {"OOMKilled": False}}

    monkeypatch.setattr(Engine, "inspect", changed)
    monkeypatch.setattr("pistage.agent.runtimes.docker.engine.process_end.has_killed_for_memory", lambda _: False)


@pytest.mark.usefixtures("missed_kills")
@pytest.mark.parametrize(
    ("text", "failure"),
    [
        (EAT, FailureClass.OOM),
        (f"{EAT} || kill -9 $PPID; sleep 600", FailureClass.OOM),
        ("exit 137", FailureClass.FAILURE),
    ],
    ids=["command", "wrapper too", "no kill"],
)
async def test_kill_of_a_single_step_is_named(
    master: FakeMaster, start: Start, text: str, failure: FailureClass
) -> None:
    await start("2")
    end = await master.run(limited(script(text)))
    assert (end.result.failure, end.result.exit_code) == (failure, 137), end.result.reason


async def test_killed_wrapper_is_not_blamed_on_the_kill_in_an_earlier_step(master: FakeMaster, start: Start) -> None:
    await start("2")
    end = await master.run(limited(script(f"{EAT} || true"), script("kill -9 $PPID; sleep 600", id="2")))
    assert (end.result.failure, end.result.exit_code) == (FailureClass.FAILURE, 137), end.result.reason


@pytest.mark.parametrize("victim", ["$PPID", pytest.param("1", marks=pytest.mark.cgroup_v1)], ids=["wrapper", "init"])
async def test_kill_of_the_supervisor_is_named_if_it_frees_no_memory(
    master: FakeMaster, start: Start, victim: str
) -> None:
    """Only the engine can report a kill of PID 1, and on cgroup v2 it misses some."""
    await start("2")
    end = await master.run(limited(script(f"echo 1000 >/proc/{victim}/oom_score_adj; cat /dev/zero >/dev/shm/full")))
    assert end.result.failure is FailureClass.OOM, end.result.reason


async def test_kill_that_frees_no_memory_is_named_for_a_user_other_than_root(
    master: FakeMaster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.docker.step_files._DELAYS_S", ())
    await start("2")
    text = "echo before; echo 1000 >/proc/$PPID/oom_score_adj; cat /dev/zero >/dev/shm/full"
    assign = await master.assign(limited(script(text, user="1001")))
    end = await master.finished(assign)
    assert (end.result.failure, master.stdout(assign.attempt_id)) == (FailureClass.OOM, b"before\n"), end.result.reason


@pytest.mark.usefixtures("missed_kills")
async def test_kill_of_a_service_is_named(master: FakeMaster, start: Start) -> None:
    await start("2")
    never = HealthCheck(command="false", interval_s=0.2, retries=1000)
    service = Service(name="db", image="busybox", command=tuple(EAT.split()), health=never, memory_bytes=LIMIT)
    end = await master.run(task(script("true"), services=(service,)))
    assert "service db ended with exit code 137, killed for using too much memory" in end.result.reason


async def test_commands_that_started_without_the_supervisor_are_resumed_without_it(
    master: FakeMaster, start: Start, stop_agent: StopAgent, engine: str
) -> None:
    agent = await start("1")
    service = Service(name="db", image="busybox", command=("sh", "-c", "echo $$; sleep 600"), memory_bytes=LIMIT)
    body = limited(script("echo on; until [ -e /go ]; do sleep 0.05; done"))
    assign = await master.assign(replace(body, services=(service,)), keeps_service_logs=True)
    await master.until(lambda: all(master.stdout(assign.attempt_id, step) for step in ("1", service_step(0))))
    await stop_agent(agent)
    await start("2")
    async with client_of(engine) as client:
        await client.detach_exec(await client.create_exec(f"pistage-{assign.attempt_id}-c1", {"Cmd": ["touch", "/go"]}))
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert [master.stdout(assign.attempt_id, step) for step in ("1", service_step(0))] == [b"on\n", b"1\n"]


async def test_health_check_that_cannot_start_is_repeated(
    master: FakeMaster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = []

    def killed_once(words: Sequence[str]) -> str:
        if failed or not words[-1].startswith("check-"):
            return ""
        failed.append(words)
        return "kill -9 $$"

    replace_subcommand(monkeypatch, killed_once)
    await start("2")
    health = HealthCheck(command="true", interval_s=0.1, retries=2)
    service = Service(name="db", image="busybox", command=("sleep", "600"), health=health, memory_bytes=LIMIT)
    end = await master.run(task(script("true"), services=(service,)))
    assert (len(failed), end.result.state) == (1, State.SUCCEEDED), end.result.reason
