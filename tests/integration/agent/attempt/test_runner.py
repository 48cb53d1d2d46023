"""Tests of how an agent ends a task attempt that is cancelled or times out, with a fake runtime.

Cleanup steps (those marked to run always or on failure) then run for a limited time, also after an agent restart.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.agent.attempt.runner import Runner
from pistage.core.commands import StepFinished
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, When
from tests.support.agent.attempt.scripted import Attempt, Deed
from tests.support.agent.fake_master import script, task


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


async def test_only_always_steps_run_after_a_cancel(attempt: Attempt) -> None:
    attempt.machine.does["make"] = lambda: attempt.runner.cancel("enough")
    assert await attempt.run() == Result(state=State.CANCELLED, reason="enough")
    assert attempt.machine.ran == ["make", "clean", "more"]
    assert attempt.states() == {"1": "cancelled", "2": "skipped", "3": "skipped", "4": "succeeded", "5": "succeeded"}


async def test_failure_steps_also_run_after_a_timeout(attempt: Attempt) -> None:
    attempt.machine.does["make"] = lambda: Runner._time_out(attempt.runner)
    result = await attempt.run()
    assert (result.state, result.failure) == (State.FAILED, FailureClass.TIMEOUT)
    assert attempt.machine.ran == ["make", "sorry", "tell", "clean", "more"]


async def test_task_that_times_out_before_its_first_step_fails(tmp_path: Path) -> None:
    attempt = Attempt(tmp_path, task(script("make"), timeout_s=0.01))
    attempt.machine.prepare = asyncio.Event().wait  # type: ignore[assignment]
    await attempt.begin()
    assert ((await attempt.run()).failure, attempt.machine.ran) == (FailureClass.TIMEOUT, [])


async def test_cleanup_after_a_timeout_is_limited_by_the_task_setting(tmp_path: Path) -> None:
    steps = script("make"), script("clean", id="2", when=When.ALWAYS)
    attempt = Attempt(tmp_path, replace(task(*steps), cleanup_s=0.0))
    attempt.machine.does["make"] = lambda: Runner._time_out(attempt.runner)
    await attempt.begin()
    assert (await attempt.run()).failure is FailureClass.TIMEOUT
    assert attempt.machine.ran == ["make"]
    reasons = [event.result.reason for event in attempt.events if isinstance(event, StepFinished)]
    assert [reason.endswith("the cleanup time ran out") for reason in reasons] == [False, True]


async def test_timeout_during_cleanup_does_not_replace_the_step_failure(attempt: Attempt) -> None:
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


async def test_no_cleanup_steps_run_after_an_eviction(attempt: Attempt) -> None:
    """An evicted task restarts immediately on another agent."""
    attempt.machine.does["make"] = lambda: attempt.runner.evict("its agent was drained")
    assert (await attempt.run()).state is State.LOST
    assert attempt.machine.ran == ["make"]


async def test_restarted_agent_continues_the_cleanup(attempt: Attempt) -> None:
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
async def test_timed_out_step_is_retried_only_if_configured(tmp_path: Path, is_asked: bool) -> None:
    retried = (FailureClass.FAILURE, FailureClass.TIMEOUT) if is_asked else (FailureClass.FAILURE,)
    attempt = Attempt(tmp_path, task(script("fetch", timeout_s=0.01, retries=100, retried=retried)))
    await attempt.begin()

    async def hang_once() -> None:
        if attempt.machine.ran == ["fetch"]:
            await asyncio.sleep(0.02)

    attempt.machine.does["fetch"] = hang_once
    result = await attempt.run()
    assert result.failure == (None if is_asked else FailureClass.TIMEOUT)


async def test_step_timeout_excludes_container_startup(tmp_path: Path) -> None:
    attempt = Attempt(tmp_path, task(script("quick", timeout_s=1.0)))
    attempt.machine.start_s = 1.2
    await attempt.begin()
    assert (await attempt.run()).state is State.SUCCEEDED
    attempt = Attempt(tmp_path / "again", task(script("slow", timeout_s=0.3)))
    attempt.machine.does["slow"] = lambda: None
    await attempt.begin()
    assert (await attempt.run()).failure is FailureClass.TIMEOUT
