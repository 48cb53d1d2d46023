"""Tests of how an agent pauses a failed step for debugging, with a fake runtime.

The pause is called a hold, and resuming it runs the step again. The tests cover which steps are held, what runs during
a hold, and what follows its end.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pistage.agent.attempt.runner import Runner
from pistage.core import limits
from pistage.core.commands import Finished, HoldEnded, StepHeld
from pistage.core.model import HoldOutcome, Result, State
from pistage.core.plans.plan import Block, FailureClass, Node, When
from pistage.wire import EndHold, now_ms
from tests.support.agent.attempt.scripted import Attempt
from tests.support.agent.fake_master import script, task
from tests.support.waiting import until

CLEAN = script("clean", id="9", when=When.ALWAYS)


async def an_attempt(directory: Path, *steps: Node, failing: str = "make", **fields: object) -> Attempt:
    attempt = Attempt(directory, task(*steps, **{"hold_s": 600} | fields))
    attempt.machine.codes = dict.fromkeys(failing.split(), 1)
    await attempt.begin()
    return attempt


@asynccontextmanager
async def running(attempt: Attempt) -> AsyncIterator[asyncio.Task[None]]:
    """Run the attempt as an agent process would, and simulate killing that process when the block exits."""
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        work = group.create_task(attempt.taken_up().run())
        yield work
        work.cancel()


def holds(attempt: Attempt) -> list[StepHeld]:
    return [event for event in attempt.events if isinstance(event, StepHeld)]


def outcomes(attempt: Attempt) -> list[str]:
    return [event.outcome for event in attempt.events if isinstance(event, HoldEnded)]


async def held(attempt: Attempt, count: int = 1) -> None:
    await until(lambda: len(holds(attempt)) >= count)


def order(attempt: Attempt, number: int, outcome: HoldOutcome = HoldOutcome.RESUMED) -> None:
    attempt.runner.holds.take(EndHold(attempt_id=attempt.assign.attempt_id, number=number, outcome=outcome, by="ada"))


def result_of(attempt: Attempt) -> Result:
    return next(event.result for event in attempt.events if isinstance(event, Finished))


async def test_each_resume_reruns_the_held_step_once(tmp_path: Path) -> None:
    make = script("make", retries=1, reentry=("again",), failed=("sorry",))
    attempt = await an_attempt(tmp_path, make, script("use", id="2"), CLEAN)
    async with running(attempt) as work:
        await held(attempt)
        assert attempt.machine.ran == ["make", "again", "make"]
        order(attempt, 1)
        await held(attempt, 2)
        order(attempt, 1)  # sent again after a reconnect
        order(attempt, 3)
        assert attempt.runner.holds.steps == ("1",)
        attempt.machine.codes.clear()
        order(attempt, 2)
        await work
    assert attempt.machine.ran == ["make", *["again", "make"] * 3, "use", "clean"]
    assert result_of(attempt).state is State.SUCCEEDED


@pytest.mark.parametrize("outcome", [HoldOutcome.FAILED, HoldOutcome.EXPIRED, HoldOutcome.DRAINED])
async def test_hold_that_ends_without_a_resume_acts_as_a_plain_failure(
    tmp_path: Path, outcome: HoldOutcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = script("make", failed=("sorry",)), script("use", id="2"), script("tell", id="3", when=When.FAILURE), CLEAN
    plain = await an_attempt(tmp_path / "plain", *steps, failing="make clean", hold_s=0)
    attempt = await an_attempt(tmp_path / "held", *steps, failing="make clean")
    async with running(attempt):
        await held(attempt)
    if outcome is HoldOutcome.EXPIRED:
        monkeypatch.setattr("pistage.agent.attempt.holds.now_ms", lambda: now_ms() + 600_000)
    async with running(attempt) as work:
        if outcome is HoldOutcome.FAILED:
            order(attempt, 1, outcome)
        elif outcome is HoldOutcome.DRAINED:
            attempt.runner.holds.drain()
        await work
    assert (result_of(attempt), attempt.states()) == (await plain.run(), plain.states())
    assert attempt.machine.ran == plain.machine.ran
    assert outcomes(attempt) == [outcome], "the cleanup step that fails is not held"


async def test_a_cancel_ends_a_hold(tmp_path: Path) -> None:
    attempt = await an_attempt(tmp_path, script("make"), script("use", id="2"), CLEAN)
    async with running(attempt) as work:
        await held(attempt)
        attempt.runner.cancel("enough")
        await work
    assert (result_of(attempt).state, outcomes(attempt)) == (State.CANCELLED, ["stopped"])
    assert attempt.states() == {"1": "failed", "2": "skipped", "9": "succeeded"}


async def test_step_that_may_fail_is_not_held(tmp_path: Path) -> None:
    block = Block(kind="sequence", children=(script("make", id="2"),), may_fail=True)
    attempt = await an_attempt(tmp_path, script("make", may_fail=True), block)
    assert ((await attempt.run()).state, holds(attempt)) == (State.SUCCEEDED, [])


async def test_failed_parallel_branches_are_held_independently(tmp_path: Path) -> None:
    left = Block(kind="sequence", children=(script("make"), script("use", id="2")))
    attempt = await an_attempt(
        tmp_path, Block(kind="parallel", children=(left, script("lint", id="3"))), CLEAN, failing="make lint"
    )
    async with running(attempt) as work:
        await held(attempt, 2)
        numbers = {hold.step: hold.number for hold in holds(attempt)}
        attempt.machine.codes.clear()
        order(attempt, numbers["1"])
        while "1" not in attempt.states():  # noqa: ASYNC110 - events are a list
            await asyncio.sleep(0)
        order(attempt, numbers["3"])
        await work
    assert attempt.machine.ran == ["make", "lint", "make", "lint", "use", "clean"], "none begins while one is held"
    assert result_of(attempt).state is State.SUCCEEDED


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_later_steps_wait_for_a_held_async_step(tmp_path: Path, is_restarted: bool) -> None:
    steps = script("make", is_async=True), script("wait", id="2"), script("use", id="3"), CLEAN
    attempt = await an_attempt(tmp_path, *steps)
    attempt.machine.does["wait"] = lambda: held(attempt)
    async with running(attempt) as work:
        while "2" not in attempt.states():  # noqa: ASYNC110 - events are a list
            await asyncio.sleep(0)
        if not is_restarted:
            order(attempt, 1, HoldOutcome.FAILED)
            await work
    if is_restarted:
        async with running(attempt) as work:
            order(attempt, 1, HoldOutcome.FAILED)
            await work
    assert attempt.states() == {"1": "failed", "2": "succeeded", "3": "skipped", "9": "succeeded"}


@pytest.mark.parametrize(("outcome", "state"), [(HoldOutcome.FAILED, "skipped"), (HoldOutcome.RESUMED, "succeeded")])
async def test_outcome_of_a_hold_in_an_async_block_applies_to_later_steps_at_once(
    tmp_path: Path, outcome: HoldOutcome, state: str
) -> None:
    block = Block(kind="sequence", children=(script("make"), script("tidy", id="2", when=When.ALWAYS)), is_async=True)
    attempt = await an_attempt(tmp_path, block, script("wait", id="3"), script("deploy", id="4"))
    attempt.machine.does["wait"] = lambda: held(attempt)
    async with running(attempt) as work:
        while "3" not in attempt.states():  # noqa: ASYNC110 - events are a list
            await asyncio.sleep(0)
        attempt.machine.codes.clear()
        order(attempt, 1, outcome)
        await work
    assert attempt.states()["4"] == state


async def test_restarted_agent_resumes_a_held_step_that_follows_a_skipped_step(tmp_path: Path) -> None:
    attempt = await an_attempt(tmp_path, script("no", skip_reason="not today"), script("make", id="2"))
    async with running(attempt):
        await held(attempt)
    attempt.machine.codes.clear()
    async with running(attempt) as work:
        order(attempt, 1)
        await work
    assert (result_of(attempt).state, attempt.machine.ran) == (State.SUCCEEDED, ["make", "make"])


async def test_hold_time_does_not_count_toward_timeouts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempt = await an_attempt(tmp_path, script("make", timeout_s=100.0), script("use", id="2"), timeout_s=100.0)
    async with running(attempt):
        await held(attempt)
    for module in ("holds", "runner", "step"):
        monkeypatch.setattr(f"pistage.agent.attempt.{module}.now_ms", lambda: now_ms() + 500_000)
    attempt.machine.codes.clear()
    attempt.machine.start_s = 0.001
    async with running(attempt) as work:
        await asyncio.sleep(0)
        attempt.runner._time_out()  # the timer that was set before the hold
        order(attempt, 1)
        await work
    assert result_of(attempt).state is State.SUCCEEDED


async def test_step_is_held_on_a_step_timeout_but_not_on_a_task_timeout(tmp_path: Path) -> None:
    attempt = await an_attempt(tmp_path / "step", script("make", timeout_s=0.01))
    attempt.machine.does["make"] = lambda: None
    async with running(attempt):
        await held(attempt)
    assert holds(attempt)[0].result.failure is FailureClass.TIMEOUT
    attempt = await an_attempt(tmp_path / "task", script("make"))
    attempt.machine.does["make"] = lambda: Runner._time_out(attempt.runner)
    assert ((await attempt.run()).failure, holds(attempt)) == (FailureClass.TIMEOUT, [])


async def test_an_attempt_has_a_limited_number_of_holds(tmp_path: Path) -> None:
    attempt = await an_attempt(tmp_path, script("make"))
    async with running(attempt) as work:
        for number in range(1, limits.HOLDS_MAX + 1):
            await held(attempt, number)
            order(attempt, number)
        await work
    assert (result_of(attempt).state, len(attempt.machine.ran)) == (State.FAILED, limits.HOLDS_MAX + 1)
