"""Tests of when an agent hands a task attempt back to the masters, so that another agent can run it.

This is allowed only if none of the attempt's commands can have run. The masters can also request it, which is called a
recall, for example while the attempt waits for a Kubernetes node.
"""

import asyncio
from dataclasses import replace

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, When
from tests.support.agent.attempt.scripted import Attempt
from tests.support.agent.fake_master import script, task


@pytest.fixture
async def attempt(tmp_path):
    one = Attempt(tmp_path, task(script("make"), script("clean", id="2", when=When.ALWAYS)))
    await one.begin()
    return one


@pytest.mark.parametrize("gets_place", [True, False])
async def test_recalled_attempt_is_handed_back_without_running_a_step(attempt, gets_place):
    async def wait_for_place(tell):
        await tell("no node")
        attempt.runner.recall()
        return gets_place or await asyncio.Event().wait()

    async def close():
        ends_at_removal.append(attempt.runner.finished)

    ends_at_removal = []
    attempt.machine.wait_for_place, attempt.machine.close = wait_for_place, close
    assert (await attempt.run()).reason == "rescheduled before it started: no node"
    assert (attempt.runner.finished.is_returned, attempt.machine.ran, ends_at_removal[0]) == (True, [], None)


async def test_recall_is_ignored_once_the_attempt_is_scheduled_on_a_node(attempt):
    async def recall():
        attempt.runner.recall()

    attempt.machine.wait_for_place = lambda tell: tell("no node")
    attempt.machine.prepare = attempt.machine.does["make"] = recall
    assert (await attempt.run()).state is State.SUCCEEDED
    assert (attempt.runner.finished.is_returned, attempt.machine.ran) == (False, ["make", "clean"])


@pytest.mark.parametrize(
    ("second", "is_inherited", "is_returned"),
    [
        (FailureClass.REFUSED, False, True),
        (FailureClass.REFUSED, True, False),
        (FailureClass.LOST, False, False),  # the engine may have started it
        (None, False, False),
    ],
)
async def test_refused_attempt_is_not_handed_back_if_a_step_may_have_run(attempt, second, is_inherited, is_returned):
    async def start(context, command):
        command.launch.begin()
        if failure := FailureClass.REFUSED if command.script == "make" else second:
            raise ExecutionError(failure, "no")
        return await really_start(context, command)

    really_start, attempt.machine.start = attempt.machine.start, start
    runner = attempt.taken_up()
    runner._entry.is_inherited = is_inherited
    await runner.run()
    assert (runner.finished.result.failure, runner.finished.is_returned) == (second or "refused", is_returned)


@pytest.mark.parametrize("is_launched", [True, False])
async def test_start_that_the_runtime_never_confirmed_may_have_had_effects(tmp_path, is_launched):
    async def start(context, command):
        if is_launched:
            command.launch.begin()
        raise ExecutionError(FailureClass.LOST, "the engine became unreachable")

    attempt = Attempt(tmp_path, replace(task(script("pay")), retried_once_begun=()))
    await attempt.begin()
    attempt.machine.start = start
    runner = attempt.taken_up()
    runner._entry.is_inherited = False
    await runner.run()
    assert (runner.finished.result.state, runner.finished.has_unknown_steps) == (State.LOST, is_launched)
