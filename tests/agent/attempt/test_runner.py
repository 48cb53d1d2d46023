"""Cleanup steps of a stopped attempt run for a limited time, also after a restart of the agent."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from pistage.agent.attempt.runner import Runner
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.gpus import GpuPool
from pistage.agent.journal import Journal
from pistage.agent.outbox import Outbox, StreamKey
from pistage.agent.runtimes.base import Exit, Sink, StepCommand
from pistage.core.commands import AttemptEvent, Finished, StepFinished
from pistage.core.model import Result, State
from pistage.core.plan import Context, FailureClass, Task, When
from tests.agent.fake_master import an_assign, script, task

Deed = Callable[[], Awaitable[object] | None]


class Machine:
    """A runtime whose commands do what the test says, and else succeed; what does not end is ended by a signal."""

    name, is_lasting, trouble = "fake", True, ""

    def __init__(self) -> None:
        self.ran: list[str] = []
        self.does: dict[str, Deed] = {}
        self.codes: dict[str, int] = {}
        self.start_s = 0.0  # that a container takes

    def notes(self) -> tuple[str, ...]:
        return ()

    def executor(self, *_: object) -> "Machine":
        return self

    async def complaints(self) -> tuple[str, ...]:
        return ()

    def retire(self, context: Context) -> None:
        pass

    async def prepare(self) -> None:
        pass

    async def close(self) -> None:
        pass

    kill = close

    async def start(self, _: Context, command: StepCommand) -> "Process":
        if not command.is_resumed:
            self.ran.append(command.script or "")
            await asyncio.sleep(self.start_s)
        return Process(self, command.script or "")


class Process:
    container = ""

    def __init__(self, machine: Machine, name: str) -> None:
        self.machine, self.name = machine, name
        self.signalled = asyncio.Event()

    async def ended(self, _: Sink) -> Exit:
        deed = self.machine.does.get(self.name, lambda: None)()
        if deed is not None:
            await deed
        elif self.name in self.machine.does:
            await self.signalled.wait()
        return Exit(code=self.machine.codes.get(self.name, 0))

    async def signal(self, name: str) -> None:
        self.signalled.set()


class Silence(Outbox):
    """Nothing is printed here, so no master need be asked for what it has."""

    async def kept(self, key: StreamKey) -> None:
        pass


class Attempt:
    """One attempt in a journal, seen through by one agent after another."""

    def __init__(self, directory: Path, work: Task) -> None:
        self.directory, self.assign = directory, an_assign(work)
        self.machine = Machine()
        self.events: list[AttemptEvent] = []

    async def begin(self) -> None:
        journal = Journal(self.directory)
        await journal.begin(self.assign)
        journal.close()

    def taken_up(self) -> Runner:
        (entry,) = Journal(self.directory).load()
        self.events = list(entry.events)
        machine: Any = self.machine
        self.runner = Runner(
            entry, machine, Silence(wait_s=1.0), cast(FileTransfers, None), agent_name="a", grace_s=1.0,
            gpus=GpuPool([]), publish=self.events.append,
        )  # fmt: skip
        return self.runner

    async def run(self) -> Result:
        async with asyncio.timeout(60):
            await self.taken_up().run()
        return next(event.result for event in self.events if isinstance(event, Finished))

    def states(self) -> dict[str, str]:
        return {event.step: event.result.state for event in self.events if isinstance(event, StepFinished)}


@pytest.fixture
async def attempt(tmp_path: Path) -> AsyncIterator[Attempt]:
    steps = [
        script("make", failed=("sorry",)),
        script("use", id="2"),
        script("tell", id="3", when=When.FAILURE),
        script("clean", id="4", when=When.ALWAYS),
        script("more", id="5", when=When.ALWAYS),
    ]
    one = Attempt(tmp_path, task(*steps))
    await one.begin()
    yield one


async def test_after_a_cancel_only_steps_that_run_always_do(attempt: Attempt) -> None:
    attempt.machine.does["make"] = lambda: attempt.runner.cancel("enough")
    assert await attempt.run() == Result(state=State.CANCELLED, reason="enough")
    assert attempt.machine.ran == ["make", "clean", "more"]
    assert attempt.states() == {
        "1": "cancelled", "2": "skipped", "3": "skipped", "4": "succeeded", "5": "succeeded",
    }  # fmt: skip


async def test_after_a_timeout_steps_for_failures_run_too(attempt: Attempt) -> None:
    attempt.machine.does["make"] = lambda: Runner._time_out(attempt.runner)
    result = await attempt.run()
    assert (result.state, result.failure) == (State.FAILED, FailureClass.TIMEOUT)
    assert attempt.machine.ran == ["make", "sorry", "tell", "clean", "more"]


async def test_a_task_says_how_long_it_may_clean_up_after_its_timeout(tmp_path: Path) -> None:
    steps = script("make"), script("clean", id="2", when=When.ALWAYS)
    attempt = Attempt(tmp_path, replace(task(*steps), cleanup_s=0.0))
    attempt.machine.does["make"] = lambda: Runner._time_out(attempt.runner)
    await attempt.begin()
    assert (await attempt.run()).failure is FailureClass.TIMEOUT
    assert attempt.machine.ran == ["make"]
    reasons = [event.result.reason for event in attempt.events if isinstance(event, StepFinished)]
    assert [reason.endswith("the time for clean-up is over") for reason in reasons] == [False, True]


async def test_a_step_that_failed_is_the_reason_though_time_runs_out_while_it_is_cleaned_up(attempt: Attempt) -> None:
    attempt.machine.codes["make"] = 3

    async def clean() -> None:
        attempt.runner._time_out()
        await asyncio.sleep(0)

    attempt.machine.does["clean"] = clean
    result = await attempt.run()
    assert (result.failure, result.exit_code) == (FailureClass.FAILURE, 3)
    assert attempt.machine.ran[-1] == "more"


@pytest.mark.parametrize("how", ["cancel", "evict", "abandon"])
async def test_a_second_stop_ends_the_cleanup_too(attempt: Attempt, how: str) -> None:
    again: dict[str, Deed] = {
        "cancel": lambda: attempt.runner.cancel("at once", cleanup_s=0.0),
        "evict": lambda: attempt.runner.evict("its agent was drained"),
        "abandon": lambda: attempt.runner.abandon("nobody wants it"),
    }
    attempt.machine.does |= {"make": lambda: attempt.runner.cancel("enough"), "clean": again[how]}
    if how == "abandon":
        await attempt.taken_up().run()
    else:
        assert await attempt.run() == Result(state=State.CANCELLED, reason="enough")
    assert attempt.machine.ran == ["make", "clean"]


async def test_nothing_is_cleaned_up_after_an_eviction(attempt: Attempt) -> None:
    """It begins again elsewhere, at once."""
    attempt.machine.does["make"] = lambda: attempt.runner.evict("its agent was drained")
    assert (await attempt.run()).state is State.LOST
    assert attempt.machine.ran == ["make"]


async def test_a_later_agent_continues_the_cleanup(attempt: Attempt) -> None:
    is_cleaning = asyncio.Event()

    async def clean() -> None:
        is_cleaning.set()
        await asyncio.Event().wait()

    attempt.machine.does |= {"make": lambda: attempt.runner.cancel("enough"), "clean": clean}
    async with asyncio.TaskGroup() as group:
        killed = group.create_task(attempt.taken_up().run())
        await is_cleaning.wait()
        killed.cancel()
    del attempt.machine.does["clean"]
    assert await attempt.run() == Result(state=State.CANCELLED, reason="enough")
    assert attempt.machine.ran == ["make", "clean", "more"]


@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_step_that_hangs_once_is_tried_again_where_that_is_asked_for(tmp_path: Path, is_asked: bool) -> None:
    retried = (FailureClass.FAILURE, FailureClass.TIMEOUT) if is_asked else (FailureClass.FAILURE,)
    attempt = Attempt(tmp_path, task(script("fetch", timeout_s=0.01, retries=100, retried=retried)))
    await attempt.begin()

    async def hang_once() -> None:
        if attempt.machine.ran == ["fetch"]:
            await asyncio.sleep(0.02)

    attempt.machine.does["fetch"] = hang_once
    result = await attempt.run()
    assert result.failure == (None if is_asked else FailureClass.TIMEOUT)


@pytest.mark.slow
async def test_the_time_of_a_step_begins_with_its_command_and_not_with_its_container(tmp_path: Path) -> None:
    attempt = Attempt(tmp_path, task(script("quick", timeout_s=1.0)))
    attempt.machine.start_s = 1.2
    await attempt.begin()
    assert (await attempt.run()).state is State.SUCCEEDED
    attempt = Attempt(tmp_path / "again", task(script("slow", timeout_s=0.3)))
    attempt.machine.does["slow"] = lambda: None
    await attempt.begin()
    assert (await attempt.run()).failure is FailureClass.TIMEOUT
